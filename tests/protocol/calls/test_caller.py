"""The state machine of a spoke's outgoing calls, by example and with arbitrary JSON."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.errors import ExecutionFailed, FrameError
from broker.protocol.calls.caller import (
    DEADLINE_GRACE,
    MAX_CALLS,
    MAX_WINDOW,
    WINDOW_SLACK,
    CallFailed,
    CallResolved,
    Effect,
    ErrorInfo,
    OutgoingCalls,
    Responder,
    Send,
    StreamFinished,
    StreamItem,
)


def on(caller: OutgoingCalls, type: str, request_id: str, **more: Any) -> list[Effect]:
    return caller.on_message(type, {"requestId": request_id, **more}, 0.0)


@pytest.fixture
def caller() -> OutgoingCalls:
    return OutgoingCalls()


# Requests


def test_a_call(caller: OutgoingCalls) -> None:
    assert caller.start("1", "get", {"a": 1}, 10.0, 2.5, parent="leg-7") == {
        "requestId": "1",
        "operationId": "get",
        "input": {"a": 1},
        "stream": False,
        "timeoutMs": 2_500,
        "parentRequestId": "leg-7",
    }
    assert (len(caller), "1" in caller) == (1, True)
    assert on(caller, "call.responded", "1", output=5) == [CallResolved("1", 5)]
    assert (len(caller), caller.next_deadline()) == (0, None)


def test_a_stream_and_a_roll_call(caller: OutgoingCalls) -> None:
    stream = caller.start("1", "watch", None, 0.0, stream=True, window=8)
    assert stream == {"requestId": "1", "operationId": "watch", "input": None, "stream": True, "credit": 8}
    assert caller.next_deadline() is None
    roll = caller.start("2", "get", None, 0.0, 1, all=True)
    assert roll == {"requestId": "2", "operationId": "get", "input": None, "all": True, "timeoutMs": 1_000}


def test_misuse_is_a_value_error_and_changes_nothing(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0)
    for request_id in ("1", "", "x" * 129):
        with pytest.raises(ValueError, match="request id"):
            caller.start(request_id, "get", None, 0.0)
    with pytest.raises(ValueError, match="a roll-call cannot be a stream"):
        caller.start("2", "get", None, 0.0, all=True, stream=True)
    with pytest.raises(ValueError, match="window"):
        caller.start("2", "get", None, 0.0, stream=True, window=0)
    with pytest.raises(ValueError, match="NaN"):
        caller.start("2", "get", None, 0.0, float("nan"))
    assert len(caller) == 1


@pytest.mark.parametrize(("timeout", "sent"), [(-5, 1), (0, 1), (0.0004, 1), (1.5, 1_500), (1e300, 3_600_000)])
def test_a_timeout_is_clamped(caller: OutgoingCalls, timeout: float, sent: int) -> None:
    assert caller.start("1", "get", None, 0.0, timeout)["timeoutMs"] == sent
    assert caller.next_deadline() == sent / 1_000 + DEADLINE_GRACE


def test_a_caller_is_bounded(caller: OutgoingCalls) -> None:
    for n in range(MAX_CALLS):
        assert len(caller) == n
        caller.start(str(n), "get", None, 0.0)
    assert len(caller) == MAX_CALLS
    with pytest.raises(ExecutionFailed, match="1024 calls are in flight") as caught:
        caller.start("x", "get", None, 0.0)
    assert caught.value.retryable
    on(caller, "call.responded", "7")
    assert caller.start("x", "get", None, 0.0)["requestId"] == "x"


# How calls end


def test_each_call_ends_once(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0)
    assert on(caller, "call.error", "1", code="ACCESS_DENIED", message="no", details=[1]) == [
        CallFailed("1", "ACCESS_DENIED", "no", [1])
    ]
    for type in ("call.responded", "call.completed", "call.error", "call.aborted", "call.else"):
        assert on(caller, type, "1") == []
    assert caller.stray == 5
    assert caller.abort("1") == []
    assert caller.on_consumed("1") == []


def test_malformed_errors_are_errors(caller: OutgoingCalls) -> None:
    malformed: list[dict[str, Any]] = [{}, {"code": 5, "message": []}, {"code": "", "message": None}]
    for n, more in enumerate(malformed):
        caller.start(str(n), "get", None, 0.0)
        assert on(caller, "call.error", str(n), **more) == [
            CallFailed(str(n), "UNKNOWN_ERROR", "the call failed without a message", None)
        ]


def test_a_peer_may_abort(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0)
    caller.start("2", "get", None, 0.0)
    assert on(caller, "call.aborted", "1", reason="going") == [CallFailed("1", "ABORTED", "going", None)]
    assert on(caller, "call.aborted", "2", reason=5) == [CallFailed("2", "ABORTED", "aborted", None)]


def test_a_call_that_completes_has_no_answer(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0)
    assert on(caller, "call.completed", "1") == [
        CallFailed("1", "EXECUTION_ERROR", "get ended without an answer", None)
    ]


def test_aborting_a_call(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0)
    assert caller.abort("1", "bored") == [Send("call.aborted", {"requestId": "1", "reason": "bored"})]
    assert caller.abort("1") == []
    assert on(caller, "call.responded", "1") == []
    assert caller.next_deadline() is None


def test_a_silent_hub(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 100.0, 5)
    assert caller.next_deadline() == 105.0 + DEADLINE_GRACE
    assert caller.tick(105.0) == []
    failed, abort = caller.tick(105.0 + DEADLINE_GRACE)
    assert isinstance(failed, CallFailed)
    assert (failed.code, failed.details) == ("TIMEOUT", {"retryable": True})
    assert abort == Send("call.aborted", {"requestId": "1", "reason": "deadline"})
    assert caller.tick(999.0) == []


def test_a_lost_connection(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0)
    caller.start("2", "watch", None, 0.0, stream=True)
    assert caller.on_connection_lost("gone") == [
        CallFailed("1", "EXECUTION_ERROR", "get: gone", {"retryable": True}),
        CallFailed("2", "EXECUTION_ERROR", "watch: gone", {"retryable": True}),
    ]
    assert (len(caller), caller.on_connection_lost()) == (0, [])


# Streams and roll-calls


def test_credit_is_given_back_by_halves(caller: OutgoingCalls) -> None:
    caller.start("1", "watch", None, 0.0, stream=True, window=4)
    for n in range(4):
        assert on(caller, "call.responded", "1", output=n) == [StreamItem("1", n)]
    assert caller.on_consumed("1") == []
    assert caller.on_consumed("1") == [Send("call.credit", {"requestId": "1", "n": 2})]
    assert caller.on_consumed("1", 99) == [Send("call.credit", {"requestId": "1", "n": 2})]
    assert caller.on_consumed("1", 5) == []
    assert on(caller, "call.completed", "1") == [StreamFinished("1", [])]


def test_a_window_of_one(caller: OutgoingCalls) -> None:
    caller.start("1", "watch", None, 0.0, stream=True, window=1)
    on(caller, "call.responded", "1")
    assert caller.on_consumed("1") == [Send("call.credit", {"requestId": "1", "n": 1})]


def test_an_oversized_window_is_clamped_and_the_stream_continues(caller: OutgoingCalls) -> None:
    detail = caller.start("1", "watch", None, 0.0, stream=True, window=3 * MAX_WINDOW)
    for n in range(MAX_WINDOW):
        on(caller, "call.responded", "1", output=n)
    assert caller.on_consumed("1", MAX_WINDOW) == [Send("call.credit", {"requestId": "1", "n": MAX_WINDOW})]
    assert detail["credit"] == MAX_WINDOW


def test_a_flood_ends_the_stream(caller: OutgoingCalls) -> None:
    caller.start("1", "watch", None, 0.0, stream=True, window=4)
    for n in range(4 + WINDOW_SLACK):
        assert on(caller, "call.responded", "1", output=n) == [StreamItem("1", n)]
    message = "watch: the peer sent more items than the window allows"
    assert on(caller, "call.responded", "1") == [
        CallFailed("1", "EXECUTION_ERROR", message, None),
        Send("call.aborted", {"requestId": "1", "reason": message}),
    ]


def test_a_roll_call_identifies_each_responder(caller: OutgoingCalls) -> None:
    caller.start("1", "get", None, 0.0, all=True)
    ann = {"id": "id-ann", "name": "ann"}
    assert on(caller, "call.responded", "1", output=5, **{"from": ann}) == [
        StreamItem("1", 5, Responder("id-ann", "ann"))
    ]
    failed = {"code": "X", "message": "y"}
    assert on(caller, "call.responded", "1", error=failed, **{"from": {"id": "b", "name": 5}}) == [
        StreamItem("1", None, Responder("b", None), ErrorInfo("X", "y", None))
    ]
    assert caller.on_consumed("1", 5) == []
    for sender in (None, 5, {}, {"id": 5}):
        assert on(caller, "call.responded", "1", output=5, **{"from": sender}) == []
    assert caller.stray == 4
    assert on(caller, "call.completed", "1", missing=[ann, 5, {}, {"id": "c"}]) == [
        StreamFinished("1", [Responder("id-ann", "ann"), Responder("c", None)])
    ]


json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=6,
)
likely = json | st.sampled_from(["1", "2", "3", "a"])
keys = ["output", "code", "message", "details", "reason", "from", "error", "missing", "n", "id", "name"]
parts = likely | st.dictionaries(st.sampled_from(keys), likely)
details = json | st.builds(
    lambda rest, id: {**rest, "requestId": id}, st.dictionaries(st.sampled_from(keys), parts), likely
)
types = st.sampled_from(["call.responded", "call.completed", "call.error", "call.aborted", "call.credit", "call.x"])


@pytest.mark.slow
@given(st.lists(st.tuples(types, details), max_size=6))
def test_any_json_gives_effects_or_one_frame_error(said: list[tuple[str, Any]]) -> None:
    caller = OutgoingCalls()
    caller.start("1", "get", None, 0.0)
    caller.start("2", "watch", None, 0.0, stream=True)
    caller.start("3", "get", None, 0.0, all=True)
    last: list[str] = []
    codes: set[int] = set()
    for type, detail in said:
        try:
            effects = caller.on_message(type, detail, 0.0)
        except FrameError as error:
            codes.add(error.close_code)
        else:
            last += [
                effect.request_id
                for effect in effects
                if isinstance(effect, (CallResolved, StreamFinished, CallFailed))
            ]
    assert codes <= {24}
    last += [effect.request_id for effect in caller.on_connection_lost() if isinstance(effect, CallFailed)]
    assert sorted(last) == ["1", "2", "3"]
