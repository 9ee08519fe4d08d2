"""Large events that a batch refers to by size and hash are verified at the hub and at a spoke; chunked batches."""

from __future__ import annotations

import base64

import pytest

from broker import _gossip_ext as ext
from broker.protocol.wire import CloseCode
from tests.ext.chunks import announcement
from tests.ext.rig import AUTHOR
from tests.hub.gossip.rig import EPOCH, GOSSIP, event, gossip_peers, mark_requested, streamed_details
from tests.rig import MetricValues, a_hub, until
from tests.spoke.gossip.rig import TOPIC, inject_frame, link_of, reading, swarm_of, swarms_of

LARGE = "x" * 40_000


@pytest.mark.slow
async def test_a_hub_accepts_only_the_event_that_matches_its_reference() -> None:
    async with (
        a_hub(**GOSSIP) as hub,
        gossip_peers(hub, "x", want=True, secret=AUTHOR) as (x,),
        gossip_peers(hub, "y") as (y,),
    ):
        x.swarms["a"].relay(announcement(event(x.node_id, 1, LARGE), topic="a"))  # as if its chunks were lost
        await until(lambda: hub.router.swarms.by_topic["a"].references.known)
        x.send_frames(event(x.node_id, 1, "y" * 40_000), lane=ext.TOPICS)
        complaint = await x.receive("hub.error", code="VALIDATION_ERROR")
        assert complaint["message"] == "event 1 does not match the size and hash in its publisher's signed batch"
        assert (await x.receive("topic.repair"))["from"] == 1, "it is asked for again"
        assert not hub.router.topics.by_name["a"].ring.heads()
        assert MetricValues(hub)("swarm_mismatched_total") == 1
        x.send_frames(event(x.node_id, 1, LARGE), lane=ext.TOPICS)
        await x.receive("topic.ack", seq=1)
        y.send("topic.repair", {"topic": "a", "author": x.node_id, "epoch": EPOCH, "from": 1, "to": 1})
        await until(lambda: streamed_details(y))
        assert streamed_details(y) == [LARGE], "only the event that matches its reference"


async def test_a_spoke_accepts_only_the_event_that_matches_its_reference() -> None:
    async with (
        swarm_of(1) as (hub, (b,)),
        gossip_peers(hub, "x", topic=TOPIC, want=True, secret=AUTHOR) as (x,),
        reading(b) as rb,
    ):
        await until(lambda: swarms_of(b).neighbours_of(TOPIC))
        right, wrong = (event(x.node_id, 1, one * 40_000, topic=TOPIC) for one in "xy")
        x.swarms[TOPIC].relay(announcement(right, topic=TOPIC))  # as if its chunks were lost
        await until(lambda: link_of(b).references.known)
        inject_frame(b, wrong)
        assert b.gossip_counts()["mismatched"] == 1
        assert (rb.details, rb.events.verdict) == ([], "pending"), "it is still a gap"
        x.send_frames(right, lane=ext.TOPICS)
        await until(lambda: rb.details)
        assert rb.details == [LARGE]
        assert rb.events.verdict in ("complete", "repaired(1)"), "by whether it had been asked for"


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
