"""Publishers that reboot or leave, and subscribers that resume from saved positions."""

import asyncio
import json
from random import Random

import pytest

from broker import connect
from broker.protocol.topics import sequence_table
from tests.cli.processes import broker
from tests.hub.gossip.rig import event
from tests.rig import TIMEOUT, a_peer, details, take, until

WHOLE = "complete", "repaired"
KEY = bytes(range(32))
THREE_EVENTS = {"retention": {"t": {"events": 3}}}
SMALL = {"ring_events": 16}


async def back_up(data, copy):
    copy.unlink(missing_ok=True)
    assert (await asyncio.to_thread(broker, "store", data, "--copy", copy)).returncode == 0


async def unread(events):
    assert (await events.settle(TIMEOUT)).startswith(WHOLE)
    return details(await take(events, events.queued))


async def reboots(hub, numbers, secret=KEY, ticket=None):
    """Publish each number in an epoch of its own, and disconnect."""
    async with a_peer(ticket or hub.ticket, secret=secret) as peer:
        node_id = peer.endpoint.node_id
        for number in numbers:
            peer.send_frames(event(node_id, 1, number, topic="t", epoch=f"{number:016x}"))
            await peer.receive("topic.ack", epoch=f"{number:016x}")
            hub.router.watermarks.advance()
    await until(lambda: node_id not in hub.router.sessions.by_node)


async def resume_run(ticket, number, *, acked, seq):
    """Reconnect as a run of `reboots` that has ``seq`` events, send what the hub lacks, and return how many it had."""
    async with a_peer(ticket, secret=KEY) as peer:
        node_id, epoch = peer.endpoint.node_id, f"{number:016x}"
        peer.send("topic.head", {"topic": "t", "epoch": epoch, "seq": seq, "first": 1, "acked": acked})
        had = (await peer.receive("topic.ack"))["seq"]
        for one in range(had + 1, seq + 1):
            peer.send_frames(event(node_id, one, f"{number}.{one}", topic="t", epoch=epoch))
            await peer.receive("topic.ack", seq=one)
        return had


def remembered(hub):
    return len(hub.router.topics.by_name["t"].ring.sequences)


def save(events):
    return json.loads(json.dumps(events.positions()))


@pytest.fixture
def small_table(monkeypatch):
    """Return the config of topics with which 30 runs overflow a topic's table, while the store keeps them all."""
    for name, limit in ("MAX_CURRENT_SEQUENCES", 2), ("MAX_IDLE_SEQUENCES", 4), ("EVICTION_BATCH", 1):
        monkeypatch.setattr(sequence_table, name, limit)
    return {"ring_events": 16}


async def resume_without_watermark(hub, number, seq):
    """Return the verdict and the events after a position in a run of `reboots`. A loss that is not exact is unknown."""
    async with connect(hub.ticket, secret=KEY) as spoke:
        since = {"t": {spoke.node_id: [f"{number:016x}", seq]}}
        async with spoke.subscribe("t", since=since) as events:
            verdict = await events.settle(TIMEOUT)
            return "unknown" if events.why else verdict, details(await take(events, events.queued))


async def publish_in_order(pub, topics, first=0, padding=None, **options):
    """Publish the numbers from ``first`` on, one to each of the topics in turn."""
    for number, topic in enumerate(topics, first):
        await pub.publish(topic, [number, padding] if padding else number, **options)
        if topics[number - first + 1 : number - first + 2] != [topic]:
            await pub.flush(TIMEOUT)


def shuffled(count, topics=5):
    rng = Random(count)
    return [f"t.{rng.randrange(topics)}" for _ in range(count)]
