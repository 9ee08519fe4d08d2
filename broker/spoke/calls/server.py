"""The answering side of calls: runs handlers and sends what they give, on top of protocol/calls/answering.py.

A handler that may wait runs as a task. One that cannot (operations.py knows) is called where its call arrives: a task
costs more than all else that is done for a call here. It has a context of its own as a task has, and what it sees as
its current task is one that is over. A handler that raises is an EXECUTION_ERROR for its caller and nothing more; a
call that is aborted cancels its handler. Not here: which operations there are (operations.py).
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import _enter_task, _leave_task
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Coroutine, Mapping, Sequence
from contextlib import aclosing
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, cast

from broker.errors import CallError, EventTooLarge, ExecutionFailed
from broker.protocol.calls import answering
from broker.protocol.codec import encode
from broker.protocol.deadlines import Deadlines
from broker.protocol.registration import Operation
from broker.runtime.clock import Alarm, Clock
from broker.spoke.calls.operations import Call, InlineHandler, Offer, raw_offer
from broker.spoke.component import Component, ConnectedHub, HubRefusal

__all__ = [
    "CallEndedListener",
    "CallServer",
    "RunningHandler",
    "current_call",
    "parent_call",
    "unknown_result_error",
    "unknown_result_offer",
]

log = logging.getLogger("broker.spoke")

CANCEL_TIMEOUT = 2.0
"""Seconds in which a cancelled handler should be over; then it is left to itself."""

MAX_ERROR_BYTES = 65_536
"""Bytes of a call.error, if the hub takes so many. Of a larger one the details are left out, and the message is cut to
a 16th of as many characters: one may take 6 bytes."""

CallEndedListener = Callable[[str, str, float], None]
"""Is told operation, code and seconds of each call that was answered."""


class RunningHandler:
    """A handler that runs as a task."""

    __slots__ = ("call", "children", "live", "task", "timed_out")

    def __init__(self, call: Call) -> None:
        self.call = call
        self.task: asyncio.Task[None]
        self.live = True
        self.timed_out = False
        """Cancelled because its time was over."""
        self.children: dict[str, Callable[[str], None]] = {}
        """By requestId, what aborts those of its calls of which the hub cannot know: it or they came directly."""

    @property
    def hub_request_id(self) -> str | None:
        """Its requestId there."""
        return self.call.request_id if type(self.call) is Call else None


current_call: ContextVar[Call | None] = ContextVar("broker_current_call", default=None)
"""The call whose handler this is, or was: work that it left behind has it too."""
_current: ContextVar[RunningHandler | None] = ContextVar("broker_running", default=None)


def parent_call() -> RunningHandler | None:
    """The call for whose handler this is done: calls made for it are its children, and end with it. Work that it left
    behind is nobody's child."""
    running = _current.get()
    return running if running is not None and running.live else None


