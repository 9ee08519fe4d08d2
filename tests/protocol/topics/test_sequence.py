"""Sequences and trackers: events in order, no duplicates, and a verdict that is never better than the truth."""

from __future__ import annotations

import random
from itertools import pairwise
from typing import Any

import orjson
import pytest

from broker.errors import FrameError
from broker.protocol.topics import tracker as tracker_module
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.sequence import (
    MAX_SEQ,
    Repair,
    SequenceLimits,
    Sequences,
    Since,
)
from broker.protocol.topics.tracker import add_range, covers
from tests.protocol.topics.rig import A, E, T, feed, verdict


def one(since: Since = None) -> Sequences[int]:
    return Sequences(since)


def test_in_order_is_delivered_at_once() -> None:
    seqs = one()
    assert feed(seqs, 1, 2, 3) == [1, 2, 3]
    assert verdict(seqs).status == "complete"
    assert seqs.due_repairs(0.0) == []
    assert seqs.next_due() is None


def test_a_gap_holds_later_events_and_is_requested_and_repaired() -> None:
    seqs = one()
    assert feed(seqs, 1, 4, 5) == [1]
    assert verdict(seqs).status == "pending"
    assert verdict(seqs).missing == ((2, 3),)
    assert seqs.due_repairs(0.0) == [Repair(T, A, E, 2, 3)]
    assert feed(seqs, 3) == []
    assert feed(seqs, 2) == [2, 3, 4, 5]
    assert verdict(seqs).status == "repaired(2)"


def test_duplicates_are_dropped_wherever_they_are() -> None:
    seqs = one()
    assert feed(seqs, 5, 5, 7, 7, 6, 6, 3) == [5, 6, 7]
    assert (verdict(seqs).duplicates, verdict(seqs).start) == (4, 5)
    assert verdict(seqs).status == "repaired(1)"


def test_a_loss_releases_the_held_events_and_is_final() -> None:
    seqs = one()
    feed(seqs, 1, 4)
    assert seqs.on_lost(T, A, E, 2, 3, 0.0) == [4]
    assert verdict(seqs).status == "lost([2,3])"
    assert feed(seqs, 3, 5) == [5]
    assert (verdict(seqs).late, verdict(seqs).lost) == (1, ((2, 3),))
    assert seqs.on_lost(T, A, E, 1, 5, 0.0) == []
    assert verdict(seqs).lost == ((2, 3),)


def test_a_loss_beyond_a_gap_releases_nothing() -> None:
    seqs = one()
    feed(seqs, 1, 3)
    assert seqs.on_lost(T, A, E, 4, 5, 0.0) == []
    assert feed(seqs, 6, 5) == []
    assert feed(seqs, 2) == [2, 3, 6]
    assert verdict(seqs).status == "lost([4,5])"


def test_a_head_reveals_a_missing_last_event() -> None:
    seqs = one()
    feed(seqs, 1, 2)
    seqs.on_head(T, A, E, 3, 10.0)
    assert verdict(seqs).status == "pending"
    assert seqs.due_repairs(10.0) == [], "it may be on its way"
    assert seqs.next_due() == 11.0
    assert seqs.due_repairs(11.0) == [Repair(T, A, E, 3, 3)]
    assert feed(seqs, 3) == [3]
    assert verdict(seqs).status == "repaired(1)"


def test_a_sequence_starts_after_its_baseline() -> None:
    seqs = one()
    seqs.on_head(T, A, E, 7, 0.0, baseline=True)
    assert verdict(seqs).status == "complete"
    assert seqs.positions() == {T: {A: (E, 7)}}
    assert feed(seqs, 7, 8) == [8]
    assert feed(seqs, 10) == []
    assert verdict(seqs).missing == ((9, 9),)


def test_a_missing_event_right_after_the_baseline_is_a_gap() -> None:
    seqs = one()
    seqs.on_head(T, A, E, 7, 0.0, baseline=True)
    assert feed(seqs, 9) == []
    assert verdict(seqs).status == "pending"


def test_a_head_of_an_unknown_publisher_opens_a_gap_from_one() -> None:
    seqs = one()
    seqs.on_head(T, A, E, 7, 0.0)
    assert verdict(seqs).missing == ((1, 7),)


@pytest.mark.parametrize(("since", "first"), [("start", 1), (1, 1), (0, 1), (5, 5)])
def test_since_sets_the_start(since: Since, first: int) -> None:
    seqs = one(since)
    assert feed(seqs, first + 1) == []
    assert verdict(seqs).missing == ((first, first),)
    seqs = one(since)
    seqs.on_head(T, A, E, first + 1, 0.0)
    assert verdict(seqs).status == "pending"
    assert feed(seqs, first, first + 1) == [first, first + 1]
    assert verdict(seqs).status == "complete", "announced history does not count as repaired"
    assert feed(seqs, *range(1, first)) == []


