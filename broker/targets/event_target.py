"""The event target interface, its events, and the listener table that all implementations share.

An event's type is a topic (``orders.created``) or a protocol message type (``call.requested``). A listener may also
name a pattern (``orders.*``, ``orders.>``), which matches only topics. Three reserved types are local: a target emits
them to its own listeners, never sends them, and refuses them from a peer.

* ``ERROR`` (``__error``): something failed. ``detail`` is the exception, a :class:`broker.errors.BrokerError`.
* ``CLOSE`` (``__close``): the target's last event. ``detail`` is a :class:`Close`. A listener that is added afterwards
  is called immediately.
* ``DRAIN`` (``__drain``): a target that refused an event has capacity again. ``detail`` is None.

They are not named ``error`` and ``close``, because any peer may use those names for topics.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol

from broker.errors import BrokerError, Closed, ConnectionLost, EventTooLarge
from broker.protocol.headers import event_headers
from broker.protocol.topics.patterns import check_pattern, check_topic, matches
from broker.protocol.wire import RESERVED_PREFIXES

__all__ = [
    "CLOSE",
    "DRAIN",
    "ERROR",
    "Close",
    "Event",
    "EventTarget",
    "Listener",
    "ListenerTable",
    "check_event",
    "closed_error",
    "too_large_error",
]

log = logging.getLogger("broker.targets")

ERROR: Final = "__error"
"""The type of the local event by which an event target reports a failure. Its ``detail`` is the exception."""
CLOSE: Final = "__close"
"""The type of an event target's last event. Its ``detail`` is a :class:`Close`. A listener added later is called
immediately."""
DRAIN: Final = "__drain"
"""The type of the local event by which an event target that refused an event because its send queue was full reports
that it has capacity again."""
LOCAL_TYPES: Final = frozenset((ERROR, CLOSE, DRAIN))

TYPE_CACHE_SIZE = 4_096
"""The number of valid event types that are cached, so that a busy topic's name is validated only once."""


class Event:
    """An event that is dispatched to an event target. All listeners receive the same object and must not modify it.

    Args:
        type: A topic, or a protocol message type such as ``call.requested``.
        detail: The payload. It must be serialisable as JSON unless the target is in memory.
        meta: Routing data such as ``author``, ``epoch`` and ``seq``. Events of peers that implement only the base
            specification have None.
    """

    __slots__ = ("detail", "meta", "type")

    def __init__(self, type: str, detail: Any = None, meta: dict[str, Any] | None = None) -> None:
        self.type = type
        self.detail = detail
        self.meta = meta

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers in the event's ``meta``; empty if it has none."""
        return event_headers(self.meta)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Event):
            return NotImplemented
        return (self.type, self.detail, self.meta) == (other.type, other.detail, other.meta)

    __hash__ = None  # type: ignore[assignment]  # events compare by value, and the value is mutable

    def __repr__(self) -> str:
        meta = "" if self.meta is None else f", {self.meta!r}"
        return f"Event({self.type!r}, {self.detail!r}{meta})"


Listener = Callable[[Event], None]
"""A function that an event target calls with each matching event."""


class EventTarget(Protocol):
    """The interface for dispatching events and listening for them, which is the same over every transport.

    The methods can be called from any thread. A target with a peer runs them, and calls its listeners, on the event
    loop that created it. The memory target calls its listeners in the dispatching thread.
    """

    def add_event_listener(self, type: str, listener: Listener) -> None:
        """Register a function to be called with each matching event, in order. Adding it again has no effect.

        Args:
            type: A topic, a topic pattern, a protocol message type, or one of ``ERROR``, ``CLOSE`` and ``DRAIN``.
            listener: The function to call. An exception that it raises is logged.
        Raises:
            TopicError: ``type`` is not a valid topic or pattern.
        """

    def remove_event_listener(self, type: str, listener: Listener) -> None:
        """Stop calling a listener for one event type. An unknown listener is ignored.

        Args:
            type: The type or pattern with which the listener was added.
            listener: The function to remove.
        """

    def dispatch_event(self, event: Event, *, reliable: bool = True) -> bool:
        """Send an event without waiting for its delivery.

        Args:
            event: The event to send.
            reliable: If False, the event may be lost or reordered.
        Returns:
            False if the send queue is full and the event was not sent. ``DRAIN`` is emitted when the queue has capacity
            again, or ``CLOSE`` if the target ends first.
        Raises:
            TopicError: The event's type is not a valid topic.
            EventTooLarge: The encoded event exceeds the frame or datagram limit.
            ValueError: The event cannot be serialised as JSON, or has one of the local types.
            Closed: The target is closed.
            ConnectionLost: The target has lost its connection.
        """


