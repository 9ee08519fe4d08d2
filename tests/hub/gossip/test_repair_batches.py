"""The signed batches with which members answer the hub's requests for missing events."""

from __future__ import annotations

import base64

from broker.protocol.wire import CloseCode
from tests.hub.gossip.rig import EPOCH, GOSSIP, gossip_peers, mark_requested
from tests.rig import MetricValues, a_hub, until

LARGE = "x" * 40_000


async def test_a_batch_may_arrive_in_chunks_up_to_a_limit() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 3)
        await x.receive("topic.ack", seq=3)
        await until(lambda: y.swarms["a"].batches(x.node_id, EPOCH, 1, 3))
        (data, *_) = y.swarms["a"].batches(x.node_id, EPOCH, 1, 3)
        text = base64.b64encode(data).decode()
        swarm = hub.router.swarms.by_topic["a"]
        mark_requested(swarm, x.node_id)
        before = MetricValues(hub)("published_total", topic="a", carrier="gossip")
        duplicates = swarm.state.counters.duplicates
        y.send("topic.batch", {"topic": "a", "data": text[:99], "more": True})
        y.send("topic.batch", {"topic": "a", "data": text[99:200], "more": True})
        y.send("topic.batch", {"topic": "a", "data": text[200:]})
        y.send("topic.batch", {"topic": "a", "data": text[200:]})
        assert (await y.receive("hub.error"))["message"].startswith("topic.batch: "), "the second is half of one"
        assert swarm.state.counters.duplicates >= duplicates
        assert MetricValues(hub)("published_total", topic="a", carrier="gossip") == before
        for _ in range(4):
            y.send("topic.batch", {"topic": "a", "data": "A" * 30_000, "more": True})
        await until(lambda: y.ended is not None)
        assert y.ended is not None
        assert y.ended[0] == CloseCode.BAD_MESSAGE
