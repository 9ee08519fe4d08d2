"""Backpressure in the ring: how slow subscribers delay eviction and acknowledgements, and for how long they may."""

from __future__ import annotations

import pytest

from broker.protocol.topics.backpressure import SHARED_BUDGET_FACTOR
from broker.protocol.topics.patterns import SubscribeOptions
from broker.protocol.topics.ring import Demoted, Disconnect, LostSpan, Ring, SequenceHead
from tests.counting import functions_in
from tests.protocol.topics.ring_rig import BLOCK, E, fill, numbers, read


def test_a_blocking_subscriber_prevents_eviction_and_acknowledgements() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2)
    assert ring.newly_ackable() == [SequenceHead("a", E, 2)]
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, 3, 4, 5, 6)
    assert ring.tick(0.0) == []
    assert ring.blocked
    assert ring.newly_ackable() == []
    assert ring.ackable("a", E) == 2
    assert numbers(ring.read(1, 2, 10**6, 0.5)) == [1, 2]
    assert ring.next_deadline() == 0.0
    assert ring.newly_ackable() == [SequenceHead("a", E, 6)]
    assert not ring.blocked
    assert len(ring) == 4
    assert numbers(read(ring, now=0.5)) == [3, 4, 5, 6]


def test_a_subscriber_that_caught_up_is_refilled_before_another_is_charged() -> None:
    """Found by the simulator: a subscriber with a zero budget was demoted over and over, and the hub hung."""
    ring, hasty = Ring(capacity_events=4), SubscribeOptions(policy="block", max_block=0.0)
    fill(ring, 1)
    ring.start_lagging(1, 0, hasty, 0.0)
    fill(ring, *range(2, 6))
    assert ring.tick(0.0) == [Demoted(1)]
    assert ring.read(1, 10, 10**6, 0.1).caught_up
    fill(ring, *range(6, 11))
    assert ring.blocked
    ring.start_lagging(2, 9, BLOCK, 0.2)
    assert ring.tick(0.2) == [Demoted(1)]
    assert not ring.blocked


def test_beyond_twice_the_capacity_even_a_blocking_subscriber_loses_events() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1)
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, *range(2, 9))
    assert len(ring) == 8
    fill(ring, 9)
    assert len(ring) == 4, "once this subscriber is overtaken, nothing blocks eviction"
    batch = read(ring)
    assert batch.lost == [LostSpan("a", E, 1, 5)]
    assert numbers(batch) == [6, 7, 8, 9]


def test_the_budget_is_used_only_while_the_ring_is_blocked() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2, 3, 4)
    ring.start_lagging(1, 0, BLOCK, 0.0)
    assert ring.next_deadline() is None
    assert ring.tick(100.0) == []
    fill(ring, 5)
    assert ring.next_deadline() == 0.0, "append does not know the time; tick does"
    assert ring.tick(200.0) == []
    assert ring.next_deadline() == 202.0
    assert ring.tick(201.9) == []
    assert ring.tick(202.0) == [Demoted(1)]
    assert not ring.blocked
    assert ring.newly_ackable() == [SequenceHead("a", E, 5)]
    batch = read(ring)
    assert batch.lost == [LostSpan("a", E, 1, 1)]
    assert batch.caught_up
    ring.start_lagging(1, ring.next_index, BLOCK, 300.0)
    fill(ring, 6, 7, 8, 9, 10)
    ring.tick(300.0)
    assert ring.blocked, "it has caught up, so its budget is refilled"


def test_reading_a_quarter_refills_the_budget_and_less_does_not() -> None:
    ring = Ring(capacity_events=8)
    fill(ring, *range(1, 9))
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, 9, 10, 11, 12)
    ring.tick(0.0)
    ring.tick(1.9)
    assert numbers(ring.read(1, 1, 10**6, 1.9)) == [1]
    assert ring.next_deadline() == 2.0
    assert numbers(ring.read(1, 1, 10**6, 1.95)) == [2]
    assert ring.tick(1.95) == []
    assert ring.next_deadline() == pytest.approx(3.95)


def test_two_blocking_subscribers_each_use_their_own_budget() -> None:
    ring = Ring(capacity_events=80)
    fill(ring, *range(1, 81))
    ring.start_lagging(1, 0, BLOCK, 0.0)
    ring.start_lagging(2, 0, SubscribeOptions(max_block=50.0), 0.0)
    fill(ring, *range(81, 91))
    ring.tick(0.0)
    assert ring.tick(1.5) == []
    ring.read(1, 15, 10**6, 1.5)
    assert ring.tick(20.0) == [], "no longer in the way"
    fill(ring, *range(91, 101))
    assert ring.tick(21.0) == []
    assert ring.tick(21.4) == []
    assert ring.tick(21.5) == [Demoted(1)]


def test_the_shared_budget_is_refilled_after_a_capacity_of_events() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2, 3, 4)
    for first in range(5, 60):
        ring.start_lagging(1, ring.first_index, BLOCK, float(first))
        fill(ring, first)
        assert ring.tick(float(first)) == []
        assert ring.tick(first + 0.999) == [], "it reads everything in the end"
        while not (batch := ring.read(1, 1, 10**6, first + 0.999)).caught_up:
            assert not batch.lost
        ring.remove_cursor(1)
        ring.tick(first + 0.999)


