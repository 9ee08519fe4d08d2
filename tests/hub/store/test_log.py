"""The offsets that a commit gives its events, and finding the offset at which a time was reached."""

import random
from itertools import groupby

import pytest

from broker.hub.store import BLOCK_BYTES, BLOCK_OFFSETS, StoredRun
from broker.hub.store.blocks import assign_offsets, frames_in_order, in_log_order
from broker.hub.store.by_time import LateRanges, find_first_offset
from broker.hub.store.memory import MemoryStore
from tests.hub.store.contract import ANN, EPOCH, batch_of, run


@pytest.mark.parametrize("seed", range(20))
def test_offsets_follow_arrival_in_bounded_blocks(seed):
    rng, by_topic, frames = random.Random(seed), {}, []
    topics, sizes = "abcdefg"[: rng.randint(1, 7)], rng.choice([[10], [10, 5_000], [10] * 200 + [300_000]])
    for number in range(rng.randint(1, 1_500)):
        frames.append(b"%d" % number + bytes(rng.choice(sizes)))
        by_topic.setdefault(rng.choice(topics), []).append(number)
    runs = []
    for topic, numbers in by_topic.items():
        own = [frames[number] for number in numbers]
        arrivals = [7 * number for number in numbers]
        runs.append(StoredRun(topic, 5, ANN, EPOCH, 1, len(own), sum(map(len, own)), 1, 1.0, 0.0, own, arrivals))

    rows, head = assign_offsets(runs, 3 * BLOCK_OFFSETS)

    assert frames_in_order(rows) == frames
    assert [frame for row, begin, end in in_log_order(rows) for frame in row.frames[begin:end]] == frames
    for topic, numbers in by_topic.items():
        own = [row for row in rows if row.topic == topic]
        assert [row.start for row in own] + [5 + len(numbers)] == [5] + [row.end for row in own]
        assert all(row.first == row.start - 4 and row.size == sum(map(len, row.frames)) for row in own)
    rows.sort(key=lambda row: row.offsets[0])
    for block, same in groupby(rows, key=lambda row: row.offsets[0] // BLOCK_OFFSETS):
        same = list(same)
        assert 3 <= block < head // BLOCK_OFFSETS
        assert all(row.offsets[-1] // BLOCK_OFFSETS == block for row in same)
        assert sum(row.size for row in same) <= BLOCK_BYTES or sum(row.events for row in same) == 1


@pytest.mark.parametrize("late_share", [0, 0.05, 0.4])
def test_a_search_by_time_skips_nothing_and_is_exact_without_late_events(late_share):
    rng, store, late, runs = random.Random(1), MemoryStore(), LateRanges([], 0.0), []
    for block in range(400):
        at = rng.uniform(0, block) if rng.random() < late_share else block
        runs.append(run(block, block + 1, 1, block=block)._replace(at=at))
        store.write(batch_of(runs[-1]))
        late.add(runs[-1:], block * BLOCK_OFFSETS, (block + 1) * BLOCK_OFFSETS)
    head = 400 * BLOCK_OFFSETS
    for time in range(0, 402, 3):
        exact = min((one.offsets[0] for one in runs if one.at >= time), default=head)
        found = find_first_offset(store, head, lambda one, time=time: one.at >= time, late.ranges)
        assert found <= exact if late_share else found == exact
        assert late_share > 0.1 or exact - found <= 3 * BLOCK_OFFSETS
