"""A spoke runs handlers as tasks or, if they cannot wait, inline, with the same guarantees in both cases."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextvars import ContextVar
from typing import Any

import pytest

from broker.errors import CallError, ExecutionFailed, OperationNotFound
from broker.protocol.codec import encode
from broker.protocol.registration import Operation
from broker.spoke.calls.operations import Call, raw_offer, typed_offer
from broker.spoke.calls.server import current_call
from tests.rig import until
from tests.spoke.calls.call_server_rig import WAIT, Rig, offer

mark: ContextVar[str] = ContextVar("mark", default="unset")


async def at_once(input: Any, call: Call) -> Any:
    return input


async def later(input: Any, call: Call) -> Any:
    await asyncio.sleep(0)
    return input


async def test_handlers_that_cannot_wait_are_recognised() -> None:
    def function(n: int) -> int:
        return n

    async def coroutine(n: int) -> int:
        return n

    async def waits(n: int) -> int:
        async with asyncio.Lock():
            return n

    class Offers:
        async def method(self, input: Any, call: Call) -> Any:
            return input

    assert offer(at_once).inline
    assert offer(Offers().method).inline
    assert offer(later).inline is None
    assert raw_offer(Operation(id="op", kind="subscription"), at_once).inline is None
    assert [bool(typed_offer(one, "op").inline) for one in (function, coroutine, waits)] == [False, True, False]
    assert typed_offer(function, "op", quick=True).inline


async def test_a_handler_that_cannot_wait_has_answered_when_its_call_was_handed_over() -> None:
    rig = Rig(offer(at_once))
    await rig.ask("op", {"a": 1})
    assert rig.sent == [("call.responded", {"requestId": "1", "output": {"a": 1}})]
    assert rig.answers.running == 0
    assert rig.ended == [("op", "OK")]


@pytest.mark.parametrize("function", [at_once, later])
async def test_a_call_arrives_inside_of_another_task(function: Any) -> None:
    rig = Rig(offer(function))
    rig.answers.on_requested({"requestId": "1", "operationId": "op", "input": 7})
    assert await rig.last() == ("call.responded", {"requestId": "1", "output": 7})


@pytest.mark.parametrize("waits", [False, True])
async def test_each_handler_has_a_context_of_its_own_and_knows_its_call(waits: bool) -> None:
    seen = []

    def look(call: Call) -> None:
        seen.append((mark.get(), current_call.get() is call))
        mark.set(call.request_id)

    async def direct(input: Any, call: Call) -> None:
        look(call)

    async def waiting(input: Any, call: Call) -> None:
        await asyncio.sleep(0)
        look(call)

    rig = Rig(offer(waiting if waits else direct))

    def both() -> None:
        for id in ("1", "2"):
            rig.answers.on_requested({"requestId": id, "operationId": "op"})

    await rig.call(both)
    await rig.answers.finish(WAIT)
    assert seen == [("unset", True), ("unset", True)]
    assert (mark.get(), current_call.get()) == ("unset", None)


async def test_the_current_task_of_a_handler_that_cannot_wait_cannot_be_used_against_others() -> None:
    tasks: list[asyncio.Task[Any]] = []

    async def handler(input: Any, call: Call) -> str:
        task = asyncio.current_task()
        assert task is not None
        tasks.append(task)
        task.cancel()
        return task.get_name()

    rig = Rig(offer(handler))
    await asyncio.sleep(0)
    for id in ("1", "2"):
        await rig.ask("op", id=id)
        assert (await rig.last())[1] == {"requestId": id, "output": "broker-answers"}
    assert all(task.done() and not task.cancelled() for task in tasks)
    assert asyncio.current_task() not in tasks


class Mute(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class Panic(BaseException):
    """A BaseException like the panic of a Rust extension."""


class Bare(CallError):
    """An error that does not call its base class's constructor."""

    def __init__(self) -> None:
        """Says nothing to its base."""


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    ("error", "code", "message", "ended"),
    [
        (KeyError("k"), "EXECUTION_ERROR", "KeyError: 'k'", "EXECUTION_ERROR"),
        (TimeoutError("mine"), "EXECUTION_ERROR", "TimeoutError: mine", "EXECUTION_ERROR"),
        (OperationNotFound("no"), "OPERATION_NOT_FOUND", "no", "OPERATION_NOT_FOUND"),
        (asyncio.CancelledError(), "EXECUTION_ERROR", "something that it waited for was cancelled", "EXECUTION_ERROR"),
        (OSError("no file \udcff"), "EXECUTION_ERROR", "OSError: no file \\udcff", "EXECUTION_ERROR"),
        (Mute(), "EXECUTION_ERROR", "Mute: (its text cannot be read)", "EXECUTION_ERROR"),
        (ExecutionFailed(None, details={1}), "EXECUTION_ERROR", "None", "EXECUTION_ERROR"),  # type: ignore[arg-type]
        (Bare(), "UNKNOWN_ERROR", "", "UNKNOWN_ERROR"),
        (Panic("in Rust"), "EXECUTION_ERROR", "Panic: in Rust", "EXECUTION_ERROR"),
    ],
    ids=["its own", "time", "call", "cancelled", "no text", "mute", "no message", "bare", "panic"],
)
async def test_a_handlers_exception_becomes_the_callers_error(
    error: BaseException, code: str, message: str, ended: str, waits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "broker.spoke")  # pytest-xdist cannot pass on a log record with invalid Unicode

    async def direct(input: Any, call: Call) -> None:
        raise error

    async def waiting(input: Any, call: Call) -> None:
        await asyncio.sleep(0)
        raise error

    rig = Rig(offer(waiting if waits else direct))
    await rig.ask("op")
    kind, detail = await rig.last()
    assert (kind, detail["code"], detail["message"]) == ("call.error", code, message)
    assert encode(kind, detail)
    await rig.answers.finish(WAIT)
    assert (rig.ended, len(rig.sent)) == ([("op", ended)], 1)


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
def test_exceptions_that_exit_the_program_propagate_from_handlers(error: type[BaseException], waits: bool) -> None:
    async def direct(input: Any, call: Call) -> None:
        raise error

    async def waiting(input: Any, call: Call) -> None:
        await asyncio.sleep(0)
        raise error

    async def program() -> None:
        await Rig(offer(waiting if waits else direct)).ask("op")
        await asyncio.sleep(WAIT)

    with pytest.raises(error):
        asyncio.run(program())


