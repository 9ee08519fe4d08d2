"""A fake hub that drives a spoke's subscriptions without a network, and access to the spoke's internals for tests."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import pytest

from broker import Spoke
from broker.events import Event
from broker.hub.store.blocks import frames_in_order
from broker.protocol.codec import decode, encode
from broker.protocol.registration import Registration
from broker.protocol.topics.sequence import SequenceLimits
from broker.protocol.wire import HUB_CAPABILITY, STARTS
from broker.runtime.clock import Clock, SystemClock
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.subscription import Subscription
from tests.rig import a_hub, spokes

T, A, E = "t", "a" * 64, "0" * 16
"""The default topic, publisher and epoch."""
HUB, INCARNATION = "h" * 64, "l"
ACCESS = {
    "default": ["app"],
    "scopes": {"app": {"publish": ["ok.*"], "subscribe": [">"], "call": ["hub.*"]}, "all": {"publish": [">"]}},
}


def events(first: int, last: int) -> list[Event]:
    """Return consecutive events of the default sequence. The payload of each is its sequence number."""
    return [Event(T, seq, {"author": A, "epoch": E, "seq": seq}) for seq in range(first, last + 1)]


def row(first: int, newest: int, *, topic: str = T, author: str = A) -> list[Any]:
    """Return one row of a ``topic.begin`` message."""
    return [topic, author, E, first, newest]


class FakeHub:
    """Records the control messages of a subscription manager, and sends it whatever the test asks for."""

    def __init__(self, *, is_plain: bool = False, clock: Clock | None = None) -> None:
        self.received: list[tuple[str, Any]] = []
        self.manager = SubscriptionManager(
            lambda type, detail: self.received.append((type, detail)), clock or SystemClock()
        )
        self._capabilities = () if is_plain else (HUB_CAPABILITY,)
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


@asynccontextmanager
async def restricted():
    """Yield a hub and a spoke that may publish on ``ok.*`` only."""
    async with a_hub(access=ACCESS) as hub, spokes(hub.ticket, "pub") as (spoke,):
        yield hub, spoke


def grant_all(hub, spoke):
    secret, _ = hub.router.admission.create_invite(("all",), 60)
    assert hub.router.admission.redeem(spoke.node_id, secret)


async def stored(hub):
    """Return the events in a hub's log, in its order."""
    store, frames, start = hub.router.store, [], 0
    while start < store.head:
        read = asyncio.get_running_loop().create_future()
        store.read_log(list(store.topics.values()), start, 1 << 20, read.set_result)
        page = await read
        frames += frames_in_order(page.runs)
        start = page.end
    return [decode(frame) for frame in frames]


async def numbers(hub):
    return [event.detail[0] for event in await stored(hub)]


def frame(seq, detail=0, topic=T, **meta):
    return encode(topic, detail, {"author": A, "epoch": E, "seq": seq, **meta})


def take(hub, frames):
    at = 0
    while at < len(frames):
        at += hub.manager.on_event(decode(frames[at], Event), frames, at)


@contextmanager
def throttling(hub, topic):
    """Make a hub hold a topic's events in its ingress throttle."""
    hub.router.topics.get_or_open(topic).credit = 0
    with pytest.MonkeyPatch.context() as patch:
        for question in ("credit", "capacity"):
            patch.setattr(hub.router.bursts, question, lambda state, *_: 0 if state.topic == topic else 1 << 20)
        yield
