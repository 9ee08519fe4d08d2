"""A spoke batches the events that it publishes into a swarm while the hub is late to acknowledge, but never
for long."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from random import Random
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from broker.hub.spokes.registrations import CAPABILITIES, GOSSIP_CAPABILITIES
from broker.protocol.gossip.batching import ACK_SLACK, MAX_DELAY
from broker.protocol.messages import AckMessage
from broker.protocol.registration import Registration
from broker.runtime.clock import SystemClock
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.publisher import Published, Publisher
from tests.rig import until

TOPIC = "t"
MESSAGE_BYTES = 4_096
NEAR = 0.002
"""Seconds that an acknowledgement takes, on the test's clock."""


class Swarm:
    """A fake swarm that records the range of sequence numbers of each batch."""

    def __init__(self) -> None:
        self.given: list[range] = []

    def is_open(self, topic: str) -> bool:
        return True

    def publish(self, topic: str, epoch: str, first_seq: int, frames: list[bytes]) -> bool:
        self.given.append(range(first_seq, first_seq + len(frames)))
        return True

    def message_bytes(self, topic: str) -> int:
        return MESSAGE_BYTES

    def max_event_bytes(self, topic: str) -> int:
        """Allow no more than one message, so that a small event stands for one that is too large for chunks."""
        return MESSAGE_BYTES


class Author:
    """A publisher that is connected and in a swarm, on a clock that the test moves."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.swarm, self.control = 100.0, Swarm(), list[Any]()
        self.streamed, self.room = [], True
        clock = SystemClock()
        monkeypatch.setattr(clock, "monotonic", lambda: self.now)
        link = SimpleNamespace(
            send_topics=self._send,
            control=lambda kind, detail: self.control.append(kind),
            clock=clock,
            rng=Random(1),
            max_frame_bytes=1 << 20,
            node_id="author",
            hub_is_plain=False,
        )
        self.publisher = Publisher(link, self.swarm)
        self.publisher.on_hub_connected(
            ConnectedHub(
                "hub", Registration(operations=(), capabilities=(*CAPABILITIES, *GOSSIP_CAPABILITIES)), 1 << 20
            )
        )

    def _send(self, frames: list[bytes]) -> bool:
        if self.room:
            self.streamed += [orjson.loads(frame)["meta"]["seq"] for frame in frames]
        return self.room

    async def publish(self, detail: Any = None) -> Published:
        """Publish an event, and let the event loop run once."""
        place = await self.publisher.publish(TOPIC, detail, timeout=1.0)
        await asyncio.sleep(0)
        return place

    async def acknowledge(self, place: Published) -> None:
        self.publisher.on_ack(AckMessage(TOPIC, place.epoch, place.seq, 512).to_json())
        await asyncio.sleep(0)

    async def is_late(self) -> Published:
        """Publish two events, and let the second stay unacknowledged for long enough to count as late."""
        first = await self.publish()
        self.now += NEAR
        await self.acknowledge(first)
        second = await self.publish()
        assert self.swarm.given == [range(1, 2), range(2, 3)]
        self.now += 2 * NEAR + 2 * ACK_SLACK
        return second


@pytest.fixture
async def author(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Author]:
    author = Author(monkeypatch)
    yield author
    author.publisher.close()


async def test_lone_events_are_not_held(author: Author) -> None:
    for seq in range(1, 20):
        place = await author.publish()
        assert author.swarm.given[-1] == range(seq, seq + 1)
        author.now += NEAR
        await author.acknowledge(place)
        author.now += 1.0


async def test_events_batched_while_the_hub_is_late_are_sent_together_on_its_ack(author: Author) -> None:
    late = await author.is_late()
    for _ in range(3):
        await author.publish()
    assert len(author.swarm.given) == 2
    await author.acknowledge(late)
    assert author.swarm.given[2:] == [range(3, 6)]


async def test_a_delayed_batch_is_sent_soon_without_an_ack(author: Author) -> None:
    await author.is_late()
    for turn in (0, 2):
        await author.publish()
        await author.publish()
        assert author.swarm.given[-1].stop == 3 + turn
        author.now += MAX_DELAY
        await until(lambda turn=turn: author.swarm.given[-1] == range(3 + turn, 5 + turn))  # type: ignore[misc]
    assert author.publisher.unacknowledged == 5


async def test_a_full_message_is_not_delayed(author: Author) -> None:
    await author.is_late()
    await author.publish("x" * (MESSAGE_BYTES // 2))
    assert len(author.swarm.given) == 2
    await author.publish("x" * MESSAGE_BYTES)
    assert author.swarm.given[2:] == [range(3, 5)]


async def test_without_a_hub_nothing_waits(author: Author) -> None:
    await author.is_late()
    author.publisher.on_hub_disconnected()
    await author.publish()
    assert author.swarm.given[-1] == range(3, 4)


async def test_a_delayed_batch_is_sent_on_close(author: Author) -> None:
    await author.is_late()
    await author.publish()
    author.publisher.close()
    assert author.swarm.given[2:] == [range(3, 4)]


async def test_the_stream_of_large_events_has_no_gap_and_nothing_twice(author: Author) -> None:
    large = "x" * MESSAGE_BYTES
    await author.acknowledge(await author.publish())
    for detail, room in ((None, True), (large, True), (large, False), (None, True), (large, True), (None, True)):
        author.room = room
        await author.publish(detail)
    assert author.streamed == [2, 3, 4, 5, 6]
