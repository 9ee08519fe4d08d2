"""Large events by gossip, and topics that ``auto`` has moved to gossip: a real hub and real spokes on loopback."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from tests.ext.chunks import announcement, chunk
from tests.ext.rig import AUTHOR, EPOCH
from tests.hub.gossip.rig import event, gossip_peers
from tests.rig import TIMEOUT, MetricValues, a_hub, spokes, until
from tests.spoke.gossip.rig import TOPIC, publish, reading, sent, swarm_of

pytestmark = pytest.mark.timeout(120)

LARGE = "".join(f"{number:06}" for number in range(150_000))


@pytest.mark.parametrize("carrier", ["gossip", "stream"], ids=["from the publisher", "from the hub"])
async def test_a_large_event_by_gossip_is_complete_without_a_repair(carrier: str) -> None:
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c) as rc:
        await publish(a, ["before", LARGE, "after"], carrier=carrier)
        await a.flush(TIMEOUT)
        for spoke, reader in ((b, rb), (c, rc)):
            await reader.expect(["before", LARGE, "after"])
            assert await reader.events.settle(TIMEOUT) == "complete"
            await until(lambda spoke=spoke: spoke.gossip_counts()["events_in"] == 3)
            assert spoke.gossip_counts()["chunks_in"] > len(LARGE) // 32_768


@pytest.mark.slow
async def test_an_event_whose_chunks_never_complete_is_repaired_by_stream() -> None:
    async with (
        swarm_of(1) as (hub, (spoke,)),
        reading(spoke) as reader,
        gossip_peers(hub, "publisher", topic=TOPIC, secret=AUTHOR) as (publisher,),
    ):
        frame = event(publisher.node_id, 1, LARGE, topic=TOPIC)
        publisher.swarms[TOPIC].relay(chunk(frame, 0, 30_000, topic=TOPIC))
        publisher.swarms[TOPIC].relay(announcement(frame, topic=TOPIC))
        asked = await publisher.receive("topic.repair")
        assert (asked["epoch"], asked["from"], asked["to"]) == (EPOCH, 1, 1)
        assert (spoke.gossip_counts()["chunks_in"], reader.details) == (1, [])
        publisher.send_frames(frame)
        await reader.expect([LARGE])
        assert await reader.events.settle(TIMEOUT) in ("complete", "repaired(1)"), "by whether it had asked too"


@pytest.mark.slow
async def test_a_publisher_on_an_auto_topic_sends_by_stream_and_joins_the_swarm_when_the_hub_is_away() -> None:
    async with AsyncExitStack() as stack, AsyncExitStack() as hub_stack:
        hub = await hub_stack.enter_async_context(a_hub(topics={"cpu_deliveries": 1}))
        publisher, *subscribers = await stack.enter_async_context(spokes(hub.ticket, *(f"s{n}" for n in range(9))))
        readers = [await stack.enter_async_context(reading(one, carrier="auto")) for one in subscribers]
        count = 0
        while not all(one.gossip_counts().get("events_in") and one.carrier(TOPIC) == "gossip" for one in subscribers):
            await publisher.publish(TOPIC, count)
            count += 1
            await readers[0].expect(range(count))
        await publisher.flush(TIMEOUT)
        assert (publisher.carrier(TOPIC), sent(publisher), publisher.gossip_counts()["swarms"]) == ("stream", 0, 0)
        assert MetricValues(hub)("events_published_total") == count

        await hub_stack.aclose()
        await until(lambda: not publisher.connected)
        await publish(publisher, range(count, count + 50), carrier="auto")
        for reader in readers:
            await reader.expect(range(count + 50))
        assert (publisher.carrier(TOPIC), sent(publisher)) == ("gossip", 50)
