"""The contract tests that every storage engine must pass. A subclass provides the fixture ``opened``: a function that
returns a new engine, not yet loaded, on the same data."""

import random

import pytest

from broker.hub.store import SequenceRow, StoredRun, StoreState, TopicRow, WriteBatch

ANN, BOB, EPOCH = "a" * 64, "b" * 64, "0123456789012345"
ALL = 1 << 30


def run(index, first, events, *, topic="t", author=ANN, epoch=EPOCH, size=20):
    frames = [b"\0\xff%b" % str(seq).encode().rjust(size - 2) for seq in range(first, first + events)]
    return StoredRun(
        topic, index, author, epoch, first, events, events * size, 2**40 + index, 1.5e9 + index / 4, 0.0, frames
    )


def batch_of(*runs, **more):
    return WriteBatch(topics={one.topic: TopicRow(next=one.end) for one in runs}, runs=list(runs), **more)


RUNS = [run(0, 1, 3), run(3, 1, 2, author=BOB), run(5, 4, 1)._replace(expires=1.6e9), run(6, 9, 4)]


class Contract:
    @pytest.fixture
    def store(self, opened):
        store = opened()
        assert store.load() == StoreState()
        yield store
        store.close()

    def test_written_data_survives_reopening(self, store, opened):
        state = StoreState(
            {"t": TopicRow(1, 10, 200, "age", 2, 1.5e9), "007": TopicRow()},
            {("t", ANN, EPOCH): SequenceRow(1, 2**53 - 1, 1, 9, 2**40)},
            {("name", 'it\'s "ü": 1'): b'{"a":1}', ("will", ""): b"0"},
        )
        store.write(WriteBatch(topics=state.topics, runs=RUNS, sequences=state.sequences, records=state.records))
        store.close()
        again = opened()
        assert again.load() == state
        assert again.read("t", 0, ALL) == RUNS
        again.close()

    def test_runs_are_read_whole_from_an_index_up_to_a_size(self, store):
        store.write(batch_of(*RUNS, run(0, 1, 5, topic="t.other")))
        assert store.read("t", 4, ALL) == RUNS[1:]
        assert store.read("t", 5, 1) == RUNS[2:3]
        assert store.read("t", 0, 61) == RUNS[:2]
        assert store.read("t", 10, ALL) == store.read("none", 0, ALL) == []
        assert store.oldest("t", 4, 2) == [one._replace(frames=[]) for one in RUNS[1:3]]

    def test_runs_are_found_by_number(self, store):
        store.write(batch_of(*RUNS, run(10, 1, 20, epoch="f" * 16)))
        assert store.find("t", ANN, EPOCH, 3, ALL) == [RUNS[0], *RUNS[2:]]
        assert store.find("t", ANN, EPOCH, 4, 1) == RUNS[2:3]
        assert store.find("t", ANN, EPOCH, 5, ALL) == RUNS[3:]
        assert store.find("t", BOB, EPOCH, 3, ALL) == []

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
        recreated = run(0, 50, 1)
        store.write(
            batch_of(recreated, deleted={"t", "v", "none"}, sequences={keys[1]: None}, records={("a", "b"): None})
        )
        store.close()
        again = opened()
        assert again.load() == StoreState({"t": TopicRow(next=1), "u": TopicRow(next=1)}, {keys[2]: sequences[keys[2]]})
        assert again.read("t", 0, ALL) == again.find("t", ANN, EPOCH, 1, ALL) == [recreated]
        again.close()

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
