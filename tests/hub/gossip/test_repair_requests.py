"""Whom the hub asks for the events that it lacks."""

from __future__ import annotations

from typing import Any

import pytest

from broker.hub.gossip.repairs import (
    MAX_REFILL_ATTEMPTS,
    MAX_REFILL_EVENTS,
    MAX_REFILL_PEERS,
    REFILL_RETRY_DELAY,
    RepairRequests,
)
from tests.hub.gossip.rig import (
    EPOCH,
)

KEY, OTHER = ("author", EPOCH), ("other", EPOCH)


def asked() -> tuple[RepairRequests, list[tuple[int, int, int]]]:
    questions: list[tuple[int, int, int]] = []

    def ask(peer: int, detail: dict[str, Any]) -> None:
        assert (detail["topic"], detail["epoch"]) == ("a", EPOCH)
        questions.append((peer, detail["from"], detail["to"]))

    return RepairRequests("a", ask), questions


def test_a_gap_is_requested_from_the_publisher_else_from_members_in_turn() -> None:
    holes, questions = asked()
    holes.request(KEY, 1, 2, 7, [])
    for _ in range(3):
        holes.request(KEY, 1, 2, None, [8, 9])
    holes.request(OTHER, 1, 2, None, [])  # there is nobody to ask
    assert questions == [(7, 1, 2), (8, 1, 2), (9, 1, 2), (8, 1, 2)]
    assert holes.was_requested(KEY)
    assert not holes.was_requested(OTHER)


def test_a_range_is_lost_once_three_members_or_all_lack_it() -> None:
    holes, _ = asked()
    assert holes.on_denial(KEY, 1, 1, 10, 3) is None
    assert holes.on_denial(KEY, 1, 1, 10, 3) is None, "one member is one"
    assert holes.on_denial(KEY, 2, 3, 12, 3) is None
    assert holes.on_denial(KEY, 3, 1, 20, 3) == (3, 10), "what all of them lack"
    assert holes.on_denial(KEY, 1, 1, 10, 1) == (1, 10)
    assert holes.on_denial(KEY, 1, 1, 5, 2) is None
    assert holes.on_denial(KEY, 2, 6, 9, 2) is None, "they do not speak of the same"


def test_reported_events_are_requested_in_pieces_and_eventually_abandoned() -> None:
    holes, questions = asked()
    holes.on_report(KEY, 1, 5, 5, 0.0)
    assert not holes.refilling(), "the hub has it"
    holes.on_report(KEY, 1, 6_000, 0, 0.0)
    holes.on_report(KEY, 2, 5_000, 0, 0.0)
    holes.refill(KEY, 0, 0.0)
    holes.refill(KEY, 0, 0.1)
    assert questions == [(1, 1, MAX_REFILL_EVENTS)], "of the one who has most, once"
    holes.refill(KEY, 100, 0.2)
    assert len(questions) == 1, "its answer is coming"
    holes.refill(KEY, MAX_REFILL_EVENTS, 0.3)
    holes.refill(KEY, MAX_REFILL_EVENTS, 0.3 + REFILL_RETRY_DELAY)
    assert questions[1:] == [(1, MAX_REFILL_EVENTS + 1, 6_000)]
    for moment in range(1, 9):
        holes.refill(KEY, MAX_REFILL_EVENTS, 1.0 + moment)
    rest = MAX_REFILL_EVENTS + 1
    assert questions[1:] == [(1, rest, 6_000)] * MAX_REFILL_ATTEMPTS + [(2, rest, 5_000)] * MAX_REFILL_ATTEMPTS, (
        "then of the next"
    )
    assert not holes.refilling(), "their reports were false"
    assert holes.next_due() is None


def test_when_the_member_that_is_asked_leaves_another_is_asked() -> None:
    holes, questions = asked()
    for peer, seq in ((1, 100), (2, 100), (3, 90)):
        holes.on_report(KEY, peer, seq, 0, 0.0)
    holes.on_disconnect(1)
    holes.refill(KEY, 0, 1.0)
    holes.on_disconnect(2)
    holes.refill(KEY, 0, 2.0)
    assert questions == [(2, 1, 100), (3, 1, 90)]
    holes.refill(KEY, 90, 3.0)
    assert not holes.refilling()


def test_the_members_remembered_for_a_refill_are_bounded() -> None:
    holes, _ = asked()
    for peer in range(2 * MAX_REFILL_PEERS):
        holes.on_report(KEY, peer, 100, 0, 0.0)
    for peer in range(MAX_REFILL_PEERS):
        assert holes.refilling()
        holes.on_disconnect(peer)
    assert not holes.refilling()


def test_a_refill_ends_when_its_member_leaves_or_the_publisher_returns() -> None:
    holes, _ = asked()
    holes.on_report(KEY, 1, 5, 0, 0.0)
    holes.on_report(OTHER, 2, 5, 0, 0.0)
    holes.on_disconnect(1)
    assert holes.refilling() == [OTHER]
    holes.postpone_refill(OTHER, 10.0)
    assert holes.next_due() == pytest.approx(11.0)
    holes.cancel_refill(OTHER)
    assert not holes.refilling()
