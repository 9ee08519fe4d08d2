"""Helpers for the tests of spokes in swarms: a hub whose topics use gossip, readers, and access to a
spoke's internals."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from broker import Hub, Spoke, SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.protocol.wire import CloseCode
from broker.spoke import Subscription
from broker.spoke.gossip.repairs import RepairResponder
from broker.spoke.gossip.swarms import SpokeSwarms
from broker.spoke.link.link import Link
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.publisher import Publisher
from tests.rig import FAST, TIMEOUT, a_hub, until

TOPIC = "flood"
NO_GOSSIP = SpokeOptions(backoff_first=0.01, backoff_most=0.05, gossip=False)
SLOW = SpokeOptions(backoff_first=1.0, backoff_most=2.0)


class Reader:
    """Reads a subscription for as long as the test lasts."""

    def __init__(self, events: Subscription) -> None:
        self.events, self.details = events, list[Any]()
        self.task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for event in self.events:
            self.details.append(event.detail)

    async def expect(self, expected: Iterable[Any], patience: float = 2 * TIMEOUT) -> None:
        """Wait until the expected details have arrived, and assert that they came in order with nothing else."""
        wanted = list(expected)
        try:
            await until(lambda: len(self.details) >= len(wanted), patience)
        except TimeoutError:
            missing = [verdict.missing for verdict in self.events.verdicts]
            raise AssertionError(f"{len(self.details)} of {len(wanted)} came; missing: {missing}") from None
        assert self.details == wanted


@asynccontextmanager
async def reading(
    spoke: Spoke, topic: str = TOPIC, *, carrier: str = "gossip", since: Any = None, max_block: float = TIMEOUT
) -> AsyncIterator[Reader]:
    async with spoke.subscribe(topic, carrier=carrier, since=since, max_block=max_block) as events:
        reader = Reader(events)
        try:
            yield reader
        finally:
            reader.task.cancel()
            await asyncio.gather(reader.task, return_exceptions=True)


@asynccontextmanager
async def swarm_of(count: int, *, topic: str = TOPIC, **config: Any) -> AsyncIterator[tuple[Hub, list[Spoke]]]:
    """Yield a hub whose topics use gossip, and connected spokes that are in no swarm yet."""
    topics = {"carrier": "gossip"} | config.pop("topics", {})
    async with a_hub(topics=topics, **config) as hub, AsyncExitStack() as stack:
        spokes = [
            await stack.enter_async_context(connect(hub.ticket, name=f"s{n}", options=FAST, timeout=TIMEOUT))
            for n in range(count)
        ]
        yield hub, spokes


async def publish(spoke: Spoke, details: Iterable[Any], topic: str = TOPIC, *, carrier: str = "gossip") -> None:
    for number, detail in enumerate(details):
        await spoke.publish(topic, detail, carrier=carrier, timeout=TIMEOUT)
        if number % 64 == 63:
            await asyncio.sleep(0)


def sent(spoke: Spoke) -> int:
    """Return the number of events that a spoke has sent into swarms."""
    return spoke.gossip_counts().get("events_out", 0)


async def until_gossiped(publisher: Spoke, member: Spoke, count: int) -> None:
    """Wait until a member has a publisher's first events by gossip.

    A reader cannot tell: the hub sends a new member the events by stream too, and that copy may arrive first.
    """
    epoch = outbox_of(publisher).publication.epoch

    def has_all() -> bool:
        numbers = set[int]()
        for batch in swarms_of(member).batches(TOPIC, publisher.node_id, epoch, 1, count, 1_000_000):
            _, _, first, frames = ext.open_batch(TOPIC, batch, swarms_of(member).hubs(TOPIC))
            numbers.update(range(first, first + len(frames)))
        return numbers.issuperset(range(1, count + 1))

    await until(has_all)


@asynccontextmanager
async def without_hub(hub, *spokes):
    """Keep spokes from their hub, which goes on running. Their swarms stay, and they reconnect afterwards."""
    with ExitStack() as stack:
        for spoke in spokes:
            stack.enter_context(patch.object(spoke._link._dialler, "_dial", lambda _ticket: asyncio.sleep(0.01)))
            for peer in list(hub.router.sessions.by_node[spoke.node_id]):
                hub.router.close(peer, CloseCode.INTERNAL, "cut by a test")
        await until(lambda: not any(spoke.connected for spoke in spokes))
        yield
    await until(lambda: all(spoke.connected for spoke in spokes))


def stop_receiving(spoke: Spoke) -> None:
    """Stop handling the spoke's incoming messages, as if its program had hung."""
    spoke._link._bound.detach()


def resume_receiving(spoke: Spoke) -> None:
    from broker.runtime.ffi import attach

    assert spoke._link.endpoint is not None
    attach(spoke._link.endpoint, spoke._link, spoke._swarms)


# -- access to a spoke's internals


def swarms_of(spoke: Spoke) -> SpokeSwarms:
    return spoke._swarms


def known_topics(spoke: Spoke) -> set[str]:
    """Return the topics whose swarms a spoke is in or asks for."""
    return set(spoke._swarms._topics)


def responder_of(spoke: Spoke) -> RepairResponder:
    return spoke._repairs


def link_of(spoke: Spoke) -> Link:
    return spoke._link


def publisher_of(spoke: Spoke) -> Publisher:
    return spoke._publisher


def subscriptions_of(spoke: Spoke) -> SubscriptionManager:
    return spoke._subscriptions


def outbox_of(spoke: Spoke, topic: str = TOPIC) -> Any:
    """Return the publisher's outbox for a topic."""
    return spoke._publisher._boxes[topic]


def peer_connection_ids(spoke: Spoke) -> list[int]:
    """Return the spoke's open connections to other spokes."""
    return list(spoke._link.peer_connections._handlers)


def set_publish_limits(spoke: Spoke, **limits: int) -> None:
    """Change the buffer limits for topics that the spoke publishes to from now on."""
    spoke._publisher._limits = replace(spoke._publisher._limits, **limits)


def inject_control(spoke: Spoke, type: str, detail: Any) -> None:
    """Handle a control message as if the hub had sent it."""
    spoke._runtime.controls[type](detail)


def inject_frame(spoke: Spoke, frame: bytes) -> None:
    """Handle a frame as if the hub had sent it."""
    assert spoke._link.conn is not None
    spoke._link.frames(spoke._link.conn, [frame])
    spoke._link.batch_done(1)


def capture_repair_responses(
    spoke: Spoke, send: Callable[[list[bytes]], bool], control: Callable[[str, Any], None]
) -> None:
    """Divert the spoke's responses to the hub's repair requests."""
    spoke._repairs._send, spoke._repairs._control = send, control


def exhaust_repair_rate(spoke: Spoke) -> None:
    """Put the spoke 1,000 bytes over its rate limit for repair responses."""
    spoke._repairs._tokens = -1_000.0


@contextmanager
def deaf(spoke: Spoke) -> Iterator[None]:
    """Drop the batches that a spoke receives by gossip, as in an overrun. Heads still arrive."""
    take = swarms_of(spoke).accept_batch
    swarms_of(spoke).accept_batch = lambda *_batch, **_how: None  # type: ignore[method-assign]
    try:
        yield
    finally:
        swarms_of(spoke).accept_batch = take  # type: ignore[method-assign]
