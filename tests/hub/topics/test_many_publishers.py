"""Replays and saved positions on durable topics that have had more publishers than the hub remembers."""

import json
import time
from contextlib import AsyncExitStack

import pytest

from broker import SpokeOptions, connect
from broker.hub.gossip.ordering import OrderedIngress
from broker.protocol.topics import sequence_table
from tests.groups.rig import store_command
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import TIMEOUT, a_hub, a_peer, cut, details, spokes, take, until

pytestmark = pytest.mark.slow

SMALL = {"ring_events": 16}
WHOLE = "complete", "repaired"


@pytest.fixture(autouse=True)
def short_memory(monkeypatch):
    monkeypatch.setattr(sequence_table, "MAX_CURRENT_SEQUENCES", 2)
    monkeypatch.setattr(sequence_table, "MAX_IDLE_SEQUENCES", 2)
    monkeypatch.setattr(sequence_table, "EVICTION_BATCH", 1)


@pytest.fixture(params=["sqlite", pytest.param("redis", marks=pytest.mark.system)])
def engine(request, tmp_path):
    if request.param == "sqlite":
        yield "sqlite"
    else:
        with RedisServer(tmp_path / "redis", *DURABLE) as server:
            yield server.url


async def publish_once_each(hub, numbers, padding=""):
    for number in numbers:
        async with connect(hub.ticket) as spoke:
            await spoke.publish("jobs", f"{number}{padding}" if padding else number)
            await spoke.flush(TIMEOUT)


async def read(hub, since, count):
    """Return ``count`` payloads, the positions after them, and the verdict and unread events once it has settled."""
    async with connect(hub.ticket) as spoke, spoke.subscribe("jobs", since=since) as events:
        got = details(await take(events, count))
        positions = json.loads(json.dumps(events.positions()))
        return got, positions, await events.settle(TIMEOUT), events.queued


async def test_a_replay_is_complete_and_resumes_exactly_from_any_event_after_a_restart(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        await publish_once_each(hub, range(32))
        _, early, *_ = await read(hub, "start", 1)
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        got, late, verdict, unread = await read(hub, early, 6)
        assert (got, verdict.startswith(WHOLE), unread) == ([*range(1, 7)], True, 25)
        got, _, verdict, unread = await read(hub, late, 25)
        assert (got, verdict.startswith(WHOLE), unread) == ([*range(7, 32)], True, 0)
        got, _, verdict, _ = await read(hub, "start", 32)
        assert (got, verdict) == ([*range(32)], "complete")


async def test_no_publisher_is_complete_that_a_restored_hub_did_not_list(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        await publish_once_each(hub, range(24))
    assert store_command(tmp_path, "--restored") == 0
    async with (
        a_hub(data=tmp_path, topics=SMALL) as hub,
        connect(hub.ticket) as spoke,
        spoke.subscribe("jobs", since="start") as events,
    ):
        assert await events.settle(TIMEOUT) == "unknown"
        assert [one.status for one in events.verdicts] == ["unknown"] * 24


async def test_a_replay_that_reconnects_skips_no_forgotten_publisher(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub:
        await publish_once_each(hub, range(32), " " * 200_000)
        options = SpokeOptions(subscription_events=2)
        async with spokes(hub.ticket, "sub", options=options) as (sub,), sub.subscribe("jobs", since="start") as events:
            got = details(await take(events, 1))
            assert events.verdict == "pending"
            cut(hub, "sub")
            got += details(await take(events, 31))
            assert sorted(map(int, got)) == [*range(32)]
            assert (await events.settle(TIMEOUT)).startswith(WHOLE)


async def test_removed_events_of_forgotten_publishers_are_not_complete(tmp_path):
    async with a_hub(data=tmp_path, topics={**SMALL, "retention": {"jobs": {"events": 28}}}) as hub:
        await publish_once_each(hub, range(32))
        await until(lambda: hub.router.store.topics["jobs"].first == 4)
        got, _, verdict, _ = await read(hub, "start", 28)
        assert (got, verdict) == ([*range(4, 32)], "unknown")


async def test_a_subscriber_that_does_not_wait_for_unlisted_events_is_told_of_unknown_history(tmp_path):
    async with a_hub(data=tmp_path, topics=SMALL) as hub, a_peer(hub.ticket) as peer:
        await publish_once_each(hub, range(32))
        peer.send("hub.register", {"operations": [], "protocol": 1, "capabilities": ["topic.begin"]})
        peer.send("__subscribe", {"topics": ["jobs"], "since": "start", "tag": "1"})
        reply = await peer.receive("topic.begin", tag="1")
        assert (reply["gap"], reply["mark"][1]) == ("unlisted", 0)


@pytest.mark.parametrize(("carrier", "restarts"), [("gossip", True), ("auto", True), ("auto", False)])
async def test_a_swarm_does_not_fetch_the_stored_events_of_a_forgotten_publisher(engine, tmp_path, carrier, restarts):
    config = {"data": tmp_path, "store": {"engine": engine}, "topics": {**SMALL, "carriers": {"jobs": carrier}}}
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(a_hub(**config))
        async with spokes(hub.ticket, "service") as (service,):
            old = await service.publish("jobs", "old", confirm=True)
            async with a_peer(hub.ticket) as peer:  # each epoch stands for one run of a publisher
                for number in range(24):
                    meta = {"author": peer.endpoint.node_id, "epoch": f"{number:016x}", "seq": 1}
                    peer.send("jobs", number, meta=meta)
                await until(lambda: hub.router.store.topics["jobs"].stored == 25)
            await service.publish("other", "commits what is forgotten", confirm=True)
            if restarts:
                await stack.aclose()
                hub = await stack.enter_async_context(a_hub(**config))
            state = hub.router.topics.by_name["jobs"]
            assert not state.ring.newest(service.node_id, old.epoch)
            await until(lambda: (service.node_id, old.epoch) in state.publishers)
            if not state.ingress.is_direct:  # as when another publisher has a gap
                OrderedIngress.repair_gaps(state.ingress, time.monotonic())
            await service.publish("jobs", "new", carrier="gossip", confirm=True)
            async with service.subscribe("jobs", since="start", carrier="log") as events:
                assert details(await take(events, 26)) == ["old", *range(24), "new"]
                assert await events.settle(TIMEOUT) == "complete"
