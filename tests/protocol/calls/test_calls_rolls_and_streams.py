"""The hub's call table by example: streams and their credit, scatter-gather calls, and their undeliverable
responses."""

from __future__ import annotations

from typing import Any

import pytest

from broker.protocol.calls.table import SendToPeer
from broker.protocol.registration import Operation, Registration
from tests.protocol.calls.rig import (
    ANN,
    BOB,
    CARL,
    DORA,
    TableRig,
    aborted,
    completed,
    ended,
    error,
    responded,
    responder_json,
)

# Streams


def test_a_stream(talk: TableRig) -> None:
    (send,) = talk.request(ANN, "1", "watch", credit=2, stream=True)
    assert isinstance(send, SendToPeer)
    assert (send.detail["credit"], "timeoutMs" in send.detail) == (2, False)
    leg = send.detail["requestId"]
    assert talk.send(BOB, "responded", leg, output="x") == [responded(ANN, "1", "x")]
    assert talk.send(BOB, "responded", leg, output="y") == [responded(ANN, "1", "y")]
    assert talk.send(ANN, "credit", "1", n=2) == [SendToPeer(BOB, "call.credit", {"requestId": leg, "n": 2})]
    assert talk.send(BOB, "completed", leg) == [completed(ANN, "1"), ended("watch", "OK", ANN, BOB)]
    assert talk.send(ANN, "credit", "1", n=2) == []
    assert talk.empty()


def test_a_spoke_that_ignores_credit_is_stopped(talk: TableRig) -> None:
    talk = TableRig(slack=3)
    talk.join(ANN)
    talk.join(BOB, "watch")
    leg = talk.leg(ANN, "1", "watch", credit=2)
    for n in range(5):
        assert talk.send(BOB, "responded", leg, output=n) == [responded(ANN, "1", n)]
    message = "the spoke sent 3 responses more than it had credit for"
    assert talk.send(BOB, "responded", leg, output=5) == [
        responded(ANN, "1", 5),
        error(ANN, "1", "EXECUTION_ERROR", message),
        ended("watch", "EXECUTION_ERROR", ANN, BOB),
        aborted(BOB, leg, message),
    ]
    assert talk.empty()


def test_the_hub_gives_credit_for_a_caller_that_does_not(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "watch")
    credit = 256
    for n in range(2_000):
        assert credit > 0
        credit -= 1
        first, *rest = talk.send(BOB, "responded", leg, output=n)
        assert first == responded(ANN, "1", n)
        for send in rest:
            assert isinstance(send, SendToPeer)
            assert (send.peer, send.type, send.detail["requestId"]) == (BOB, "call.credit", leg)
            credit += send.detail["n"]
        assert 128 <= credit <= 256


def test_a_caller_that_starts_giving_credit_takes_over_from_the_hub(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "watch")
    assert talk.send(ANN, "credit", "1", n=1) == [SendToPeer(BOB, "call.credit", {"requestId": leg, "n": 1})]
    for n in range(257):
        assert talk.send(BOB, "responded", leg, output=n) == [responded(ANN, "1", n)]


@pytest.mark.parametrize("n", [None, 0, -1, 1.5, True, "1", [], {}])
def test_malformed_credit_ends_the_call(talk: TableRig, n: Any) -> None:
    leg = talk.leg(ANN, "1", "watch", credit=1)
    message = "call.credit: n must be a positive integer"
    assert talk.send(ANN, "credit", "1", n=n) == [
        error(ANN, "1", "VALIDATION_ERROR", message),
        ended("watch", "VALIDATION_ERROR", ANN, BOB),
        aborted(BOB, leg, message),
    ]


def test_huge_credit_is_the_largest_window(talk: TableRig) -> None:
    (send,) = talk.request(ANN, "1", "watch", credit=10**30)
    assert isinstance(send, SendToPeer)
    assert send.detail["credit"] == 65_536
    leg = send.detail["requestId"]
    assert talk.send(ANN, "credit", "1", n=10**30) == []
    talk.send(BOB, "responded", leg)
    assert talk.send(ANN, "credit", "1", n=10**30) == [SendToPeer(BOB, "call.credit", {"requestId": leg, "n": 1})]


def test_credit_for_a_single_call_is_ignored(talk: TableRig) -> None:
    talk.leg(ANN, "1", "get")
    assert talk.send(ANN, "credit", "1", n=5) == []
    assert len(talk.table) == 1


def test_one_answer_of_a_subscription(talk: TableRig) -> None:
    (send,) = talk.request(ANN, "1", "watch", stream=False, credit=50)
    assert isinstance(send, SendToPeer)
    assert send.detail["credit"] == 1
    leg = send.detail["requestId"]
    assert talk.send(BOB, "responded", leg, output=1) == [
        responded(ANN, "1", 1),
        ended("watch", "OK", ANN, BOB),
        aborted(BOB, leg, "the caller took one answer"),
    ]


def test_a_query_as_a_stream(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "get", stream=True, credit=5)
    assert talk.send(BOB, "responded", leg, output=1) == [
        responded(ANN, "1", 1),
        completed(ANN, "1"),
        ended("get", "OK", ANN, BOB),
    ]


# Roll-calls


