"""The in-process event target, for tests and for programs that need no network.

Listeners are called before ``dispatch_event`` returns. Events are not copied, and need not be serialisable as JSON.
"""

from __future__ import annotations

from broker.errors import Closed
from broker.targets.event_target import CLOSE, Close, Event, Listener, ListenerTable, check_event

__all__ = ["MemoryEventTarget", "create_memory_event_target"]


class MemoryEventTarget:
    """An event target that calls its own listeners directly. It has no queue, so ``dispatch_event`` never returns
    False."""

    def __init__(self) -> None:
        self._listeners = ListenerTable()
        self._close: Close | None = None

    @property
    def closed(self) -> Close | None:
        """A description of how the event target ended, or None while it is open."""
        return self._close

    def add_event_listener(self, type: str, listener: Listener) -> None:
        if self._listeners.add(type, listener) and type == CLOSE and self._close is not None:
            listener(Event(CLOSE, self._close))

    def remove_event_listener(self, type: str, listener: Listener) -> None:
        self._listeners.remove(type, listener)

    def dispatch_event(self, event: Event, *, reliable: bool = True) -> bool:
        check_event(event)
        if self._close is not None:
            raise Closed("the event target was closed")
        self._listeners.emit(event)
        return True

    async def close(self, code: int = 0, reason: str = "") -> None:
        """Close the event target and emit ``CLOSE`` to its listeners. A second call does nothing."""
        if self._close is None:
            self._close = Close(code, reason, remote=False, error=None)
            self._listeners.emit(Event(CLOSE, self._close))


def create_memory_event_target() -> MemoryEventTarget:
    """Create an event target that works within this process.

    Returns:
        A target that calls its listeners before ``dispatch_event`` returns. It does not copy events.
    """
    return MemoryEventTarget()