def test_after_a_reconnect_an_unknown_publisher_starts_at_one() -> None:
    seqs = one()
    assert feed(seqs, 40) == [40], "before: it may have sent 39 to others before us"
    seqs.on_resubscribe(0.0)
    assert seqs.on_event(T, A, "1" * 16, 3, 3, 0.0) == []
    assert verdict(seqs, "1" * 16).missing == ((1, 2),)
    assert seqs.on_lost(T, A, "2" * 16, 3, 4, 0.0) == []
    assert verdict(seqs, "2" * 16).missing == ((1, 2),)
    seqs.on_head(T, A, "3" * 16, 5, 0.0, baseline=True)
    assert verdict(seqs, "3" * 16).missing == ((1, 5),)


def test_sequences_resume_from_the_initial_positions() -> None:
    seqs = one({T: {A: (E, 7)}})
    assert feed(seqs, 7, 8) == [8]
    assert seqs.on_event(T, "b", E, 2, 2, 0.0) == [], "unknown there, so it began later: 1 is missing"
    assert seqs.positions() == {T: {A: (E, 8), "b": (E, 0)}}


def test_positions_use_the_oldest_epoch_with_a_gap() -> None:
    seqs = one()
    feed(seqs, 1, 3)
    seqs.on_event(T, A, "f" * 16, 1, 1, 0.0)
    assert seqs.positions() == {T: {A: (E, 1)}}
    feed(seqs, 2)
    assert seqs.positions() == {T: {A: ("f" * 16, 1)}}


def test_positions_keep_within_their_size() -> None:
    seqs = one()
    for number in range(100):
        seqs.on_event("t" * 100 + str(number % 10), f"{number:064}", E, 1, 1, 0.0)
    for most in (0, 200, 1_000, 20_000):
        assert len(orjson.dumps(seqs.positions(most))) <= most + 2
    assert sum(map(len, seqs.positions().values())) == 100


def test_gaps_are_requested_at_growing_intervals_and_then_lost() -> None:
    seqs = one()
    feed(seqs, 1, 3)
    times: list[float] = []
    due: float | None = None
    released: list[int] = []
    while verdict(seqs).missing:
        due = seqs.next_due()
        assert due is not None
        assert seqs.expire(due - 0.001) == []
        released = seqs.expire(due)
        if seqs.due_repairs(due):
            times.append(due)
    assert times == [0.0, 1.0, 3.0, 7.0, 15.0, 29.0]
    assert due == 31.0
    assert released == [3]
    assert verdict(seqs).status == "lost([2,2])"


def test_a_gap_that_is_being_filled_does_not_expire() -> None:
    seqs = one()
    feed(seqs, 1)
    seqs.on_head(T, A, E, 1_000, 0.0)
    now = 0.0
    for number in range(2, 1_001):
        now += 0.9
        assert seqs.expire(now) == []
        assert seqs.due_repairs(now) == []
        assert feed(seqs, number, now=now) == [number]
    assert verdict(seqs).status == "repaired(999)"


def test_the_rest_of_a_partial_answer_is_requested_after_a_short_silence() -> None:
    seqs = one()
    feed(seqs, 1, 2_000)
    assert seqs.due_repairs(0.0) == [Repair(T, A, E, 2, 1_999)]
    feed(seqs, *range(2, 500), now=0.05)
    assert seqs.due_repairs(0.1) == []
    assert seqs.due_repairs(0.2) == [Repair(T, A, E, 500, 1_999)]


def test_a_reconnect_resets_the_count_of_repair_requests() -> None:
    seqs = one()
    feed(seqs, 1, 3)
    for now in (0.0, 1.0, 3.0, 7.0, 15.0):
        assert seqs.due_repairs(now)
    seqs.on_resubscribe(100.0)
    assert seqs.expire(100.0) == []
    assert seqs.due_repairs(100.0) == []
    assert seqs.due_repairs(101.0)


def test_a_resubscribe_on_the_same_connection_keeps_the_count_of_repair_requests() -> None:
    """Otherwise a subscriber that resubscribes every few seconds would never learn that an event is lost."""
    seqs = one()
    feed(seqs, 1, 3)
    now, asked = 0.0, 0
    while verdict(seqs).missing:
        assert now < 60.0
        seqs.expire(now)
        asked += len(seqs.due_repairs(now))
        seqs.on_resubscribe(now, reconnected=False)
        now += 2.5
    assert asked == 6
    assert verdict(seqs).status == "lost([2,2])"


