"""Which event loop a program of ours runs on, and how the extension's network work gets its turns.

The extension needs somebody to run its runtime. In a loop made here, the loop's own thread does: the selector waits for
sockets of asyncio and of the extension in one call, so that a frame reaches Python without a hand-over between threads
(measured in docs/decisions/0002). In anybody else's loop a thread of the extension does it; nothing has to be
set up for that. Not here: what is done with what arrives (border.py).
"""

from __future__ import annotations

import asyncio
import gc
import selectors
import threading
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Mapping
from signal import Signals
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from broker import _gossip_ext as ext
from broker.runtime.signals import ended_by, hear, told, unhear

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike

__all__ = ["new_event_loop", "push", "run", "run_network", "watch"]

T = TypeVar("T")

DEFAULT_GC, GC_OBJECTS = 700, 50_000
"""A drain of the inbox makes some ten thousand objects that all live until they are read. At Python's own threshold the
collector walks them again and again: measured, 4.1 us an event in batches of 512 beside 1.5 us."""

WAKE_SECONDS = 0.001
"""Inboxes are emptied for so long before their readers get a turn: with many spokes in a process, what was decoded for
the first has left the processor's cache when the last is done."""

_driving = threading.Lock()
"""Held for as long as there is a `DrivingSelector`."""


class DrivingSelector(selectors.BaseSelector):
    """An epoll selector that runs the extension's runtime while it waits, and looks at the inboxes itself: so an
    arrival costs no eventfd, which is three system calls."""

    def __init__(self) -> None:
        self._inner = selectors.EpollSelector()
        self.drives = _driving.acquire(blocking=False)
        """Whether no other one is there."""
        self.inboxes: dict[ext.Endpoint, Callable[[], None]] = {}
        self.call_soon: Callable[..., object]
        self._arrived: OrderedDict[ext.Endpoint, None] = OrderedDict()
        """Inboxes that wait for their turn."""
        self._woke = False

    def register(self, fileobj: FileDescriptorLike, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._inner.register(fileobj, events, data)

    def unregister(self, fileobj: FileDescriptorLike) -> selectors.SelectorKey:
        return self._inner.unregister(fileobj)

    def modify(self, fileobj: FileDescriptorLike, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._inner.modify(fileobj, events, data)

    def get_map(self) -> Mapping[FileDescriptorLike, selectors.SelectorKey]:
        return self._inner.get_map()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self._woke and timeout is not None and timeout <= 0:
            self._woke = False  # whoever was woken by what has just come reads it before the network has another turn
            return []
        return self._inner.select(0) if self.drive(timeout) else []

    def drive(self, timeout: float | None) -> bool:
        """The network's turn. True: a descriptor may be ready, which the next turn says again if nobody reads it."""
        readable = ext.drive(self._inner.fileno(), timeout, True)
        arrived = ext.arrived(self.inboxes)
        if arrived and not self._arrived:
            self.call_soon(self._wake)  # from `select` it runs in this turn, like a descriptor's callback
        for endpoint in arrived:
            self._arrived[endpoint] = None
        self._woke = bool(arrived)
        return readable

    def _wake(self) -> None:
        arrived, until = self._arrived, monotonic() + WAKE_SECONDS
        try:
            while arrived:
                endpoint, _ = arrived.popitem(last=False)
                if (wake := self.inboxes.get(endpoint)) is not None:  # else it was left alone meanwhile
                    wake()
                if arrived and monotonic() > until:
                    break
        finally:
            if arrived:
                self.call_soon(self._wake)

    def close(self) -> None:
        ext.forget(self._inner.fileno())
        self._inner.close()
        if self.drives:
            _driving.release()


class DrivingLoop(asyncio.SelectorEventLoop):
    """asyncio's own loop on a :class:`DrivingSelector`."""

    def __init__(self) -> None:
        self.driving = DrivingSelector()
        super().__init__(self.driving)
        self.driving.call_soon = self.call_soon


def watch(loop: asyncio.AbstractEventLoop, endpoint: ext.Endpoint, wake: Callable[[], None]) -> Callable[[], None]:
    """Calls ``wake`` on ``loop`` whenever the endpoint's inbox has items, and makes sure that the runtime gets its
    turns: from the loop itself, or from the extension's thread. Returns what ends the calls."""
    run_network(loop)
    if isinstance(loop, DrivingLoop):
        loop.driving.inboxes[endpoint] = wake
    else:
        loop.add_reader(endpoint.fileno(), wake)
    return lambda: _unwatch(loop, endpoint)


def run_network(loop: asyncio.AbstractEventLoop) -> None:
    """Makes sure that the extension's runtime gets its turns while ``loop`` runs."""
    if not isinstance(loop, DrivingLoop):
        ext.start_thread()


def push() -> None:
    """Sends what is queued now, and not when the running loop has done all that is ready. The extension's own thread
    needs no such word."""
    if isinstance(loop := asyncio.get_running_loop(), DrivingLoop):
        loop.driving.drive(0)


def _unwatch(loop: asyncio.AbstractEventLoop, endpoint: ext.Endpoint) -> None:
    if isinstance(loop, DrivingLoop):
        loop.driving.inboxes.pop(endpoint, None)
    elif not loop.is_closed():
        loop.remove_reader(endpoint.fileno())


def new_event_loop() -> asyncio.AbstractEventLoop:
    """The loop that our commands run on. The extension's runtime has one driver at a time: beside a loop that is not
    closed yet this is asyncio's own."""
    loop = DrivingLoop()
    if loop.driving.drives:
        return loop
    loop.close()
    return asyncio.SelectorEventLoop()


def run(main: Coroutine[Any, Any, T], *, debug: bool | None = None) -> T:
    """``asyncio.run`` on :func:`new_event_loop`, with the garbage collector set to look for cycles less often.

    SIGTERM is taken as control-C is: it cancels ``main``, whose blocks end as they do otherwise; another one cancels
    that end too. Uncaught, both end the program without a traceback."""
    if gc.get_threshold()[0] == DEFAULT_GC:  # else the program has its own mind
        gc.set_threshold(GC_OBJECTS, *gc.get_threshold()[1:])
    heard = hear()
    try:
        with asyncio.Runner(debug=debug, loop_factory=new_event_loop) as runner:
            return runner.run(_stoppable(main))
    finally:
        unhear(heard)


async def _stoppable(main: Coroutine[Any, Any, T]) -> T:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    first: Signals | None = None
    waits = False
    """Whether the loop has had no turn since the last signal."""

    def stop(number: Signals) -> None:
        nonlocal first, waits
        if waits:
            raise ended_by(number)  # into whatever holds it up
        first, waits = first or number, True
        loop.call_soon_threadsafe(cancel)

    def cancel() -> None:
        nonlocal waits
        waits = False
        task.cancel()

    with told(stop):
        try:
            return await main
        except asyncio.CancelledError:
            if first is None:
                raise
            raise ended_by(first) from None
