"""Holds the subscribe requests whose reply needs a look-up in the store."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from broker.hub.sessions import Sessions
from broker.hub.topics.compact_positions import Continuations
from broker.protocol.topics.positions import Origin, SequenceStart
from broker.protocol.wire import CloseCode

__all__ = ["SubscribeQueue", "SubscribeRequest"]

MAX_WAITING_BYTES: Final = 32 * 1024 * 1024
"""Maximum estimated size of one connection's subscribe requests that wait for the store. Beyond it the connection is
closed, and the spoke reconnects and subscribes again."""


@dataclass(slots=True, kw_only=True)
class SubscribeRequest:
    """A subscribe request that has not been answered yet.

    Attributes:
        tag: Echoed in the reply.
        supports_begin: The subscriber understands ``topic.begin``. Any other is sent ``topic.head`` instead.
        supports_starts: The subscriber understands ``topic.starts``, so the reply may omit departed publishers.
        from_last: The subscription began at the last values, and can do without departed publishers too.
        overtakes: The request is answered before earlier ones of its connection.
        resubscribe: The subscriber already knows the sequences that existed at its watermark.
        settle: The subscription has started on this connection, and only wants the reply. Its streams and swarms
            already carry all its events, so they are not rewound.
        only: The topic that has stopped arriving by gossip. No other needs to be rewound.
        missing: By topic, the first event that the subscription knows it lacks.
        refused: The request had further patterns, which were invalid, or refused by access control or a limit.
        found: By topic, the start that a look-up has found: its topic index, and the sequences' ranges from there on.
        continuations: Where sequences continue, if the subscriber's positions leave some out.
        firsts: By topic, publisher and epoch, the first number after the watermark, if it was looked up.
        gap: The reason code of unknown history, if a look-up has found some.
        is_restored: Whether that look-up reaches back to before the store lost events.
    """

    peer: int
    patterns: list[str]
    since: Any
    tag: str | None
    supports_begin: bool
    supports_starts: bool = False
    from_last: bool = False
    overtakes: bool = False
    resubscribe: bool
    settle: bool
    only: str | None = None
    missing: dict[str, Origin] = field(default_factory=dict)
    refused: bool
    found: dict[str, tuple[int, list[SequenceStart]]] = field(default_factory=dict)
    continuations: Continuations | None = None
    firsts: dict[tuple[str, str, str], int] = field(default_factory=dict)
    gap: str = ""
    is_restored: bool = False

    @property
    def subscription(self) -> str:
        """The id that the requests of one subscription share: their tag up to the first colon."""
        return (self.tag or "").partition(":")[0]

    def rewinds(self, topic: str, *, is_under_way: bool) -> bool:
        """Return whether a topic is sent again from the request's position, although it may be under way already."""
        return not is_under_way or (not self.settle and self.only in (None, topic))

    @property
    def size(self) -> int:
        """An estimate of the bytes that the request holds."""
        positions = sum(map(len, self.since.values())) + len(self.since) if isinstance(self.since, dict) else 0
        return 1_024 + sum(64 + len(pattern) for pattern in self.patterns) + 256 * (positions + len(self.missing))


class SubscribeQueue:
    """Answers each connection's subscribe requests in order, each after the store look-up that it needs.

    Args:
        look_up: Completes a request, and calls its second argument, either immediately or later.
        answer: Replies to a request and starts its delivery.
    """

    def __init__(
        self,
        sessions: Sessions,
        look_up: Callable[[SubscribeRequest, Callable[[], None]], None],
        answer: Callable[[SubscribeRequest], None],
    ) -> None:
        self._sessions = sessions
        self._look_up = look_up
        self._answer = answer
        self._waiting: dict[int, deque[SubscribeRequest]] = {}
        """By connection, the request that is being looked up, followed by those behind it."""
        self._bytes: dict[int, int] = {}

    def add(self, request: SubscribeRequest) -> None:
        """Answer a request in its turn. One that starts from now does not wait, as it would miss events meanwhile."""
        peer = request.peer
        if request.since is None:
            request.overtakes = peer in self._waiting
            self._answer(request)
        elif (waiting := self._waiting.get(peer)) is None:
            self._waiting[peer], self._bytes[peer] = deque([request]), request.size
            self._serve(peer, self._waiting[peer])
        elif self._bytes[peer] > MAX_WAITING_BYTES:
            self._sessions.close(peer, CloseCode.LIMIT, f"{len(waiting)} subscribe requests wait for the hub's store")
        else:
            waiting.append(request)
            self._bytes[peer] += request.size

    def _serve(self, peer: int, waiting: deque[SubscribeRequest]) -> None:
        """Answer a connection's requests until one has to wait for the store."""
        is_deferred = False

        def done() -> None:
            if self._waiting.get(peer) is waiting:
                self._bytes[peer] -= waiting[0].size
                self._answer(waiting.popleft())
                if is_deferred:
                    self._serve(peer, waiting)

        while waiting:
            request = waiting[0]
            self._look_up(request, done)
            if waiting and waiting[0] is request:
                is_deferred = True
                return
        self.on_disconnected(peer)

    def on_disconnected(self, peer: int) -> None:
        """Forget a connection's waiting requests."""
        self._waiting.pop(peer, None)
        self._bytes.pop(peer, None)