def test_refusing_a_complete_read_is_no_progress() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, *range(1, 5))
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, 5)
    ring.tick(0.0)
    for now in (0.5, 1.0, 1.5):
        ring.start_lagging(1, read(ring, now=now).indexes[0], BLOCK, now)
        assert ring.tick(now) == []
    assert ring.tick(2.0) == [Demoted(1)]


def test_refusing_a_batch_is_no_progress() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, *range(1, 5))
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, 5)
    ring.tick(0.0)
    now = 0.0
    effects: list[Demoted | Disconnect] = []
    while not effects and now < 10:
        now += 0.5
        batch = ring.read(1, 1, 10**6, now)
        if batch.indexes:
            ring.start_lagging(1, batch.indexes[0], BLOCK, now)
        fill(ring, ring.newest("a", E) + 1) if len(ring) < 8 else None
        effects = ring.tick(now)
    assert effects == [Demoted(1)]


def test_repeated_seeks_do_not_refill_the_budget() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, *range(1, 5))
    ring.seek(1, "start", BLOCK, 0.0)
    fill(ring, 5)
    now = 0.0
    effects: list[Demoted | Disconnect] = []
    while not effects and now < 10:
        effects = ring.tick(now)
        now += 0.5
        ring.seek(1, "start", BLOCK, now)
    assert effects == [Demoted(1)]
    assert now <= 3.0


def test_subscribers_that_take_turns_block_for_at_most_four_budgets() -> None:
    ring = Ring(capacity_events=1_000)
    fill(ring, *range(1, 1_001))
    for peer in range(1, 101):
        ring.start_lagging(peer, peer * 4, BLOCK, 0.0)
    held, now, seq = 0.0, 0.0, 1_000
    while seq < 1_990:
        if not ring.blocked:
            seq += 1
            fill(ring, seq)
        ring.tick(now)
        if ring.blocked:
            held += 0.25
            now += 0.25
    assert held == pytest.approx(SHARED_BUDGET_FACTOR * 2.0)


def test_two_slow_subscribers_use_their_budgets_at_the_same_time() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, *range(1, 5))
    ring.start_lagging(1, 0, BLOCK, 0.0)
    ring.start_lagging(2, 0, SubscribeOptions(max_block=5.0), 0.0)
    fill(ring, 5)
    ring.tick(0.0)
    assert ring.tick(2.0) == [Demoted(1)]
    assert ring.blocked
    assert ring.next_deadline() == 5.0
    assert ring.tick(5.0) == [Demoted(2)]
    assert not ring.blocked
    assert read(ring, 1).lost == read(ring, 2).lost == [LostSpan("a", E, 1, 1)]


def blocked_by(readers: int) -> Ring:
    ring = Ring(capacity_events=100)
    fill(ring, *range(1, 101))
    for peer in range(readers):
        ring.start_lagging(peer, peer % 4, BLOCK, 0.0)
    fill(ring, *range(101, 151))
    assert ring.tick(0.0) == []
    assert ring.blocked
    return ring


def test_a_read_from_a_blocked_ring_does_not_visit_the_other_cursors() -> None:
    costs = []
    for readers in (4, 400):
        ring = blocked_by(readers)
        reads = [functions_in(lambda peer=peer, ring=ring: ring.read(peer, 5, 10**6, 0.5)) for peer in range(4)]  # type: ignore[misc]
        backs = [
            functions_in(lambda peer=peer, ring=ring: ring.start_lagging(peer, peer, BLOCK, 0.5)) for peer in range(4)
        ]  # type: ignore[misc]
        news = functions_in(lambda ring=ring: ring.start_lagging(1_000, 140, BLOCK, 0.5))  # type: ignore[misc]
        costs.append((reads, backs, news))
    assert costs[0] == costs[1]


def test_the_charged_time_does_not_depend_on_reads_by_others() -> None:
    """A read charges only its own subscriber. The next tick charges the others from where they were last charged."""
    for reads in ((), (0.4, 0.9, 1.1)):
        ring = blocked_by(3)
        for now in reads:
            assert ring.read(1, 1, 10**6, now).frames
        assert ring.tick(1.9) == []
        assert ring.next_deadline() == pytest.approx(2.0)
        assert ring.tick(2.0) == [Demoted(peer) for peer in range(3)]


def test_a_subscriber_whose_budget_runs_out_during_a_read_is_demoted() -> None:
    ring = blocked_by(2)
    ring.read(1, 1, 10**6, 2.0)
    assert ring.tick(2.0) == [Demoted(0), Demoted(1)]


def test_a_zero_budget_never_blocks() -> None:
    ring = Ring(capacity_events=2)
    fill(ring, 1, 2)
    ring.start_lagging(1, 0, SubscribeOptions(max_block=0.0), 0.0)
    fill(ring, 3)
    assert ring.tick(0.0) == [Demoted(1)]
    assert len(ring) == 2


def test_a_subscriber_that_leaves_unblocks_the_ring() -> None:
    ring = Ring(capacity_events=2)
    fill(ring, 1, 2)
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, 3)
    ring.tick(0.0)
    assert ring.blocked
    ring.remove_cursor(1)
    assert ring.tick(0.1) == []
    assert ring.newly_ackable() == [SequenceHead("a", E, 3)]
    assert ring.next_deadline() is None