def test_a_local_drop_is_lost() -> None:
    seqs = one()
    feed(seqs, 1, 2, 3)
    for _ in range(2):
        seqs.on_dropped(T, A, E, 2)
    assert (verdict(seqs).status, verdict(seqs).received) == ("lost([2,2])", 2)
    seqs.on_dropped(T, A, E, 9)
    seqs.on_dropped(T, "nobody", E, 1)
    assert verdict(seqs).status == "lost([2,2])"


def test_each_status_change_is_returned_once() -> None:
    seqs = one()
    feed(seqs, 1, 2)
    assert [one.status for one in seqs.take_changed()] == ["complete"]
    feed(seqs, 3, 5)
    assert [one.status for one in seqs.take_changed()] == ["pending"]
    feed(seqs, 6, 4)
    assert [one.status for one in seqs.take_changed()] == ["repaired(1)"]
    feed(seqs, 7, 7)
    assert seqs.take_changed() == []
    seqs.on_dropped(T, A, E, 7)
    assert [one.status for one in seqs.take_changed()] == ["lost([7,7])"]


@pytest.mark.slow
def test_a_run_is_the_same_as_its_events() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        single, runs = one(), one()
        for _ in range(30):
            first, count = rng.randint(1, 40), rng.randint(0, 12)
            numbers = list(range(first, first + count))
            assert runs.on_run(T, A, E, first, numbers, 0.0) == feed(single, *numbers)
            if rng.random() < 0.2 and len(single):
                a = rng.randint(1, 40)
                assert single.on_lost(T, A, E, a, a + 2, 0.0) == runs.on_lost(T, A, E, a, a + 2, 0.0)
            assert single.verdicts() == runs.verdicts()
            assert single.summary() == runs.summary()


def test_held_events_are_bounded_and_the_rest_stays_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker_module, "MAX_HELD_EVENTS", 3)
    seqs = one()
    assert feed(seqs, 1, 3, 4, 5, 6, 8) == [1]
    assert verdict(seqs).missing == ((2, 2), (6, 8))
    assert feed(seqs, 2) == [2, 3, 4, 5]
    assert feed(seqs, 7, 8, 6) == [6, 7, 8]
    assert (verdict(seqs).received, verdict(seqs).status) == (8, "repaired(4)")


def test_held_events_are_bounded_over_all_sequences() -> None:
    seqs: Sequences[int] = Sequences(limits=SequenceLimits(held_total=2))
    for publisher in ("a", "b", "c"):
        seqs.on_event(T, publisher, E, 1, 1, 0.0)
        seqs.on_event(T, publisher, E, 3, 3, 0.0)
    assert [one.missing for one in seqs.verdicts()] == [((2, 2),), ((2, 2),), ((2, 3),)]
    assert seqs.on_event(T, "a", E, 2, 2, 0.0) == [2, 3]
    assert seqs.on_event(T, "c", E, 3, 3, 0.0) == [], "room again"
    assert seqs.on_event(T, "c", E, 2, 2, 0.0) == [2, 3]


def test_gaps_are_bounded_and_none_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker_module, "MAX_RANGES", 3)
    seqs = one("start")
    assert feed(seqs, *range(2, 41, 2)) == []
    assert verdict(seqs).known == 40
    seqs.on_head(T, A, E, 44, 0.0)
    out: list[int] = []
    for round_ in range(100):
        for hole in seqs.due_repairs(round_ * 100.0):
            out += feed(seqs, *range(hole.first, hole.last + 1), now=round_ * 100.0)
    assert out == list(range(1, 45))
    assert verdict(seqs).missing == ()


def test_events_known_beyond_the_last_gap_count_as_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker_module, "MAX_RANGES", 1)
    seqs = one("start")
    assert feed(seqs, 2, 5, 3) == []
    assert verdict(seqs).missing == ((1, 1), (4, 5))
    assert feed(seqs, 1) == [1, 2, 3]
    assert feed(seqs, 4, 5) == [4, 5]
    assert verdict(seqs).status == "repaired(4)"


def test_lost_ranges_are_bounded_and_merge_towards_worse(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker_module, "MAX_RANGES", 3)
    seqs = one()
    feed(seqs, *range(1, 101))
    gone = [5, 20, 22, 50, 80, 7]
    for number in gone:
        seqs.on_dropped(T, A, E, number)
    found = verdict(seqs)
    assert len(found.lost) == 3
    assert all(covers(list(found.lost), number) for number in gone)
    assert sum(b - a + 1 for a, b in found.lost) - found.merged == len(gone)
    assert seqs.summary().lost == len(gone)
    assert found.received == 94


