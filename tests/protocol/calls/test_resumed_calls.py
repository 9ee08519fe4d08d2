"""A resumed call: the hub forwards it, with the id of the original call, only to the original callee."""

from __future__ import annotations

from typing import Any

import pytest

from broker.protocol.calls.answering import CreditAdded, IncomingCalls, StartCall
from broker.protocol.calls.caller import CallFailed, CallResolved, OutgoingCalls
from broker.protocol.calls.caller import Send as CallerSend
from broker.protocol.calls.table import CallEnded, SendToPeer
from tests.protocol.calls.rig import ANN, BOB, CARL, TableRig

AGAIN = {"id": "id-bob", "connection": "c", "requestId": "1", "heard": 3}


def test_a_resumed_call_goes_to_its_callee_although_another_is_less_busy() -> None:
    talk = TableRig()
    talk.join(ANN)
    talk.join(BOB, "get")
    talk.join(CARL, "get")
    legs = []
    for number in range(4):
        (effect,) = talk.request(ANN, f"x{number}", "get", again={**AGAIN, "unknown": 1})
        assert isinstance(effect, SendToPeer)
        assert (effect.peer, effect.detail["again"]) == (BOB, AGAIN)
        legs.append(effect.detail["requestId"])
    answer = talk.send(BOB, "responded", legs[-1], output=7)
    assert SendToPeer(ANN, "call.responded", {"requestId": "x3", "output": 7}) in answer


def test_without_the_callee_a_resumed_call_fails_and_is_not_rerouted() -> None:
    talk = TableRig()
    talk.join(ANN)
    talk.join(CARL, "get")
    error, ended = talk.request(ANN, "x", "get", again=AGAIN)
    assert isinstance(error, SendToPeer)
    assert isinstance(ended, CallEnded)
    assert (error.detail["code"], error.detail["details"]) == ("EXECUTION_ERROR", {"retryable": True})
    assert talk.empty()


@pytest.mark.parametrize(
    "again", [7, "x", [], {}, {**AGAIN, "heard": -1}, {**AGAIN, "heard": "3"}, {**AGAIN, "id": None}]
)
def test_a_malformed_resume_is_refused_by_hub_and_spoke(again: Any) -> None:
    talk = TableRig()
    talk.join(ANN)
    talk.join(BOB, "get")
    error, _ = talk.request(ANN, "x", "get", again=again)
    assert isinstance(error, SendToPeer)
    assert error.detail["code"] == "VALIDATION_ERROR"
    effect = IncomingCalls().on_requested({"requestId": "x", "operationId": "get", "again": again})
    assert not isinstance(effect, StartCall)


def test_a_callee_parses_the_resume_fields() -> None:
    effect = IncomingCalls().on_requested({"requestId": "x", "operationId": "get", "again": AGAIN})
    assert isinstance(effect, StartCall)
    assert effect.resume == AGAIN
    plain = IncomingCalls().on_requested({"requestId": "x", "operationId": "get"})
    assert isinstance(plain, StartCall)
    assert plain.resume is None


def test_a_stream_resumes_at_its_callee_with_the_remaining_credit() -> None:
    talk = TableRig()
    talk.join(ANN)
    talk.join(BOB, "watch")
    (effect,) = talk.request(ANN, "x", "watch", stream=True, credit=3, again=AGAIN)
    assert isinstance(effect, SendToPeer)
    assert (effect.detail["again"], effect.detail["credit"]) == (AGAIN, 3)
    item = talk.send(BOB, "responded", effect.detail["requestId"], output=7)
    assert item == [SendToPeer(ANN, "call.responded", {"requestId": "x", "output": 7})]


def test_a_rerouted_stream_counts_unconsumed_items_but_not_old_credit() -> None:
    caller = OutgoingCalls()
    caller.start("1", "watch", None, 0.0, stream=True, window=6)
    for number in range(4):
        caller.on_message("call.responded", {"requestId": "1", "output": number}, 0.0)
    assert caller.on_consumed("1") == []
    assert caller.reroute_stream("1", 9) == 3, "three wait"
    assert caller.on_consumed("1", 2) == [], "the one before the move is in the three"
    (credit,) = caller.on_consumed("1")
    assert isinstance(credit, CallerSend)
    assert credit.detail["n"] == 3
    assert caller.reroute_stream("1", 2) == 2, "that way takes two at a time"
    for number in range(2):
        caller.on_message("call.responded", {"requestId": "1", "output": number}, 0.0)
    (credit,) = caller.on_consumed("1")
    assert isinstance(credit, CallerSend)
    assert (credit.detail["n"], caller.on_consumed("1")) == (2, [])


def test_paused_streams_continue_with_new_credit() -> None:
    answering = IncomingCalls()
    answering.on_requested({"requestId": "1", "operationId": "watch", "credit": 9})
    answering.pause_streams()
    assert answering.send_item("1", 0) is None
    assert answering.on_message("call.credit", {"requestId": "1", "n": 1}, 0.0) == [CreditAdded("1", 1)]
    assert answering.send_item("1", 0)
    assert answering.send_item("1", 1) is None
    assert answering.finish("1"), "and end without"


def test_direct_calls_survive_the_loss_of_the_hub() -> None:
    caller = OutgoingCalls()
    caller.start("hub", "get", None, 0.0)
    caller.start("direct", "get", None, 0.0)
    (failed,) = caller.on_connection_lost(keep={"direct"})
    assert isinstance(failed, CallFailed)
    assert failed.request_id == "hub"
    assert caller.on_message("call.responded", {"requestId": "direct", "output": 1}, 0.0) == [CallResolved("direct", 1)]
    assert caller.fail("direct", "over") == []
