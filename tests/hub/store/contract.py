"""The contract tests that every storage engine must pass. A subclass provides the fixture ``opened``: a function that
returns a new engine, not yet loaded, on the same data."""

import random

import pytest

from broker.hub.store import (
    BLOCK_OFFSETS,
    MAX_FORGOTTEN_SEQUENCES,
    SequenceRow,
    StoredRun,
    StoreState,
    TopicRow,
    WriteBatch,
)
from broker.hub.store.blocks import assign_offsets, frames_in_order

ANN, BOB, EPOCH = "a" * 64, "b" * 64, "0123456789012345"
ALL = 1 << 30


def run(index, first, events, *, topic="t", author=ANN, epoch=EPOCH, size=20, block=None):
    frames = [b"\0\xff%b" % str(seq).encode().rjust(size - 2) for seq in range(first, first + events)]
    offset = (8 * index + sum(topic.encode()) % 8 if block is None else block) * BLOCK_OFFSETS
    where = topic, index, author, epoch, first, events, events * size
    return StoredRun(*where, 2**40 + index, 1.5e9 + index / 4, 0.0, frames, range(offset, offset + events))


def header(one):
    return one._replace(frames=[])


def interleaved(rng, topics, commits, *, most=700):
    """Return the rows of some commits of events on random topics, and all the frames in the order of their arrival."""
    ends, head, batches, frames = dict.fromkeys(topics, 0), 0, [], []
    for _ in range(commits):
        arrivals = {}
        for topic in rng.choices(topics, k=rng.randint(1, most)):
            arrivals.setdefault(topic, []).append(len(frames))
            frames.append(b"%b %d" % (topic.encode(), len(frames)))
        runs = []
        for topic, numbers in arrivals.items():
            own = [frames[number] for number in numbers]
            where = topic, ends[topic], ANN, EPOCH, ends[topic] + 1, len(own), sum(map(len, own))
            runs.append(StoredRun(*where, 1, 1.5e9, 0.0, own, numbers))
            ends[topic] += len(own)
        runs, head = assign_offsets(runs, head)
        batches.append(batch_of(*runs))
    return batches, frames