@pytest.mark.parametrize("function", [at_once, later])
async def test_an_output_that_cannot_be_sent_is_an_error(function: Any) -> None:
    rig = Rig(offer(function))
    await rig.ask("op", "too large")
    kind, detail = await rig.last()
    assert (kind, detail["code"]) == ("call.error", "EXECUTION_ERROR")
    assert "the output cannot be sent" in detail["message"]
    await rig.answers.finish(WAIT)
    assert rig.ended == [("op", "EXECUTION_ERROR")]


@pytest.mark.parametrize("function", [at_once, later])
async def test_an_output_waits_for_queue_capacity(function: Any) -> None:
    rig = Rig(offer(function))
    rig.room = False
    await rig.ask("op", 1)
    for _ in range(3):
        await asyncio.sleep(0)
    assert (rig.sent, rig.ended, rig.answers.running) == ([], [], 1)
    rig.room = True
    rig.answers.on_drained()
    assert await rig.last() == ("call.responded", {"requestId": "1", "output": 1})
    await rig.answers.finish(WAIT)
    assert (rig.ended, rig.answers.running) == ([("op", "OK")], 0)


async def test_a_handler_that_waits_too_long_is_cancelled_and_others_are_not() -> None:
    release = asyncio.Event()

    async def handler(input: Any, call: Call) -> Any:
        await release.wait()
        return input

    rig = Rig(offer(handler))
    await rig.ask("op", 1, id="long", timeout=60)
    await rig.ask("op", 2, id="short", timeout=0.05)
    kind, detail = await rig.last()
    assert (kind, detail["requestId"], detail["code"]) == ("call.error", "short", "TIMEOUT")
    release.set()
    assert await rig.last() == ("call.responded", {"requestId": "long", "output": 1})
    await rig.answers.finish(WAIT)
    assert rig.ended == [("op", "TIMEOUT"), ("op", "OK")]


@pytest.mark.parametrize("how", ["aborted", "lost"])
async def test_a_call_that_ends_before_its_first_step_leaves_nothing_behind(how: str) -> None:
    """A batch may bring a call and its end. A task that is cancelled before it began runs not even its `finally`."""
    rig = Rig(offer(later))
    rig.answers.on_requested({"requestId": "1", "operationId": "op", "input": 1, "identity": {"id": "me"}})
    assert rig.answers.running == 1
    if how == "aborted":
        rig.answers.on_message("call.aborted", {"requestId": "1"})
    else:
        rig.answers.on_connection_lost()
    await until(lambda: not rig.answers.running, WAIT)
    assert rig.ended == [("op", "ABORTED")]


async def test_an_abort_is_not_reported_as_a_timeout() -> None:
    async def handler(input: Any, call: Call) -> None:
        await asyncio.Event().wait()

    rig = Rig(offer(handler))
    await rig.ask("op", timeout=60)
    await asyncio.sleep(0)
    rig.answers.on_message("call.aborted", {"requestId": "1"})
    assert await rig.answers.finish(WAIT) == 0
    assert (rig.sent, rig.ended) == ([], [("op", "ABORTED")])


async def test_a_call_is_over_when_the_cleanup_of_its_generator_is() -> None:
    begun, gate, done = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def items() -> AsyncIterator[int]:
        task = asyncio.current_task()
        try:
            while True:
                yield 1
        finally:
            assert asyncio.current_task() is task
            begun.set()
            await gate.wait()
            done.set()

    rig = Rig(typed_offer(items, "op"))
    await rig.ask("op")
    await rig.last()
    rig.answers.on_message("call.aborted", {"requestId": "1"})
    async with asyncio.timeout(WAIT):
        await begun.wait()
    assert (rig.answers.running, rig.ended) == (1, [])
    gate.set()
    assert await rig.answers.finish(WAIT) == 0
    assert (done.is_set(), rig.ended) == (True, [("op", "ABORTED")])


async def test_a_stream_that_never_waits_and_is_aborted_with_credit_in_hand_stops() -> None:
    """Credit and abort arrive in one batch: the task resumes before its cancellation, and never awaits again."""
    made = 0
    closed = asyncio.Event()

    async def endless(_input: Any, _call: Call) -> AsyncIterator[int]:
        nonlocal made
        try:
            while made < 100_000:
                made += 1
                yield made
        finally:
            closed.set()

    rig = Rig(raw_offer(Operation(id="op", kind="subscription"), endless))
    await rig.ask("op")
    await until(lambda: made == 257)

    def batch() -> None:
        rig.answers.on_message("call.credit", {"requestId": "1", "n": 1})
        rig.answers.on_message("call.aborted", {"requestId": "1"})

    await rig.call(batch)
    async with asyncio.timeout(WAIT):
        await closed.wait()
    await until(lambda: rig.ended == [("op", "ABORTED")])
    assert (made, len(rig.sent), rig.answers.running) == (257, 256, 0)
