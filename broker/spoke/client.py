"""`Client`: a blocking client, which runs one spoke in a background thread of each process that uses it.

A client holds only its settings. Its spoke, its thread and the lock that guards them are in `_process`, which a forked
child replaces with an empty one. So the child never touches what belongs to its parent, whatever the parent's other
threads were doing at the fork.
"""

from __future__ import annotations

import asyncio
import atexit
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from broker.discovery.ticket_file import TicketFile, default_ticket
from broker.errors import BrokerError, Closed
from broker.protocol.ticket import Ticket
from broker.protocol.timeouts import StepTimeout, time_left
from broker.runtime import system
from broker.runtime.owner_loop import OwnerLoop
from broker.spoke.blocking.methods import AsyncSpoke, Blocking
from broker.spoke.ending import DEFAULT_LEAVE_TIMEOUT, is_normal_end
from broker.spoke.groups.presence import is_crash
from broker.spoke.options import SpokeOptions
from broker.spoke.spoke import Spoke

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from broker.spoke.outboxes.manager import OutboxManager

__all__ = ["Client"]

T = TypeVar("T")

JOIN_SLICE: Final = 0.25
"""Seconds after which a wait for the thread returns to Python, in case a signal was delivered to another thread."""


class _LoopThread:
    """A daemon thread that runs an event loop until `stop` is called, and then awaits ``clean_up(error)``.

    The loop is a plain one, whatever the event loop policy. It leaves the network to the extension's own thread, so
    that it does not compete with a loop of `broker.run` in the same process.
    """

    def __init__(self, clean_up: Callable[[BaseException | None], Awaitable[object]]) -> None:
        self.owner = OwnerLoop("this client")
        self._clean_up = clean_up
        self._error: BaseException | None = None
        self.failure: BrokerError | None = None
        """The error that the client's clean-up has raised, if any."""
        self._loop = asyncio.SelectorEventLoop()
        self._stopping = asyncio.Event()
        self._running = threading.Event()
        self._thread = threading.Thread(target=Context().run, args=(self._run,), name="broker-client", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._loop.close()
            raise

    def wait_running(self) -> None:
        """Wait until the loop takes calls through ``owner``."""
        self._running.wait()

    def stop(self, error: BaseException | None = None) -> None:
        """Make the thread clean up, after the caller's ``error``, and end. This never blocks, so a finalizer may."""
        self._error = self._error or error
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._stopping.set)

    def join(self) -> None:
        """Wait until the thread has ended, unless it is the calling one."""
        while self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(JOIN_SLICE)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._main())
        finally:
            self._running.set()

    async def _main(self) -> None:
        self.owner.claim()
        self._running.set()
        await self._stopping.wait()
        try:
            await self._clean_up(self._error)
        except BrokerError as failure:
            self.failure = failure


class _Process:
    """The spokes and threads of all clients in one process, by each client's key.

    Args:
        parent: The state that a forked child has inherited. It is kept because finalizing the parent's event loop
            would unregister the parent's descriptors from the epoll instance that both processes share.
    """

    def __init__(self, parent: _Process | None = None) -> None:
        self._parent = parent
        self.lock = threading.RLock()
        """Held while a spoke or thread is created. Reentrant, because a signal handler may use a client."""
        self.spokes: dict[object, Spoke] = {}
        self.threads: dict[object, _LoopThread] = {}

    def stop(self, key: object, error: BaseException | None = None) -> None:
        """Make a client's thread close its spoke and end. This takes no lock, so a finalizer may call it."""
        if (thread := self.threads.get(key)) is not None:
            thread.stop(error)
        else:
            self.spokes.pop(key, None)

    async def close_spoke(self, key: object, timeout: float, error: BaseException | None) -> None:
        try:
            spoke = self.spokes[key]
            await spoke._close(error, timeout)
            spoke._runtime.ending.raise_undelivered()
        finally:
            self.spokes.pop(key)
            self.threads.pop(key, None)


_process = _Process()


def _on_fork() -> None:
    global _process
    _process = _Process(_process)


def _on_discard(key: object) -> None:
    _process.stop(key)


def _note_error(error: BaseException | None, *keys: object) -> None:
    """Have these clients tell their hubs, when they close, if ``error`` is a crash."""
    for spoke in filter(None, map(_process.spokes.get, keys)):
        spoke._runtime.presence.crashed |= error is not None and is_crash(error)


def _note_interrupt(*keys: object) -> None:
    """Shorten the wait of these clients for their events when they close, because the program has had a Ctrl-C."""
    for spoke in filter(None, map(_process.spokes.get, keys)):
        spoke._runtime.ending.was_interrupted = True


def _on_exit() -> None:
    # An interactive session goes on after an exception.
    error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
    _note_error(error, *_process.spokes)
    threads = list(_process.threads.values())
    for thread in threads:
        thread.stop(error)
    for thread in threads:
        thread.join()


system.register_at_fork(after_in_child=_on_fork)
atexit.register(_on_exit)


