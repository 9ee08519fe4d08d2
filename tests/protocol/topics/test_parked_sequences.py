"""More sequences than there are trackers: the verdict for parked and forgotten ones, and where they resume."""

from __future__ import annotations

from broker.protocol.topics.sequence import SequenceLimits, Sequences
from tests.protocol.topics.rig import A, E, T, feed, verdict


def test_parked_sequences_resume_at_their_position() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=16))
    feed(seqs, 1, 2)
    seqs.on_dropped(T, A, E, 1)
    for number in range(40):
        seqs.on_event(T, f"b{number}", E, 1, 1, now=1.0 + number)
    assert len(seqs) <= 16
    assert seqs.verdict(T, A, E) is None
    assert seqs.summary().lost == 1, "the loss is not forgotten with the sequence"
    assert seqs.summary().received == 41
    assert feed(seqs, 2, 4, now=50.0) == [], "no duplicate, and 3 is a gap"
    assert verdict(seqs).missing == ((3, 3),)
    assert feed(seqs, 3) == [3, 4]
    assert verdict(seqs).status == "unknown", "it had lost something before"


def test_forgotten_sequences_are_never_reported_as_complete() -> None:
    seqs: Sequences[int] = Sequences("start", limits=SequenceLimits(trackers=16, parked=8))
    for number in range(100):
        for seq in (1, 2, 3):
            assert seqs.on_event(T, f"b{number}", E, seq, seq, now=float(number)) == [seq]
    assert seqs.summary().forgotten > 0
    assert seqs.summary().status == "unknown"
    assert seqs.on_event(T, "b0", E, 5, 5, 200.0) == [5], "earlier events are not requested a second time"
    found = seqs.verdict(T, "b0", E)
    assert found is not None
    assert found.status == "unknown"


def test_a_parked_sequence_with_a_gap_is_unknown_until_it_is_tracked_again() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=1))
    feed(seqs, 1, 3)
    seqs.on_event(T, "b", E, 1, 1, now=1.0)
    assert seqs.summary().status == "unknown"
    assert feed(seqs, 2, 3) == [2, 3]
    assert seqs.summary().status == "complete"


def test_a_sequence_that_is_tracked_again_keeps_its_gap() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=1))
    seqs.expect_starts()
    seqs.on_start(T, A, E, 1, 3, 0.0, in_transit=True)
    seqs.on_event(T, "b", E, 1, 1, now=1.0)
    assert feed(seqs, 1) == [1]
    assert verdict(seqs).missing == ((2, 3),), "it was called complete before the rest came"


def test_a_forgotten_sequence_with_a_gap_counts_once() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=1, parked=1))
    for number in range(4):
        seqs.on_event(T, f"b{number}", E, 1, 1, now=float(number))
        seqs.on_event(T, f"b{number}", E, 3, 3, now=float(number))
    assert seqs.summary().forgotten == 3


def test_parking_returns_held_events_to_the_budget() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=2, held_total=2))
    for number in range(9):
        seqs.on_event(T, f"b{number}", E, 1, 1, now=float(number))
        assert seqs.on_event(T, f"b{number}", E, 3, 3, now=float(number)) == []
        assert seqs.on_event(T, f"b{number}", E, 2, 2, now=float(number)) == [2, 3]
        seqs.on_event(T, f"b{number}", E, 5, 5, now=float(number))
    assert sum(one.received for one in seqs.verdicts()) == 8, (
        "each of the two remaining sequences has 1, 2 and 3, and holds 5"
    )


def test_sequences_with_gaps_are_parked_last() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=16))
    feed(seqs, 1, 3)
    for number in range(40):
        seqs.on_event(T, f"b{number}", E, 1, 1, now=1.0 + number)
    assert verdict(seqs).missing == ((2, 2),)


def test_the_gaps_of_more_sequences_than_there_are_trackers_are_all_repaired() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(trackers=16))
    seqs.expect_starts()
    publishers = [f"b{number}" for number in range(100)]
    for publisher in publishers:
        seqs.on_start(T, publisher, E, 1, 1, 0.0, in_transit=True)
    assert seqs.next_due() is None, "the hub is still sending"
    seqs.on_hub_caught_up(1.0)
    asked = []
    while (now := seqs.next_due()) is not None:
        for repair in seqs.due_repairs(now):
            asked.append(repair.publisher)
            assert seqs.on_event(T, repair.publisher, E, 1, 1, now) == [1]
    assert sorted(asked) == sorted(publishers)
    assert (seqs.summary().received, seqs.summary().forgotten) == (100, 0)
