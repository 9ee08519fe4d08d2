"""Sequences that arrive by gossip: events may be reordered, and the first one seen may not be the first one sent."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.topics.sequence import Repair, Sequences, Verdict
from tests.protocol.topics.internals_rig import trackers

T, A, E = "t", "a" * 64, "0" * 16
REPAIR_DELAY = 0.2


def one(*, patience: dict[str, float] | None = None) -> Sequences[int]:
    seqs: Sequences[int] = Sequences(repair_delays={T: REPAIR_DELAY} if patience is None else patience)
    seqs.expect_starts()
    return seqs


def verdict(seqs: Sequences[int]) -> Verdict:
    found = seqs.verdict(T, A, E)
    assert found is not None
    return found


def feed(seqs: Sequences[int], *numbers: int, now: float = 0.0) -> list[int]:
    return [out for seq in numbers for out in seqs.on_event(T, A, E, seq, seq, now)]


def test_a_gap_is_requested_after_the_repair_delay_and_on_a_stream_immediately() -> None:
    for patience, due in (({T: REPAIR_DELAY}, REPAIR_DELAY), ({"another": REPAIR_DELAY}, 0.0)):
        seqs = one(patience=patience)
        feed(seqs, 1, 4)
        assert verdict(seqs).status == "pending"
        assert seqs.next_due() == due
        assert seqs.due_repairs(due - 0.001) == []
        assert seqs.due_repairs(due) == [Repair(T, A, E, 2, 3)]


def test_repair_delays_may_change_at_any_time() -> None:
    table: dict[str, float] = {}
    seqs = one(patience=table)
    feed(seqs, 1, 3)
    assert seqs.due_repairs(0.0) == [Repair(T, A, E, 2, 2)]
    table[T] = REPAIR_DELAY
    feed(seqs, 5)
    assert seqs.due_repairs(0.0) == []
    assert seqs.due_repairs(REPAIR_DELAY) == [Repair(T, A, E, 4, 4)]
    del table[T]
    feed(seqs, 7)
    assert seqs.due_repairs(REPAIR_DELAY) == [Repair(T, A, E, 6, 6)]


def test_only_events_that_had_to_be_requested_count_as_repaired() -> None:
    seqs = one()
    assert feed(seqs, 2, 3, 1, now=0.0) == [1, 2, 3]
    assert verdict(seqs).status == "complete"
    feed(seqs, 6, now=1.0)
    assert seqs.due_repairs(2.0) == [Repair(T, A, E, 4, 5)]
    assert feed(seqs, 5, 4, now=2.1) == [4, 5, 6]
    assert verdict(seqs).status == "repaired(2)"


def test_the_rest_of_a_partly_filled_gap_waits_no_longer_than_the_repair_delay() -> None:
    seqs = one()
    feed(seqs, 5, now=0.0)
    feed(seqs, 3, now=0.1)
    assert seqs.next_due() == 0.1 + REPAIR_DELAY


def test_events_missed_while_disconnected_count_as_repaired_without_a_request() -> None:
    seqs = one()
    feed(seqs, 1, 3)
    seqs.on_resubscribe(0.1)
    feed(seqs, 2, now=0.15)
    assert verdict(seqs).status == "repaired(1)"


def test_a_new_publisher_starts_at_one_and_not_at_the_first_event_seen() -> None:
    """Its first batch was lost in transit. Starting at the first event seen would give a false ``complete``."""
    seqs = one()
    assert seqs.on_run(T, A, E, 5, [5, 6], 0.0) == []
    assert verdict(seqs).status == "pending"
    assert verdict(seqs).missing == ((1, 4),)
    known: Sequences[int] = Sequences(repair_delays={T: REPAIR_DELAY})
    assert known.on_run(T, A, E, 5, [5, 6], 0.0) == [5, 6]
    assert verdict(known).start == 5


def test_a_run_that_fills_an_announced_gap_in_order_is_returned_itself() -> None:
    seqs = one()
    feed(seqs, 1)
    seqs.on_head(T, A, E, 9, 0.0)
    run = [2, 3]
    assert seqs.on_run(T, A, E, 2, run, 0.0) is run
    assert seqs.on_run(T, A, E, 3, [3, 4], 0.0) == [4]
    assert verdict(seqs).missing == ((5, 9),)


def test_a_held_event_is_not_mistaken_for_a_repeated_one_of_the_run_that_releases_it() -> None:
    seqs = one()
    feed(seqs, 1, 3)
    assert seqs.on_run(T, A, E, 1, [1, 2], 0.0) == [2, 3]


def test_a_head_of_the_swarm_shows_what_is_missing_at_the_end() -> None:
    seqs = one()
    feed(seqs, 1, 2)
    seqs.on_swarm_head(T, A, E, 4, 1.0)
    assert verdict(seqs).missing == ((3, 4),)
    assert seqs.next_due() == 1.0 + REPAIR_DELAY
    assert seqs.due_repairs(1.0 + REPAIR_DELAY) == [Repair(T, A, E, 3, 4)]


def test_a_swarm_head_opens_a_gap_from_one_or_from_the_baseline() -> None:
    seqs = one()
    seqs.on_swarm_head(T, A, E, 3, 0.0)
    assert verdict(seqs).missing == ((1, 3),)
    other: Sequences[int] = Sequences(repair_delays={T: REPAIR_DELAY})
    other.on_head(T, A, E, 2, 0.0, baseline=True)
    other.on_swarm_head(T, A, E, 3, 0.0)
    assert verdict(other).missing == ((3, 3),)


@pytest.mark.slow
@given(st.permutations(range(1, 13)), st.lists(st.integers(1, 12), max_size=8), st.integers(1, 4))
def test_events_are_delivered_in_order_whatever_their_arrival_order(
    order: list[int], again: list[int], size: int
) -> None:
    """Batches of up to ``size``, in any order, some twice: everything once, in order, and complete in the end."""
    seqs, out = one(), list[int]()
    batches = [list(range(seq, min(seq + size, 13))) for seq in (*order, *again)]
    for batch in batches:
        out += seqs.on_run(T, A, E, batch[0], batch, 0.0)
        found = verdict(seqs)
        assert (found.status == "complete") == (not found.missing)
        assert out == list(range(1, len(out) + 1))
    assert out == list(range(1, 13))
    assert verdict(seqs).status == "complete"
    assert seqs.next_due() is None


@pytest.mark.slow
@given(st.data())
def test_every_known_number_is_delivered_or_missing(data: st.DataObject) -> None:
    seqs, out, known, now = one(), set[int](), 0, 0.0
    for _ in range(data.draw(st.integers(1, 25))):
        now += data.draw(st.sampled_from([0.0, 0.1, 0.3, 2.0]))
        first = data.draw(st.integers(1, 30))
        match data.draw(st.sampled_from(["run", "head", "lost", "ask"])):
            case "run":
                count = data.draw(st.integers(1, 4))
                numbers = list(range(first, first + count))
                out.update(seqs.on_run(T, A, E, first, numbers, now))
                known = max(known, numbers[-1])
            case "head":
                seqs.on_swarm_head(T, A, E, first, now)
                known = max(known, first)
            case "lost":
                out.update(seqs.on_lost(T, A, E, first, first, now))
                known = max(known, first)
            case "ask":
                asked = {seq for hole in seqs.due_repairs(now) for seq in range(hole.first, hole.last + 1)}
                assert not asked & out
        if (found := seqs.verdict(T, A, E)) is None:
            continue
        held = set(trackers(seqs)[T, A, E].held)
        missing, lost = ({seq for a, b in ranges for seq in range(a, b + 1)} for ranges in (found.missing, found.lost))
        assert out | held | missing | lost >= set(range(found.start, known + 1))
        assert found.status != "complete" or not (missing | lost | held)
