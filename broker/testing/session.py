"""`Session`: one run of an in-memory hub with the services under test."""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from broker.config import HubConfig
from broker.errors import BrokerError, Closed, DeclarationError, Reject, Retry
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke import Spoke
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.spoke.ending import Leave
from broker.spoke.runtime import SpokeRuntime
from broker.testing.hub import MemoryHub
from broker.testing.idle import wait_until_idle

__all__ = ["Session"]

CONNECT_TIMEOUT: Final = 10.0
"""Seconds for an in-memory spoke to connect, which normally takes a few turns of the event loop."""
DRAIN_TIMEOUT: Final = 1.0
"""Seconds that handlers have to finish when a block ends. It is short because tests leave handlers waiting on
purpose."""

MAX_FAILURES: Final = 10
"""The most exceptions that are held until a test is told of them. Further ones are only counted."""


class Failures:
    """The exceptions of handlers that the test has not been told of yet. Unless ``enabled``, there are none."""

    def __init__(self, *, enabled: bool) -> None:
        self._enabled = enabled
        self._lock = threading.Lock()
        self._held: list[tuple[str, BaseException]] = []
        self._count = 0

    def add(self, spoke: str, error: BaseException) -> None:
        """Record that a handler of the spoke with this name has raised ``error``. Any thread may call this."""
        if self._enabled and not isinstance(error, Retry | Reject):
            with self._lock:
                self._count += 1
                if len(self._held) < MAX_FAILURES:
                    self._held.append((spoke, error))

    def raise_first(self) -> None:
        """Raise the first exception, if any, with notes about the others, and forget them all."""
        held, summary = self._take()
        if not held:
            return
        spoke, error = held[0]
        if isinstance(error, asyncio.CancelledError):  # as it is, it would look as if the test had been cancelled
            cause = error
            error = RuntimeError("something that a handler waited for was cancelled")
            error.__cause__ = cause
        for note in (f"raised by a handler of the spoke {spoke}", *summary):
            error.add_note(note)
        raise error

    def explain(self, failure: BaseException) -> None:
        """Add the exceptions to the notes of a test's own ``failure``, which they have probably caused, and forget
        them."""
        held, summary = self._take()
        if held:
            spoke, error = held[0]
            trace = "".join(traceback.format_exception(error)).rstrip()
            for note in (f"a handler of the spoke {spoke} had raised:\n{trace}", *summary):
                failure.add_note(note)

    def _take(self) -> tuple[list[tuple[str, BaseException]], list[str]]:
        """Forget the exceptions, and return them with one line about each but the first."""
        with self._lock:
            held = self._held
            unlisted = self._count - len(self._held)
            self._held = []
            self._count = 0
        lines = [f"later, in {spoke}: {traceback.format_exception_only(error)[0].strip()}" for spoke, error in held[1:]]
        return held, [*lines, f"and {unlisted} more"] if unlisted else lines


class Session:
    """An in-memory hub in the running event loop. The arguments are those of `in_memory`."""

    def __init__(
        self,
        config: HubConfig | Mapping[str, Any] | None,
        scopes: Mapping[str, Sequence[str]] | None,
        *,
        raise_errors: bool,
    ) -> None:
        self._raise_errors = raise_errors
        self._raises_refusals = raise_errors or config is not None
        """Whether a refused handler is an error. Tests that pass neither argument may rely on its being logged."""
        self._failures = Failures(enabled=raise_errors)
        self._hub = MemoryHub(config, scopes or {}, self._failures.add)
        self._owner = OwnerLoop("this in-memory hub").claim()
        self._ended = False
        self.ticket = self._hub.ticket

    @asynccontextmanager
    async def running(self, services: Sequence[Spoke]) -> AsyncIterator[None]:
        """Run the hub and ``services`` for the duration of an ``async with`` block."""
        started: list[tuple[str, SpokeRuntime]] = []
        try:
            async with AsyncExitStack() as stack:
                stack.callback(self._collect_refused_events, started)
                stack.enter_context(self._hub.serving())
                stack.push_async_callback(self._close_remaining_spokes)
                for service in services:
                    stack.callback(setattr, service, "network", service.network)
                    service.network = self._hub.bind
                    # Through the class, because the program may have an attribute of that name.
                    running = Spoke.running(
                        service, self.ticket, drain_timeout=DRAIN_TIMEOUT, leave_timeout=LEAVE_TIMEOUT
                    )
                    await stack.enter_async_context(running)
                    started.append((service.name or service.node_id[:10], service._runtime))
                    await service.wait_connected(CONNECT_TIMEOUT)
                    if self._raises_refusals:
                        await _check_accepted(service)
                yield
                if self._raise_errors:  # an event that is still in transit may yet fail a handler
                    with suppress(TimeoutError):
                        await wait_until_idle(self._hub, DRAIN_TIMEOUT, retries=False)
        except BaseException as error:
            self._failures.explain(error)
            raise
        finally:
            self._ended = True
        self._failures.raise_first()

    async def idle(self, timeout: float | None) -> None:
        """Wait, from any event loop, until nothing is busy or a handler has failed."""
        if self._ended:
            raise Closed("the in_memory block has ended")
        await self._owner.run(partial(wait_until_idle, self._hub, timeout, check=self._failures.raise_first))

    def _collect_refused_events(self, services: list[tuple[str, SpokeRuntime]]) -> None:
        """Count it as a failure if the hub has refused events of a closed service, and its code was never told."""
        for name, runtime in services:
            try:
                runtime.publisher.raise_unreported()
            except BrokerError as error:
                self._failures.add(name, error)

    async def _close_remaining_spokes(self) -> None:
        """Close the spokes that the test has left connected, which would otherwise dial the stopped hub for ever."""
        for member in list(self._hub.members.values()):
            with suppress(Closed, TimeoutError):  # its event loop has ended or is blocked
                async with asyncio.timeout(CONNECT_TIMEOUT):
                    await member.runtime.owner.run(partial(_close, member.runtime))


async def _check_accepted(service: Spoke) -> None:
    """Raise DeclarationError if the hub has refused one of a service's handlers or operations."""
    runtime = service._runtime
    await runtime.calls.round_trip()  # the refusals of operations follow the hub's greeting
    operations = [f"the operation {one} may not be offered" for one in sorted(service.denied)]
    if problems := [*operations, *runtime.listeners.refusals()]:
        raise DeclarationError("\n  ".join([f"the hub refused handlers of {service.name or 'a spoke'}:", *problems]))


async def _close(runtime: SpokeRuntime) -> None:
    await (runtime.closed.wait() if runtime.is_ending else runtime.close(Leave(DRAIN_TIMEOUT)))