class CallServer(Component):
    """The calls that this spoke is answering."""

    def __init__(
        self,
        offers: Mapping[str, Offer],
        send: Callable[[str, Any], bool],
        control: Callable[[str, Any], None],
        clock: Clock,
        listeners: Sequence[CallEndedListener],
        *,
        call: type[Call] = Call,
        resume: Callable[[answering.StartCall], Offer | None] | None = None,
    ) -> None:
        """``send`` may refuse, then outputs wait for :meth:`drained`. ``control`` takes errors and ends. ``call`` is
        what handlers are given. ``resume`` gives what answers a call that was asked over a direct connection before."""
        self._offers, self._send, self._control, self._new_call = offers, send, control, call
        self._clock, self._listeners, self._resume = clock, listeners, resume or unknown_result_offer
        self.controls = {
            "call.requested": self.on_requested,
            **{type: partial(self.on_message, type) for type in ("call.aborted", "call.credit")},
        }
        self.denied: set[str] = set()
        """Operations that the hub does not let it offer."""
        self._writable = asyncio.Event()
        self._incoming = answering.IncomingCalls()
        self._max_error_bytes = MAX_ERROR_BYTES
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._deadlines: Deadlines[RunningHandler] = Deadlines()
        self._alarm = Alarm(clock, self._tick)
        self._loop: asyncio.AbstractEventLoop
        self._placeholder_task: asyncio.Task[None]
        """What is current while a handler is called without a task of its own."""
        self._credit: dict[str, asyncio.Event] = {}

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self.denied.clear()
        self.on_connected(
            peer_gives_credit="call.credit" in hub.registration.capabilities, max_frame_bytes=hub.max_frame_bytes
        )

    def on_hub_disconnected(self) -> None:
        self.on_connection_lost()

    def on_hub_writable(self) -> None:
        self.on_drained()

    def on_refusal(self, complaint: HubRefusal) -> None:
        if complaint.action == "offer":
            self.denied.add(complaint.about)

    async def leave(self) -> None:
        await self.finish(0)

    def on_requested(self, detail: Any) -> None:
        """call.requested."""
        start = self._incoming.on_requested(detail)
        if not isinstance(start, answering.StartCall):
            if start is not None:
                self._send_error(start.detail)
            return
        request_id, operation = start.request_id, start.operation
        offer = self._offers.get(operation) if start.resume is None else self._resume(start)
        if offer is None:
            why = f"this spoke does not offer {operation}"
            self._apply(self._incoming.fail(request_id, "OPERATION_NOT_FOUND", why))
            return
        call = self._new_call(request_id, operation, start.identity or {})
        if offer.inline is None or not self._try_inline(offer.inline, call, start):
            made = cast("Any", offer.handler(start.input, call))
            self._spawn(self._stream(made, call) if offer.streams else self._respond(made, call), call, start.timeout)

    def on_message(self, type: str, detail: Any) -> None:
        """call.aborted or call.credit."""
        self._apply(self._incoming.on_message(type, detail, self._clock.monotonic()))

    def on_connected(self, *, peer_gives_credit: bool, max_frame_bytes: int) -> None:
        """Whether this hub gives credit to streams, and the largest frame that it takes."""
        self._incoming.peer_gives_credit = peer_gives_credit
        self._max_error_bytes = min(MAX_ERROR_BYTES, max_frame_bytes)
        self._loop = asyncio.get_running_loop()
        self._placeholder_task = self._loop.create_task(_nothing(), name="broker-answers")

    def on_connection_lost(self) -> None:
        """The connection is gone: nobody is there to hear the answers."""
        for task in self._other_tasks():
            self._cancel(task)
        self._incoming.on_connection_lost()

    def suspend(self) -> None:
        """The connection is gone, and calls may be asked for again: they go on, and streams when there is credit."""
        self._incoming.pause_streams()
        self.on_drained()  # answers that wait for room are remembered, and need none

    def ensure_credit(self, request_id: str, n: int) -> None:
        """A stream may have credit for ``n`` items now."""
        if (more := n - self._incoming.credit(request_id)) > 0:
            self.on_message("call.credit", {"requestId": request_id, "n": more})

    def abort_all_except(self, keep: Container[str]) -> int:
        """Ends some of the calls that run, as if they were aborted. How many."""
        stopped = [request_id for request_id in self._tasks if request_id not in keep]
        for request_id in stopped:
            self.on_message("call.aborted", {"requestId": request_id, "reason": "nobody waits for it"})
        return len(stopped)

    def on_drained(self) -> None:
        """The path to the hub has room again."""
        self._writable.set()
        self._writable = asyncio.Event()

    async def finish(self, timeout: float) -> int:
        """Waits for the running handlers, then cancels the rest. Returns how many were cancelled."""
        tasks = self._other_tasks()
        if not tasks:
            return 0
        _done, pending = await asyncio.wait(tasks, timeout=timeout)
        for task in pending:
            task.cancel()
        if pending:
            await asyncio.wait(pending, timeout=CANCEL_TIMEOUT)
        return len(pending)

    def _other_tasks(self) -> list[asyncio.Task[None]]:
        """The running handlers. One that itself ends its spoke is none of them from then on: it must see to that, and
        would wait for itself."""
        me = asyncio.current_task()
        self._tasks = {request_id: task for request_id, task in self._tasks.items() if task is not me}
        return list(self._tasks.values())

    @property
    def running(self) -> int:
        return len(self._tasks)

    def _apply(self, effects: list[answering.Effect]) -> None:
        for effect in effects:
            match effect:
                case answering.CancelCall(request_id, _reason):
                    if (task := self._tasks.get(request_id)) is not None:
                        self._cancel(task)
                case answering.CreditAdded(request_id, _n):
                    if (credit := self._credit.get(request_id)) is not None:
                        credit.set()
                case answering.Send():
                    self._send_error(effect.detail)

    def _send_error(self, error: dict[str, Any]) -> None:
        """Sends a call.error. Its text and details are the handler's, so they may be more than a frame takes."""
        try:
            encoded = encode("call.error", error)
            fits = len(encoded) <= self._max_error_bytes
        except ValueError:
            fits = False
        if not fits:
            error = answering.error_detail(
                error["requestId"], error["code"], error["message"][: self._max_error_bytes // 16]
            )
        self._control("call.error", error)

    # Handlers that cannot wait.

    def _try_inline(self, direct: InlineHandler, call: Call, start: answering.StartCall) -> bool:
        """False: not here, since this is inside of some task, which is nothing to the handler."""
        try:
            _enter_task(self._loop, self._placeholder_task)
        except RuntimeError:
            return False
        try:
            copy_context().run(self._run_inline, direct, call, start)
        finally:
            _leave_task(self._loop, self._placeholder_task)
        return True

    def _run_inline(self, direct: InlineHandler, call: Call, start: answering.StartCall) -> None:
        current_call.set(call)
        if _current.get() is not None:
            _current.set(None)  # it is over before anybody can make a call for it
        began, code = self._clock.monotonic(), "OK"
        try:
            output = direct(start.input, call)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # a panic in an extension is one, and no more than this call's
            code = self._report_exception(call, error)
        else:
            if hasattr(output, "__await__"):
                self._spawn(self._respond(output, call), call, start.timeout)
                return
            if self._incoming.end(call.request_id):
                try:
                    if not self._send("call.responded", {"requestId": call.request_id, "output": output}):
                        self._spawn(self._deliver(call, output), call, start.timeout)
                        return  # and is told of when it is done
                except (ValueError, EventTooLarge) as error:
                    code = self._report_unsendable(call, error)
        for ended in self._listeners:
            ended(call.operation, code, self._clock.monotonic() - began)

    # Handlers that may wait.

    def _spawn(self, work: Coroutine[Any, Any, str], call: Call, timeout: float | None) -> None:
        """``work`` gives the code that the call ends with."""
        running = RunningHandler(call)
        self._tasks[call.request_id] = running.task = self._loop.create_task(self._run(work, call, timeout, running))
        if timeout is not None:
            now = self._clock.monotonic()
            self._deadlines.add(now + timeout, running, len(self._tasks))
            self._alarm.set(self._deadlines.next_due())

    async def _run(
        self, work: Coroutine[Any, Any, str], call: Call, timeout: float | None, running: RunningHandler
    ) -> None:
        """What the task of a call does, from its start to its end."""
        current_call.set(call)
        _current.set(running)  # a task has a context of its own
        began, code = self._clock.monotonic(), "ABORTED"
        try:
            code = await work
        except asyncio.CancelledError as error:
            if not running.task.cancelling():  # not this task, but something that it waited for
                code = self._report_exception(call, error)
            elif not running.timed_out or running.task.uncancel():  # there is another reason than the time
                message = f"the spoke stopped before {call.operation} was done"  # and another may answer
                self._apply(self._incoming.fail(call.request_id, "EXECUTION_ERROR", message, {"retryable": True}))
                raise
            else:
                code, message = "TIMEOUT", f"{call.operation} was not done in {timeout} s"
                self._apply(self._incoming.fail(call.request_id, code, message))
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:
            code = self._report_exception(call, error)
        finally:
            running.live = False
            if running.children and (running.timed_out or running.task.cancelling()):
                for request_id, abort in list(running.children.items()):
                    abort(request_id)
            if self._tasks.get(call.request_id) is running.task:
                del self._tasks[call.request_id]
            self._credit.pop(call.request_id, None)
            for ended in self._listeners:
                ended(call.operation, code, self._clock.monotonic() - began)

    async def _respond(self, answer: Awaitable[Any], call: Call) -> str:
        output = await answer
        if self._incoming.end(call.request_id):
            try:
                return await self._deliver(call, output)
            except (ValueError, EventTooLarge) as error:
                return self._report_unsendable(call, error)
        return "OK"

    async def _deliver(self, call: Call, output: Any) -> str:
        """Waits while the path to the hub is full: an output is never dropped while the connection lasts."""
        while not self._send("call.responded", {"requestId": call.request_id, "output": output}):
            await self._writable.wait()
        return "OK"

    async def _stream(self, outputs: AsyncGenerator[Any, None], call: Call) -> str:
        """Sends items while there is credit; a consumer that reads slowly slows the generator."""
        request_id = call.request_id
        async with aclosing(outputs) as items:
            async for output in items:
                while (effects := self._incoming.send_item(request_id, output)) is None:
                    credit = self._credit[request_id] = asyncio.Event()
                    await credit.wait()
                if not effects:  # it is cancelled. Without a wait of its own it would never come to that
                    return "ABORTED"
                await self._deliver(call, output)
        if self._incoming.end(request_id):
            self._control("call.completed", {"requestId": request_id})
        return "OK"

    def _cancel(self, task: asyncio.Task[None]) -> None:
        """After its first step: a task that is cancelled before takes none, and nobody would tidy up and count."""
        self._loop.call_soon(task.cancel)

    # How a call fails.

    def _report_exception(self, call: Call, error: BaseException) -> str:
        """What its handler raised, as the caller hears it. The call's code."""
        code, message, details = "EXECUTION_ERROR", f"{type(error).__name__}: {_safe_str(error)}", None
        if isinstance(error, CallError):
            code, message, details = _safe_str(error.code), _safe_str(error.message), error.details
        elif isinstance(error, asyncio.CancelledError):
            message = "something that it waited for was cancelled"
        if not isinstance(error, CallError):
            log.error("the handler of %s failed", call.operation, exc_info=error)
        self._apply(self._incoming.fail(call.request_id, code, message, details))
        return code

    def _report_unsendable(self, call: Call, error: Exception) -> str:
        code = "EXECUTION_ERROR"
        self._send_error(answering.error_detail(call.request_id, code, f"the output cannot be sent: {error}"))
        return code

    # Deadlines.

    def _tick(self) -> None:
        now = self._clock.monotonic()
        for running in self._deadlines.pop_due(now):
            running.timed_out = True
            self._cancel(running.task)
        self._alarm.set(self._deadlines.next_due())


def unknown_result_offer(start: answering.StartCall) -> Offer:
    """Answers a call that was asked before, and of which nothing is known: it may have run."""

    async def fails(_input: Any, _call: Call) -> Any:
        raise unknown_result_error(start.operation)

    return raw_offer(Operation(start.operation), fails)


def unknown_result_error(operation: str) -> ExecutionFailed:
    return ExecutionFailed(f"{operation} may have been done; its answer is not kept here", retryable=True)


def _safe_str(said: object) -> str:
    """What a handler said, as a text that can be sent: the name of a file need not be Unicode, and any ``__str__`` may
    raise."""
    try:
        return str(said).encode(errors="backslashreplace").decode()
    except Exception:
        return "(its text cannot be read)"


async def _nothing() -> None:
    """The life of a task that is over."""