class Client(Blocking):
    """A blocking client of a hub, for Django, Flask, scripts and notebooks.

    Create one when a module is imported, and share it among threads. It connects at its first use and reconnects by
    itself. A forked process gets a connection of its own. The client is closed by :meth:`close`, at the end of a
    ``with`` block, when it is garbage-collected, and when the interpreter exits. Only the first two can raise.

    Args:
        ticket: The hub's ticket, its ``wss://`` URL, or ``"@FILE"``. None reads ``BROKER_TICKET`` at the first use.
        name: A label for listings and logs.
        secret: The 32-byte secret key from which the NodeId is derived. None generates an identity for each process.
        options: Connection and buffer settings.
        middleware: Objects whose ``outgoing`` hooks see each event and call, with the caller's context variables.
        leave_timeout: Seconds for the hub to acknowledge the remaining events at the close, as for `connect`.
    """

    def __init__(
        self,
        ticket: str | Ticket | None = None,
        *,
        name: str | None = None,
        secret: bytes | None = None,
        options: SpokeOptions | None = None,
        middleware: Iterable[Any] = (),
        leave_timeout: float = DEFAULT_LEAVE_TIMEOUT,
    ) -> None:
        self._leave_timeout = leave_timeout
        self._ticket = ticket
        self._new_spoke = partial(Spoke, name, secret=secret, options=options, middleware=tuple(middleware))
        self._exports: list[dict[str, Any]] = []
        """The arguments of each `export_metrics`, for the spoke of a forked process."""
        self._key = object()
        self._closed = False
        weakref.finalize(self, _on_discard, self._key).atexit = False
        self._spoke()  # to report a wrong argument here

    def export_metrics(
        self,
        registry: CollectorRegistry | None = None,
        *,
        allow_scrape: bool = False,
        exporters: Mapping[str, str] | None = None,
    ) -> None:
        """Add the client's Prometheus metrics to a registry, as `Spoke.export_metrics` does. This does not connect.

        Args:
            registry: The registry. None uses the default one, ``prometheus_client.REGISTRY``.
            allow_scrape: Let Prometheus read the registry through the hub, once the client has connected.
            exporters: With ``allow_scrape``, the URLs of further metrics to pass on, by a name of your choice.
        Raises:
            TypeError: ``registry`` is not a ``CollectorRegistry``, ``allow_scrape`` no bool, or ``exporters`` no dict.
            ValueError: The registry has another metric with the name of one of the client's. Or an exporter is invalid,
                or is given without ``allow_scrape``.
            Closed: The client is closed.
        """
        with _process.lock:
            self._spoke().export_metrics(registry, allow_scrape=allow_scrape, exporters=exporters)
            export = {"registry": registry, "allow_scrape": allow_scrape, "exporters": dict(exporters or {})}
            if export not in self._exports:
                self._exports.append(export)

    def close(self) -> None:
        """Disconnect and end the background thread. Methods that wait in other threads fail; later ones raise Closed.

        Events whose :meth:`publish` has timed out, or still waits in another thread, get the time of `Spoke.close`.

        Raises:
            CallTimeout: Events are still unacknowledged, and may be lost. The client is closed all the same.
            AccessDenied: The hub refused such an event.
        """
        self._close(sys.exception())

    def _close(self, error: BaseException | None) -> None:
        with _process.lock:
            was_open = not self._closed
            self._closed = True
            thread = _process.threads.get(self._key)
            _process.stop(self._key, error)
        if thread is None:
            return
        try:
            thread.join()
        except KeyboardInterrupt:
            _note_interrupt(self._key)
            raise
        if thread.failure is not None and was_open and is_normal_end(error):
            raise thread.failure

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: Any) -> None:
        _note_error(error := _[1] if _ else None, self._key)
        self._close(error)

    def _check_open(self) -> None:
        if self._closed:
            raise Closed("the client was closed")

    def _spoke(self) -> Spoke:
        """Return this process's spoke, which may not have started yet."""
        with _process.lock:
            self._check_open()
            if (spoke := _process.spokes.get(self._key)) is None:
                spoke = _process.spokes[self._key] = self._new_spoke()
                for export in self._exports:
                    spoke.export_metrics(**export)
            return spoke

    def _loop(self) -> OwnerLoop:
        with _process.lock:
            self._spoke()  # the thread closes it when it ends
            if (thread := _process.threads.get(self._key)) is None:
                thread = _process.threads[self._key] = _LoopThread(
                    partial(_process.close_spoke, self._key, self._leave_timeout)
                )
        thread.wait_running()
        return thread.owner

    def _run(
        self, work: Callable[[AsyncSpoke, Any], Awaitable[T]], timeout: float | None, operation: str | None = None
    ) -> T:
        try:
            return super()._run(work, timeout, operation)
        except KeyboardInterrupt:
            _note_interrupt(self._key)
            raise

    async def _start_outboxes(self, spoke: AsyncSpoke) -> OutboxManager:
        manager = await super()._start_outboxes(spoke)
        if not spoke._owner.claimed:
            self._check_open()
            Context().run(spoke.start, self._ticket)
        return manager

    async def _connect(self, spoke: AsyncSpoke, timeout: float) -> None:
        if not spoke._owner.claimed:  # it is new, or broker.testing has closed it with its hub
            ticket = default_ticket(self._ticket)
            begun = monotonic()
            if file := TicketFile.from_argument(ticket):
                await file.wait(timeout)
            self._check_open()
            Context().run(spoke.start, ticket)  # the spoke's tasks must not inherit the first caller's context
            if not isinstance(timeout, StepTimeout):
                timeout = time_left(timeout, monotonic() - begun)
        await super()._connect(spoke, timeout)
