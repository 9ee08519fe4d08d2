"""A fake hub that drives a spoke's subscriptions without a network, and access to the spoke's internals for tests."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from broker import Spoke
from broker.events import Event
from broker.protocol.codec import encode
from broker.protocol.registration import Registration
from broker.protocol.topics.sequence import SequenceLimits
from broker.protocol.wire import BEGIN, STARTS
from broker.runtime.clock import Clock, SystemClock
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.subscription import Subscription

T, A, E = "t", "a" * 64, "0" * 16
"""The default topic, publisher and epoch."""
HUB, INCARNATION = "h" * 64, "l"


def events(first: int, last: int) -> list[Event]:
    """Return consecutive events of the default sequence. The payload of each is its sequence number."""
    return [Event(T, seq, {"author": A, "epoch": E, "seq": seq}) for seq in range(first, last + 1)]


def row(first: int, newest: int, *, topic: str = T, author: str = A) -> list[Any]:
    """Return one row of a ``topic.begin`` message."""
    return [topic, author, E, first, newest]


class FakeHub:
    """Records the control messages of a subscription manager, and sends it whatever the test asks for."""

    def __init__(self, *, reports_starts: bool = True, clock: Clock | None = None) -> None:
        self.received: list[tuple[str, Any]] = []
        self.manager = SubscriptionManager(
            lambda type, detail: self.received.append((type, detail)), clock or SystemClock()
        )
        self._capabilities = (BEGIN,) if reports_starts else ()
        self.connect()

    def connect(self) -> None:
        registration = Registration(operations=(), capabilities=self._capabilities)
        self.manager.on_hub_connected(ConnectedHub(HUB, registration, 1 << 20))

    def subscribe(self, *patterns: str, since: Any = None, bound: int = 4_096, replied: bool = True) -> Subscription:
        """Start a subscription. If ``replied``, the hub has already answered that there are no earlier events."""
        subscription = Subscription(
            patterns or (T,),
            since=since,
            policy="block",
            patience=2.0,
            bound=bound,
            owner=self.manager,
            gap_patience=self.manager.repair_delays,
        )
        self.manager.begin(subscription)
        if replied:
            self.reply()
        return subscription

    def send(self, events: list[Event]) -> None:
        frames, at = [encode(*event) for event in events], 0
        while at < len(frames):
            at += self.manager.on_event(events[at], frames, at)

    def send_begin(self, *rows: list[Any], **fields: Any) -> None:
        """Send ``topic.begin``. With only a ``mark``, it means that the hub has sent everything that it had."""
        self.manager.on_begin({"at": list(rows), **fields} if rows or "tag" in fields else fields)

    def send_start(self, subscription: Subscription, first: int) -> None:
        """Name the default sequence, which the replies have omitted."""
        self.manager.controls[STARTS]({"subscription": subscription.tag, "at": [[T, A, E, first]]})

    def reply(self, *rows: list[Any], mark: int = 1, **fields: Any) -> None:
        """Answer the oldest open request."""
        tag = next(iter(self.manager._requests))
        self.send_begin(*rows, tag=tag, mark=[INCARNATION, mark], **fields)

    def requested_since(self) -> list[Any]:
        """Return the ``since`` field of each subscribe request so far."""
        return [detail["since"] for type, detail in self.received if type == "__subscribe"]


async def read(subscription: Subscription) -> list[Any]:
    """Empty a subscription's queue without waiting, and return the payloads."""
    return [event.detail for event in subscription._unread.pop_all_events()]


def retained_bytes(spoke: Spoke, epochs: Mapping[str, str]) -> int:
    """Return the bytes of acknowledged events that a spoke can send again, given the epoch of each topic."""
    publications = (spoke._publisher.publication_of(topic, epoch) for topic, epoch in epochs.items())
    return sum(publication.retained_bytes for publication in publications)


def limit_sequences(subscription: Subscription, count: int) -> None:
    """Make a subscription track ``count`` sequences, and remember as many more."""
    subscription._sequences._limits = SequenceLimits(trackers=count, parked=count)