def roll(**more: Any) -> tuple[TableRig, dict[int, str]]:
    talk = TableRig()
    talk.join(ANN)
    for peer in (BOB, CARL, DORA):
        talk.join(peer, "get")
    legs = {}
    for send in talk.request(ANN, "r", "get", all=True, **more):
        assert isinstance(send, SendToPeer)
        legs[send.peer] = send.detail["requestId"]
    assert list(legs) == [BOB, CARL, DORA]
    return talk, legs


def test_a_roll_call() -> None:
    talk, legs = roll()
    assert len(talk.table) == 1
    assert talk.send(CARL, "responded", legs[CARL], output=3) == [
        responded(ANN, "r", 3, **{"from": responder_json(CARL)})
    ]
    assert talk.send(CARL, "responded", legs[CARL], output=4) == []
    failed = {"requestId": "r", "error": {"code": "X", "message": "y"}, "from": responder_json(BOB)}
    assert talk.send(BOB, "error", legs[BOB], code="X", message="y") == [SendToPeer(ANN, "call.responded", failed)]
    assert talk.send(DORA, "responded", legs[DORA], output=5) == [
        responded(ANN, "r", 5, **{"from": responder_json(DORA)}),
        completed(ANN, "r", missing=[]),
        ended("get", "OK", ANN, None),
    ]
    assert talk.empty()


def test_a_roll_call_lists_missing_providers_at_its_deadline() -> None:
    talk, legs = roll(timeoutMs=1_000)
    talk.send(CARL, "responded", legs[CARL], output=3)
    assert talk.table.tick(1_001.0) == [
        completed(ANN, "r", missing=[responder_json(BOB), responder_json(DORA)]),
        ended("get", "TIMEOUT", ANN, None, 1.0),
        aborted(BOB, legs[BOB], "no answer by the deadline"),
        aborted(DORA, legs[DORA], "no answer by the deadline"),
    ]
    assert talk.empty()


def test_a_provider_that_disconnects_is_missing_from_a_roll_call() -> None:
    talk, legs = roll()
    assert talk.table.on_disconnected(BOB, talk.now) == []
    talk.join(BOB, "get")
    assert talk.send(BOB, "responded", legs[BOB], output="of another connection") == []
    talk.send(CARL, "responded", legs[CARL], output=3)
    assert talk.table.on_disconnected(DORA, talk.now) == [
        completed(ANN, "r", missing=[responder_json(BOB), responder_json(DORA)]),
        ended("get", "OK", ANN, None),
    ]
    assert talk.empty()


def test_an_aborted_roll_call() -> None:
    talk, legs = roll()
    talk.send(CARL, "responded", legs[CARL], output=3)
    assert talk.send(ANN, "aborted", "r", reason="enough") == [
        ended("get", "ABORTED", ANN, None),
        aborted(BOB, legs[BOB], "enough"),
        aborted(DORA, legs[DORA], "enough"),
    ]
    assert talk.empty()


def test_a_roll_call_includes_the_caller_and_leaves_out_subscriptions() -> None:
    talk = TableRig()
    talk.join(ANN, "get")
    talk.table.register(BOB, "id-bob", "bob", Registration(operations=(Operation("get", "subscription"),)))
    (send,) = talk.request(ANN, "r", "get", all=True)
    assert isinstance(send, SendToPeer)
    assert send.peer == ANN
    assert talk.request(ANN, "q", "none", all=True)[0].detail["code"] == "OPERATION_NOT_FOUND"  # type: ignore[union-attr]


# Undeliverable responses


def test_an_item_that_cannot_be_sent_ends_the_stream(talk: TableRig) -> None:
    leg = talk.leg(ANN, "1", "watch")
    (item,) = talk.send(BOB, "responded", leg, output="huge")
    assert isinstance(item, SendToPeer)
    assert talk.table.on_undeliverable(item, "ann's queue is full", talk.now) == [
        error(ANN, "1", "EXECUTION_ERROR", "ann's queue is full", details={"retryable": True}),
        ended("watch", "EXECUTION_ERROR", ANN, BOB),
        aborted(BOB, leg, "ann's queue is full"),
    ]


@pytest.mark.parametrize(
    ("verb", "said"), [("responded", {"output": "huge"}), ("error", {"code": "X", "message": "y", "details": "huge"})]
)
def test_one_answer_of_a_roll_call_that_cannot_be_sent_is_an_error_of_that_spoke(
    verb: str, said: dict[str, Any]
) -> None:
    talk, legs = roll()
    (answer,) = talk.send(CARL, verb, legs[CARL], **said)
    assert isinstance(answer, SendToPeer)
    (instead,) = talk.table.on_undeliverable(answer, "too large", talk.now, retryable=False)
    failed = {"code": "EXECUTION_ERROR", "message": "too large", "details": {"retryable": False}}
    assert instead == SendToPeer(
        ANN, "call.responded", {"requestId": "r", "error": failed, "from": responder_json(CARL)}
    )
    assert isinstance(instead, SendToPeer)
    effects = talk.table.on_undeliverable(instead, "too large", talk.now, retryable=False)
    assert (len(effects), talk.empty()) == (4, True), "nor can that be sent: all of it ends"
