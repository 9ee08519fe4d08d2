"""The event target for a connection to a peer, over any transport. It encodes and decodes JSON, calls listeners, and
subscribes at the peer to each topic that has a listener.

Nothing is delivered until the event loop iteration after the first listener was added. Add related listeners without
awaiting in between, so that none of them misses an event.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Protocol, Self

from broker.errors import FrameError
from broker.protocol.codec import decode, encode
from broker.protocol.wire import RESERVED_PREFIXES, CloseCode
from broker.runtime.owner_loop import OwnerLoop
from broker.targets.event_target import (
    CLOSE,
    DRAIN,
    ERROR,
    LOCAL_TYPES,
    Close,
    Event,
    Listener,
    ListenerTable,
    check_event,
    closed_error,
    too_large_error,
)

__all__ = ["FrameTransport", "Receiver", "RemoteEventTarget"]

MAX_PATTERNS_PER_MESSAGE = 256
"""Maximum number of topic patterns in one ``__subscribe`` message to the peer. 256 of the longest topics take 64 KiB,
far below the frame limit."""


class Receiver(Protocol):
    """The callbacks through which a connection passes its input to an event target. None is called before
    :meth:`FrameTransport.listen` or after ``on_closed``."""

    def on_frames(self, frames: list[bytes]) -> None: ...
    def on_datagram(self, payload: bytes) -> None: ...
    def on_drained(self) -> None: ...
    def on_closed(self, close: Close) -> None: ...


class FrameTransport(Protocol):
    """One connection that carries an event target's frames. ``send`` returns False if its queue is full, and the
    receiver's ``on_drained`` is called when it has capacity again.

    An implementation whose ``send`` and ``send_datagram`` are thread-safe may set ``sends_from_any_thread`` to True.
    """

    max_frame_bytes: int

    @property
    def node_id(self) -> str: ...
    def attach(self, receiver: Receiver) -> None: ...
    def listen(self) -> None: ...
    def send(self, payload: bytes) -> bool: ...
    def send_datagram(self, payload: bytes) -> None: ...
    def fail(self, error: FrameError) -> None:
        """Close the connection immediately because the peer violated the protocol."""

    async def end(self, code: int, reason: str) -> None:
        """Close the connection once the queued frames have been sent, or after a second, and wait until it
        has ended."""


class RemoteEventTarget:
    """An :class:`~broker.targets.event_target.EventTarget` that exchanges events with a peer over a connection that it
    owns."""

    def __init__(self, transport: FrameTransport, *, subscribe: bool) -> None:
        self._transport = transport
        self._subscribe = subscribe
        self._listeners = ListenerTable()
        self._subscribed: set[str] = set()
        # Patterns that gained their first or lost their last listener since the peer was notified (an ordered set).
        self._unsynced: dict[str, None] = {}
        self._close: Close | None = None
        self._closing = False
        self._listening = False
        self._owner = OwnerLoop("this event target").claim()
        self._sends_from_any_thread: bool = getattr(transport, "sends_from_any_thread", False)
        transport.attach(self)

    @property
    def remote_node_id(self) -> str:
        """The peer's NodeId: its Ed25519 public key. Over iroh, the handshake has proven it."""
        return self._transport.node_id

    @property
    def closed(self) -> Close | None:
        """A description of how the event target ended, or None while it is open."""
        return self._close

    def add_event_listener(self, type: str, listener: Listener) -> None:
        self._owner.call(partial(self._add, type, listener))

    def remove_event_listener(self, type: str, listener: Listener) -> None:
        self._owner.call(partial(self._remove, type, listener))

    def _add(self, type: str, listener: Listener) -> None:
        if not self._listeners.add(type, listener):
            return
        if self._close is not None and type == CLOSE:
            listener(Event(CLOSE, self._close))
        if not self._listening:
            self._listening = True
            self._transport.listen()
        self._on_listeners_changed(type)

    def _remove(self, type: str, listener: Listener) -> None:
        if self._listeners.remove(type, listener):
            self._on_listeners_changed(type)

    def dispatch_event(self, event: Event, *, reliable: bool = True) -> bool:
        if self._sends_from_any_thread or not self._owner.is_foreign():
            return self._dispatch(event, reliable)
        return self._owner.call(partial(self._dispatch, event, reliable))

    def _dispatch(self, event: Event, reliable: bool) -> bool:
        check_event(event)
        if self._closing or self._close is not None:
            raise closed_error(self._close)
        payload = encode(event.type, event.detail, event.meta)
        if not reliable:
            self._transport.send_datagram(payload)
            return True
        if len(payload) > self._transport.max_frame_bytes:
            raise too_large_error(event.type, len(payload), self._transport.max_frame_bytes)
        return self._transport.send(payload)

    async def close(self, code: int = CloseCode.NORMAL, reason: str = "") -> None:
        """Send the queued events, and then close the connection with a close code and reason. A second call does
        nothing."""
        if self._close is None:
            if self._owner.is_foreign():
                return await self._owner.run_anywhere(partial(self.close, code, reason), may_wait=True)
            self._closing = True
            await self._transport.end(code, reason)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # Callbacks from the connection (Receiver).

    def on_frames(self, frames: list[bytes]) -> None:
        for frame in frames:
            if self._close is not None:
                return  # a listener closed it
            try:
                message = decode(frame)
            except FrameError as error:
                self._transport.fail(error)
                return
            self._deliver(Event(*message))

    def on_datagram(self, payload: bytes) -> None:
        try:
            message = decode(payload)
        except FrameError as error:
            # Datagrams are unreliable anyway, so report a malformed one and keep the connection.
            self._listeners.emit(Event(ERROR, error))
        else:
            self._deliver(Event(*message))

    def on_drained(self) -> None:
        self._sync_subscriptions()
        self._listeners.emit(Event(DRAIN))

    def on_closed(self, close: Close) -> None:
        self._close = close
        self._unsynced.clear()
        if close.error is not None:
            self._listeners.emit(Event(ERROR, close.error))
        self._listeners.emit(Event(CLOSE, close))

    # Internals.

    def _deliver(self, event: Event) -> None:
        if event.type in LOCAL_TYPES:
            error = {"code": "UNKNOWN_TYPE", "message": "this type is local and must not be sent", "about": event.type}
            # If the peer does not read and the queue is full, this reply is dropped.
            self._transport.send(encode("hub.error", error))
        else:
            self._listeners.emit(event)

    def _on_listeners_changed(self, type: str) -> None:
        """Subscribe or unsubscribe at the peer if a topic has gained its first listener or lost its last one."""
        if (
            self._subscribe
            and not type.startswith(RESERVED_PREFIXES)
            and (type in self._listeners) != (type in self._subscribed)
        ):
            self._unsynced[type] = None
            self._sync_subscriptions()

    def _sync_subscriptions(self) -> None:
        """Send ``__subscribe`` and ``__unsubscribe`` to the peer for the topic patterns that have gained their first
        listener or lost their last. Changes that do not fit into the send queue are sent when it has drained."""
        if self._closing or self._close is not None:
            return
        for patterns in _chunks(self._unsynced):
            added = [pattern for pattern in patterns if pattern in self._listeners and pattern not in self._subscribed]
            removed = [
                pattern for pattern in patterns if pattern not in self._listeners and pattern in self._subscribed
            ]
            if added and not self._transport.send(encode("__subscribe", {"topics": added})):
                return
            self._subscribed.update(added)
            if removed and not self._transport.send(encode("__unsubscribe", {"topics": removed})):
                return
            self._subscribed.difference_update(removed)
            for pattern in patterns:
                del self._unsynced[pattern]


def _chunks(patterns: dict[str, None]) -> Iterator[list[str]]:
    while chunk := list(islice(patterns, MAX_PATTERNS_PER_MESSAGE)):
        yield chunk
