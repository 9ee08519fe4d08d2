"""A real hub compresses what it sends into a swarm of real spokes, as long as all members can read that."""

from __future__ import annotations

import pytest

from broker import Hub
from broker.protocol.wire import COMPRESSED_GOSSIP
from broker.spoke import runtime
from tests.ext.rig import AUTHOR, batch, raw
from tests.ext.swarms import compressed
from tests.hub.gossip.rig import event, gossip_peers
from tests.rig import TIMEOUT, MetricValues, spokes, until
from tests.spoke.gossip.rig import TOPIC, publish, reading, swarm_of

pytestmark = pytest.mark.timeout(60)

TEXT = "x" * 10_000


def saved(hub: Hub) -> float:
    return MetricValues(hub)("swarm_compression_saved_bytes_total", direction="out")


@pytest.mark.slow
async def test_the_hub_compresses_except_while_a_member_lacks_the_capability(monkeypatch: pytest.MonkeyPatch) -> None:
    async with swarm_of(2) as (hub, (a, b)), reading(b) as rb:

        async def broadcast() -> None:
            count = len(rb.details) + 1
            await publish(a, [TEXT], carrier="stream")
            await rb.expect([TEXT] * count)
            await until(lambda: b.gossip_counts()["events_in"] == count)

        await broadcast()
        before = saved(hub)
        assert b.gossip_counts()["compression_saved_bytes_in"] == before > 0.9 * len(TEXT)
        monkeypatch.setattr(runtime, "GOSSIP_CAPABILITIES", {*runtime.GOSSIP_CAPABILITIES} - {COMPRESSED_GOSSIP})
        async with spokes(hub.ticket, "old") as (old,):
            async with reading(old):
                await broadcast()
                await until(lambda: old.gossip_counts()["events_in"])
                assert saved(hub) == before
            while saved(hub) == before:
                await broadcast()


@pytest.mark.slow
async def test_a_damaged_compressed_batch_is_counted_and_repaired() -> None:
    async with (
        swarm_of(1) as (hub, (spoke,)),
        reading(spoke) as reader,
        gossip_peers(hub, "publisher", topic=TOPIC, secret=AUTHOR) as (publisher,),
    ):
        frames = [event(publisher.node_id, seq, topic=TOPIC) for seq in (1, 2, 3)]
        first, second, third = (compressed(batch(raw(frames[n]), first=n + 1, topic=TOPIC)) for n in range(3))
        for message in (first, second[:-1], third):
            publisher.swarms[TOPIC].relay(message)
        asked = await publisher.receive("topic.repair")
        assert (asked["from"], asked["to"]) == (2, 2)
        publisher.send_frames(frames[1])
        await reader.expect([1, 2, 3])
        assert await reader.events.settle(TIMEOUT) == "repaired(1)"
        assert MetricValues(hub)("swarm_bad_batches_total", reason="bad_compression") == 1
        assert spoke.gossip_counts()["bad_compression"] == 1
