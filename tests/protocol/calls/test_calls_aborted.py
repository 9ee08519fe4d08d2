"""The hub's call table by example: aborts, disconnects, undeliverable messages, and their effect on child calls."""

from __future__ import annotations

from typing import Any

import pytest

from broker.protocol.calls.table import MAX_REMEMBERED_ABORTS, CallEnded, SendToPeer
from tests.protocol.calls.rig import (
    ANN,
    BOB,
    CARL,
    DORA,
    TableRig,
    aborted,
    code_of,
    ended,
    error,
    remembered_aborts,
    responded,
)

# Disconnects and aborts


def test_a_caller_aborts(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "get")
    assert talk.send(ANN, "aborted", "1", reason="bored") == [
        ended("get", "ABORTED", ANN, BOB),
        aborted(BOB, leg, "bored"),
    ]
    assert talk.send(BOB, "responded", leg) == []
    assert talk.send(ANN, "aborted", "1") == []


@pytest.mark.parametrize("reason", [None, 5, {}, "x" * 1_025])
def test_a_malformed_reason_is_not_passed_on(talk: TableRig, reason: Any) -> None:
    leg = talk.leg(ANN, "1", "get")
    assert talk.send(ANN, "aborted", "1", reason=reason)[1] == aborted(BOB, leg, "aborted")


def test_a_provider_aborts(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "get")
    assert talk.send(BOB, "aborted", leg, reason="shutting down") == [
        error(ANN, "1", "ABORTED", "shutting down"),
        ended("get", "ABORTED", ANN, BOB),
    ]


def test_a_caller_disconnects(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "watch")
    assert talk.table.on_disconnected(ANN, talk.now) == [
        ended("watch", "ABORTED", ANN, BOB),
        aborted(BOB, leg, "the caller disconnected"),
    ]
    assert talk.table.on_disconnected(ANN, talk.now) == []
    assert talk.empty()


@pytest.mark.parametrize("operation", ["get", "watch"])
def test_calls_fail_immediately_when_their_provider_disconnects(talk: TableRig, operation: str) -> None:
    leg = talk.leg(ANN, "1", operation)
    if operation == "watch":
        assert talk.send(BOB, "responded", leg, output=1) == [responded(ANN, "1", 1)]
    assert talk.table.on_disconnected(BOB, talk.now) == [
        error(ANN, "1", "EXECUTION_ERROR", "bob disconnected before it answered", details={"retryable": True}),
        ended(operation, "EXECUTION_ERROR", ANN, BOB),
    ]
    assert talk.empty()
    assert talk.request(ANN, "2", operation)[0].detail["code"] == "OPERATION_NOT_FOUND"  # type: ignore[union-attr]


def family() -> tuple[TableRig, str, str, str]:
    """Set up a chain of calls: Ann calls Bob, whose handler calls Carl, whose handler calls Dora."""
    talk = TableRig()
    talk.join(ANN)
    talk.join(BOB, "get")
    talk.join(CARL, "put")
    talk.join(DORA, "watch")
    bob = talk.leg(ANN, "a", "get")
    carl = talk.leg(BOB, "b", "put", parentRequestId=bob)
    dora = talk.leg(CARL, "c", "watch", parentRequestId=carl)
    return talk, bob, carl, dora


def test_an_abort_reaches_the_grandchildren() -> None:
    talk, bob, carl, dora = family()
    assert talk.send(ANN, "aborted", "a", reason="bored") == [
        ended("get", "ABORTED", ANN, BOB),
        aborted(BOB, bob, "bored"),
        error(BOB, "b", "ABORTED", "the parent call was aborted"),
        ended("put", "ABORTED", BOB, CARL),
        aborted(CARL, carl, "bored"),
        error(CARL, "c", "ABORTED", "the parent call was aborted"),
        ended("watch", "ABORTED", CARL, DORA),
        aborted(DORA, dora, "bored"),
    ]
    assert talk.empty()


def test_a_child_that_has_ended_is_not_aborted_again() -> None:
    talk, bob, carl, dora = family()
    talk.send(DORA, "completed", dora)
    talk.send(CARL, "responded", carl)
    assert talk.send(ANN, "aborted", "a", reason="bored") == [
        ended("get", "ABORTED", ANN, BOB),
        aborted(BOB, bob, "bored"),
    ]
    assert talk.empty()


def test_a_child_that_comes_after_the_abort_is_not_begun() -> None:
    talk, bob, *_ = family()
    talk.send(ANN, "aborted", "a")
    assert talk.request(BOB, "late", "put", parentRequestId=bob)[0] == error(
        BOB, "late", "ABORTED", "the parent call was aborted"
    )
    assert talk.empty()