def batch_of(*runs, **more):
    topics = {one.topic: TopicRow(next=one.end, last_offset=one.offsets[-1]) for one in runs}
    head = max((one.offsets[-1] // BLOCK_OFFSETS + 1 for one in runs), default=0) * BLOCK_OFFSETS
    return WriteBatch(topics=topics, runs=list(runs), head=head, **more)


RUNS = [run(0, 1, 3), run(3, 1, 2, author=BOB), run(5, 4, 1)._replace(expires=1.6e9), run(6, 9, 4)]


class ReadContract:
    """The part that also applies to a shared log, into which a test plants the batches."""

    def test_runs_are_read_whole_from_an_index_up_to_a_size(self, store):
        store.write(batch_of(*RUNS, run(0, 1, 5, topic="t.other")))
        assert store.read("t", 4, ALL) == RUNS[1:]
        assert store.read("t", 5, 1) == RUNS[2:3]
        assert store.read("t", 0, 61) == RUNS[:2]
        assert store.read("t", 10, ALL) == store.read("none", 0, ALL) == []
        assert store.oldest("t", 4, 2) == [one._replace(frames=[]) for one in RUNS[1:3]]

    def test_the_oldest_rows_of_many_topics_are_read_together(self, store):
        deep = [run(at, at + 1, 1, block=at) for at in range(300)]
        lone = [run(0, 1, 2, topic=f"t.{number}", block=300 + number) for number in range(200)]
        store.write(batch_of(*deep, *lone))
        indexes = {"none": 0, "t": 7} | {one.topic: 1 for one in lone}
        for count in (1, 2, 280):
            expected = {"none": [], "t": list(map(header, deep[7 : 7 + count]))}
            assert store.oldest_of_each(indexes, count) == expected | {one.topic: [header(one)] for one in lone}

    def test_runs_are_found_by_number(self, store):
        store.write(batch_of(*RUNS, run(10, 1, 20, epoch="f" * 16)))
        assert store.find("t", ANN, EPOCH, 3, ALL) == [RUNS[0], *RUNS[2:]]
        assert store.find("t", ANN, EPOCH, 4, 1) == RUNS[2:3]
        assert store.find("t", ANN, EPOCH, 5, ALL) == RUNS[3:]
        assert store.find("t", BOB, EPOCH, 3, ALL) == []

    def test_many_small_runs_and_large_ones_come_back_in_order(self, store):
        rng, runs, index = random.Random(1), [], 0
        for _ in range(1_500):
            runs.append(run(index, index + 1, rng.randint(1, 3), size=1 << 20 if rng.random() < 0.002 else 20))
            index = runs[-1].end
        store.write(batch_of(*runs))
        found = []
        while some := store.read("t", found[-1].end if found else 0, 1 << 18):
            found += some
        assert found == runs

    @pytest.mark.parametrize(("topics", "wanted"), [(1, 1), (3, 3), (3, 2), (200, 200), (200, 5), (200, 1)])
    def test_the_log_is_read_in_the_order_of_arrival(self, store, topics, wanted):
        rng, names = random.Random(topics), [f"t.{number}" for number in range(topics)]
        batches, frames = interleaved(rng, names, 12)
        for batch in batches:
            store.write(batch)
        chosen, head, start, found = set(rng.sample(names, wanted)), batches[-2].head, 0, []
        while start < head:
            runs, end = store.read_log(chosen, start, head, rng.choice([1, 5_000, ALL]))
            assert start < end <= head
            assert all(start <= one.offsets[0] and one.offsets[-1] < end for one in runs)
            assert runs == sorted(runs, key=lambda one: one.offsets[-1])
            found, start = found + frames_in_order(runs), end
        before_head = frames[: -sum(one.events for one in batches[-1].runs)]
        assert found == [frame for frame in before_head if frame.split()[0].decode() in chosen]

    def test_rows_of_many_topics_are_found_in_one_query(self, store):
        other = run(0, 1, 2, topic="u")
        store.write(batch_of(*RUNS, other))
        indexes = {"none": 0, "t": 4, "u": 1}
        assert store.rows_at(indexes, ALL) == {"none": None, "t": RUNS[1], "u": other}
        assert store.rows_at(indexes, 1) == {"none": None, "t": RUNS[1]}
        assert store.rows_at({"t": 10, "u": 0}, None) == {"t": None, "u": header(other)}
        assert store.rows_from({"t", "u", "none"}, 0) == {"t": header(RUNS[0]), "u": header(other)}
        assert store.rows_from({"t", "u"}, RUNS[1].offsets[-1]) == {"t": header(RUNS[1])}
        assert store.next_row(RUNS[0].offsets[-1] + 1) == header(other)
        assert store.next_row(RUNS[-1].offsets[-1] + 1) is None


class Contract(ReadContract):
    @pytest.fixture
    def store(self, opened):
        store = opened()
        assert store.load() == StoreState()
        yield store
        store.close()

    def test_written_data_survives_reopening(self, store, opened):
        state = StoreState(
            {"t": TopicRow(1, 10, 200, "age", 2, 1.5e9, RUNS[-1].offsets[-1], 2048), "007": TopicRow()},
            {("t", ANN, EPOCH): SequenceRow(1, 2**53 - 1, 1, 9, 2**40)},
            {("name", 'it\'s "ü": 1'): b'{"a":1}', ("will", ""): b"0"},
            head=2**40,
        )
        store.write(
            WriteBatch(topics=state.topics, runs=RUNS, sequences=state.sequences, records=state.records, head=2**40)
        )
        store.write(WriteBatch())
        store.close()
        again = opened()
        assert again.load() == state
        assert again.read("t", 0, ALL) == RUNS
        again.close()

    def test_a_retried_batch_with_additions_is_written_once(self, store):
        store.write(batch_of(*RUNS[:2]))
        store.write(batch_of(*RUNS))
        assert store.read("t", 0, ALL) == RUNS
        assert store.find("t", BOB, EPOCH, 1, ALL) == RUNS[1:2]

    def test_a_cut_deletes_the_runs_before_it(self, store):
        store.write(batch_of(*RUNS, other := run(0, 1, 1, topic="u")))
        store.write(WriteBatch(cuts={"t": 5}, topics={"t": TopicRow(5, 10)}))
        assert store.read("t", 0, ALL) == store.find("t", ANN, EPOCH, 1, ALL) == RUNS[2:]
        assert store.read("u", 0, ALL) == [other]

    def test_deletions_persist_and_a_topic_can_be_recreated(self, store, opened):
        keys = [("t", ANN, EPOCH), ("u", ANN, EPOCH), ("u", BOB, EPOCH)]
        sequences = dict.fromkeys(keys, SequenceRow(1, 1, 0, 0, 1))
        others = run(0, 1, 1, topic="u"), run(0, 1, 1, topic="v")
        store.write(batch_of(*RUNS, *others, sequences=sequences, records={("a", "b"): b"1"}))
        recreated = run(0, 50, 1, block=100)
        store.write(
            batch_of(recreated, deleted={"t", "v", "none"}, sequences={keys[1]: None}, records={("a", "b"): None})
        )
        store.close()
        again = opened()
        left = batch_of(recreated, others[0])
        assert again.load() == StoreState(left.topics, {keys[2]: sequences[keys[2]]}, head=left.head)
        assert again.read_log({"t", "u", "v"}, 0, left.head, ALL).runs == [others[0], recreated]
        assert again.read("t", 0, ALL) == again.find("t", ANN, EPOCH, 1, ALL) == [recreated]
        again.close()

    def test_the_latest_forgotten_sequences_keep_their_newest_number(self, store):
        rows = {("t", ANN, str(at)): SequenceRow(1, at + 5, 0, at, 1) for at in range(MAX_FORGOTTEN_SEQUENCES + 1)}
        store.write(batch_of(*RUNS, sequences=rows))
        assert store.newest_seq("t", ANN, "0") == 5
        for _ in range(2):
            store.write(batch_of(*RUNS, sequences=dict.fromkeys(rows)))
        assert not store.load().sequences
        assert [store.newest_seq("t", *key) for key in ((ANN, "0"), (ANN, "1"), (BOB, "1"))] == [0, 6, 0]
        store.write(WriteBatch(deleted={"t"}))
        assert store.newest_seq("t", ANN, "1") == 0

    def test_a_read_of_the_log_can_start_inside_a_row_and_skips_what_was_cut(self, store):
        store.write(batch := batch_of(*RUNS))
        assert store.read_log({"t"}, RUNS[1].offsets[-1], batch.head, ALL) == (RUNS[1:], batch.head)
        assert store.read_log({"t"}, RUNS[1].offsets[-1] + 1, batch.head, 1).runs == RUNS[2:3]
        assert store.read_log(set(), 0, batch.head, ALL) == ([], batch.head)
        store.write(WriteBatch(cuts={"t": 5}, topics={"t": TopicRow(5, 10)}))
        assert store.read_log({"t", "none"}, 0, batch.head, ALL) == (RUNS[2:], batch.head)