class Close(NamedTuple):
    """A description of how an event target ended, which is the ``detail`` of its ``CLOSE`` event."""

    code: int | None
    """The close code, or None if the connection failed without one."""
    reason: str
    """The explanation that accompanied the closing of the event target's connection. It may be empty."""
    remote: bool
    """Whether the peer ended the connection."""
    error: BrokerError | None
    """The failure that ended the event target. It is None if the target was closed locally, or by the peer
    with code 0."""


@lru_cache(TYPE_CACHE_SIZE)
def _check_topic(type: str) -> None:
    if not type.startswith(RESERVED_PREFIXES):
        check_topic(type)


def check_event(event: Event) -> None:
    """Check that an event may be dispatched. Raise TopicError unless its type is a topic or a protocol message type,
    and ValueError if it is a type that only the event target itself emits (``ERROR``, ``CLOSE`` or ``DRAIN``)."""
    if event.type in LOCAL_TYPES:
        raise ValueError(f"{event.type} cannot be dispatched: only the event target itself emits this type")
    _check_topic(event.type)


def closed_error(close: Close | None) -> BrokerError:
    """Return the exception to raise when an event is dispatched to an event target that is closing or closed."""
    if close is not None and isinstance(close.error, ConnectionLost):
        return ConnectionLost(str(close.error), close_code=close.code, reason=close.reason)
    return Closed(
        f"the event target is closed: {close.reason}" if close and close.reason else "the event target is closed"
    )


def too_large_error(type: str, size: int, limit: int) -> EventTooLarge:
    """Return the exception to raise for an event whose encoded ``size`` exceeds the frame ``limit``, both in bytes."""
    return EventTooLarge(
        f"the event {type} is {size} bytes as a frame and the limit is {limit}; send less, or a reference to it",
        size=size,
        limit=limit,
    )


class ListenerTable:
    """The listeners of one event target, by event type or pattern. The listeners of a type are called synchronously, in
    the order in which they were added."""

    __slots__ = ("_exact", "_patterns")

    def __init__(self) -> None:
        # The tuples are immutable, so a listener may add and remove listeners while an event is being emitted.
        self._exact: dict[str, tuple[Listener, ...]] = {}
        self._patterns: dict[str, tuple[Listener, ...]] = {}

    def __len__(self) -> int:
        return sum(len(listeners) for table in (self._exact, self._patterns) for listeners in table.values())

    def __contains__(self, type: str) -> bool:
        return type in self._exact or type in self._patterns

    def add(self, type: str, listener: Listener) -> bool:
        """Add a listener for an event type or pattern, and return False if it was already registered."""
        if not type.startswith(RESERVED_PREFIXES):
            check_pattern(type)
        table = self._table(type)
        before = table.get(type, ())
        if listener in before:
            return False
        table[type] = (*before, listener)
        return True

    def remove(self, type: str, listener: Listener) -> bool:
        """Remove a listener of an event type or pattern, and return False if it was not registered."""
        table = self._table(type)
        before = table.get(type, ())
        after = tuple(other for other in before if other != listener)
        if after:
            table[type] = after
        elif before:
            del table[type]
        return len(after) < len(before)

    def emit(self, event: Event) -> None:
        """Call every listener that matches an event. An exception is logged, and affects neither the other listeners
        nor the connection."""
        for listener in self._exact.get(event.type, ()):
            if listener in self._exact.get(event.type, ()):  # an earlier listener may have removed it
                _call(listener, event)
        if self._patterns and not event.type.startswith(RESERVED_PREFIXES):
            for pattern, listeners in list(self._patterns.items()):
                if matches(pattern, event.type):
                    for listener in listeners:
                        if listener in self._patterns.get(pattern, ()):
                            _call(listener, event)

    def _table(self, type: str) -> dict[str, tuple[Listener, ...]]:
        return self._patterns if "*" in type or ">" in type else self._exact


def _call(listener: Listener, event: Event) -> None:
    try:
        listener(event)
    except Exception:
        log.exception("a listener of %s raised an exception", event.type)