def test_a_timeout_and_a_departure_cascade_too() -> None:
    talk, *_ = family()
    ends = [(e.caller, e.code) for e in talk.table.tick(1_030.0) if isinstance(e, CallEnded)]
    assert ends[0] == (ANN, "TIMEOUT")
    assert talk.empty()
    talk, *_ = family()
    ends = [(e.caller, e.code) for e in talk.table.on_disconnected(ANN, talk.now) if isinstance(e, CallEnded)]
    assert ends == [(ANN, "ABORTED"), (BOB, "ABORTED"), (CARL, "ABORTED")]
    assert talk.empty()


def test_a_spoke_in_the_middle_of_a_chain_disconnects() -> None:
    talk, _bob, carl, dora = family()
    assert talk.table.on_disconnected(BOB, talk.now) == [
        ended("put", "ABORTED", BOB, CARL),
        aborted(CARL, carl, "the caller disconnected"),
        error(CARL, "c", "ABORTED", "the parent call was aborted"),
        ended("watch", "ABORTED", CARL, DORA),
        aborted(DORA, dora, "the caller disconnected"),
        error(ANN, "a", "EXECUTION_ERROR", "bob disconnected before it answered", details={"retryable": True}),
        ended("get", "EXECUTION_ERROR", ANN, BOB),
    ]
    assert talk.empty()


def test_children_of_a_call_that_was_answered_go_on() -> None:
    talk, bob, carl, _ = family()
    talk.send(BOB, "responded", bob, output=1)
    assert len(talk.table) == 2
    assert talk.request(BOB, "late", "put", parentRequestId=bob)[0].type == "call.requested"  # type: ignore[union-attr]
    assert talk.send(CARL, "responded", carl, output=2)[0] == responded(BOB, "b", 2)


def test_another_peers_leg_is_ignored_as_a_parent() -> None:
    talk, _bob, carl, _ = family()
    talk.leg(ANN, "x", "get", parentRequestId=carl)
    talk.send(ANN, "aborted", "a")
    assert len(talk.table) == 1


def test_a_spoke_that_disconnects_during_a_call_to_itself_is_sent_nothing(talk: TableRig) -> None:
    leg = talk.leg(BOB, "1", "get")
    talk.leg(BOB, "2", "put", parentRequestId=leg)
    talk.leg(BOB, "3", "watch", parentRequestId=leg)
    effects = talk.table.on_disconnected(BOB, talk.now)
    assert [type(effect) for effect in effects] == [CallEnded] * 3
    assert talk.empty()


def test_memory_of_aborted_calls_is_bounded(talk: TableRig) -> None:
    legs = []
    for _ in range(MAX_REMEMBERED_ABORTS + 10):
        legs.append(talk.leg(ANN, "1", "get"))
        talk.send(ANN, "aborted", "1")
    assert remembered_aborts(talk.table) == MAX_REMEMBERED_ABORTS
    assert code_of(talk.request(BOB, "late", "get", parentRequestId=legs[-1]))[0] == "ABORTED"
    assert code_of(talk.request(BOB, "later", "get", parentRequestId=legs[0]))[0] is None


def test_a_chain_of_calls_may_be_long(talk: TableRig) -> None:
    talk = TableRig(in_flight_per_peer=5_000)
    talk.join(BOB, "get")
    leg = talk.leg(BOB, "0", "get")
    for n in range(1, 4_000):
        leg = talk.leg(BOB, str(n), "get", parentRequestId=leg)
    effects = talk.send(BOB, "aborted", "0")
    assert sum(isinstance(effect, CallEnded) for effect in effects) == 4_000
    assert talk.empty()


# Undeliverable messages


def test_a_request_that_cannot_be_sent_fails_at_once(talk: TableRig) -> None:
    (send,) = talk.request(ANN, "1", "get")
    assert isinstance(send, SendToPeer)
    assert talk.table.on_undeliverable(send, "bob's queue is full", talk.now) == [
        error(ANN, "1", "EXECUTION_ERROR", "bob's queue is full", details={"retryable": True}),
        ended("get", "EXECUTION_ERROR", ANN, BOB),
    ]
    assert talk.table.on_undeliverable(send, "again", talk.now) == []


def test_an_answer_that_cannot_be_sent_becomes_an_error(talk: TableRig) -> None:
    answer, end = talk.send(BOB, "responded", talk.leg(ANN, "1", "get"), output="huge")
    assert isinstance(answer, SendToPeer)
    (instead,) = talk.table.on_undeliverable(answer, "too large", talk.now, retryable=False)
    assert instead == error(ANN, "1", "EXECUTION_ERROR", "too large", details={"retryable": False})
    assert isinstance(instead, SendToPeer)
    assert talk.table.on_undeliverable(instead, "full", talk.now) == []
    assert isinstance(end, CallEnded)