def test_a_huge_gap_costs_nothing() -> None:
    seqs = one()
    feed(seqs, 1, MAX_SEQ)
    assert seqs.due_repairs(0.0) == [Repair(T, A, E, 2, MAX_SEQ - 1)]
    assert seqs.on_lost(T, A, E, 2, MAX_SEQ - 1, 0.0) == [MAX_SEQ]
    assert verdict(seqs).status == f"lost([2,{MAX_SEQ - 1}])"


@pytest.mark.parametrize("bad", [0, -1, MAX_SEQ + 1, 1.5, "1", None])
def test_invalid_sequence_numbers_end_the_connection(bad: Any) -> None:
    seqs = one()
    feed(seqs, 1)
    with pytest.raises(FrameError) as caught:
        seqs.on_event(T, A, E, bad, 0, 0.0)
    assert caught.value.close_code == 24
    with pytest.raises(FrameError):
        seqs.on_event(T, "new", E, bad, 0, 0.0)
    with pytest.raises(FrameError):
        seqs.on_lost(T, A, E, bad, 5, 0.0)
    assert len(seqs) == 1


def test_json() -> None:
    seqs = one()
    feed(seqs, 1, 4)
    assert Repair(T, A, E, 2, 3).to_json() == {"topic": T, "author": A, "epoch": E, "from": 2, "to": 3}
    shown = orjson.loads(orjson.dumps(verdict(seqs).to_json()))
    assert shown["verdict"] == "pending"
    assert shown["missing"] == [[2, 3]]


def test_a_long_status_is_truncated() -> None:
    seqs = one()
    feed(seqs, *range(1, 41, 2))
    for number in range(2, 40, 2):
        seqs.on_lost(T, A, E, number, number, 0.0)
    assert verdict(seqs).status.endswith("[16,16],...11 more)")


@pytest.mark.slow
def test_ranges_against_a_set() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        ranges: list[tuple[int, int]] = []
        model: set[int] = set()
        for _ in range(40):
            a = rng.randint(1, 60)
            b = a + rng.randint(0, 6)
            add_range(ranges, a, b)
            model.update(range(a, b + 1))
            assert [n for n in range(1, 70) if covers(ranges, n)] == sorted(model)
            assert all(x[1] + 1 < y[0] for x, y in pairwise(ranges))


def test_events_that_an_earlier_run_may_have_read_are_not_reported_as_lost() -> None:
    """The hub has lost its memory, and cannot say where the program was."""
    sequences = Sequences[int]({WATERMARKS_KEY: {"h": ("l", 1)}})
    sequences.expect_starts()
    sequences.on_start(T, A, E, 1, 5, 0.0, missed=True)
    assert sequences.on_lost(T, A, E, 1, 3, 0.0) == []
    assert [*sequences.on_event(T, A, E, 4, 4, 0.0), *sequences.on_event(T, A, E, 5, 5, 0.0)] == [4, 5]
    (verdict,) = sequences.verdicts()
    assert (verdict.status, verdict.start, verdict.lost) == ("unknown", 4, ())


@pytest.mark.parametrize("news", ["start", "start on another topic", "head", "lost tail", "later event"])
def test_news_of_later_events_causes_no_repair_that_would_overtake_a_replay(news):
    seqs = one("start")
    seqs.on_start(T, A, E, 1, 2, 0.0, in_transit=True)
    if news.startswith("start"):
        seqs.on_start(T if news == "start" else "u", A, E, 1, 5, 0.0)
    elif news == "head":
        seqs.on_head(T, A, E, 5, 0.0)
    elif news == "lost tail":
        seqs.on_lost(T, A, E, 3, 5, 0.0)
    else:
        feed(seqs, 5)
    assert not seqs.due_repairs(10.0)
    seqs.on_hub_caught_up(10.0)
    assert len(seqs.due_repairs(12.0)) == len(seqs.verdicts())


def test_events_that_are_announced_after_a_replay_has_arrived_are_requested():
    seqs = one("start")
    seqs.on_start(T, A, E, 1, 2, 0.0, in_transit=True)
    feed(seqs, 1, 2)
    seqs.on_start(T, A, E, 1, 5, 0.0)
    assert seqs.due_repairs(2.0) == [Repair(T, A, E, 3, 5)]
