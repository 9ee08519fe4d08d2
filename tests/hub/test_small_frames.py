"""A hub with a small frame limit splits long messages into chunks, and one that cannot be split affects no other."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import orjson
import pytest

from broker import Hub
from broker.config import HubConfig
from tests.hub.cluster.rig import cluster_invite
from tests.hub.gossip.rig import GossipPeer, a_gossip_peer
from tests.hub.rig import full_peer_list_frames, set_swarm_generations
from tests.redis.in_memory_rig import on_redis
from tests.rig import MetricValues, Peer, a_hub, a_peer, until

KIB = 1024
SMALL: dict[str, Any] = {"limits": {"max_frame_bytes": 4 * KIB}}  # the smallest allowed value
SCOPED: dict[str, Any] = {
    **SMALL,
    "access": {"scopes": {"all": {"subscribe": [">"], "publish": [">"], "call": [">"]}}, "default": ["all"]},
}
MANY = 100
IDS_PER_FRAME = 4 * KIB // 67


async def test_only_the_first_chunk_of_a_peer_list_resets_it() -> None:
    async with a_hub(**SMALL) as hub:
        ids = [f"{number:064x}" for number in range(IDS_PER_FRAME + 20)]
        frames = full_peer_list_frames(hub, ids, ids[:3])
        details = [orjson.loads(frame)["detail"] for frame in frames]
        assert [one["full"] for one in details] == [True] + [False] * (len(details) - 1)
        assert [id for one in details for id in one["add"]] == ids
        assert [id for one in details for id in one["remove"]] == ids[:3]


async def test_an_oversized_frame_does_not_affect_other_frames() -> None:
    async with a_hub(**SMALL) as hub, a_peer(hub.ticket) as peer:
        (conn,) = hub.router.sessions
        hub.router.sessions.send(conn, "hub.peers", {"add": ["x" * 5_000]})
        hub.router.sessions.send(conn, "topic.ack", {"topic": "a", "epoch": "e", "seq": 1})
        hub.router.flush_all()
        error = await peer.receive("hub.error", code="LIMIT")
        assert "hub.peers has 50" in error["message"]
        await peer.receive("topic.ack", seq=1)
        assert MetricValues(hub)("limited_total", limit="frame_bytes") == 1


def swarm_publisher_count(hub: Hub) -> int:
    swarm = hub.router.swarms.by_topic.get("a")
    return len((swarm and swarm.membership.publishers) or ())


@pytest.mark.slow
async def test_a_topic_with_more_publishers_than_fit_in_half_a_frame_uses_streams() -> None:
    limit = 2 * KIB // 67
    async with a_hub(**SCOPED, topics={"carrier": "gossip"}) as hub, AsyncExitStack() as stack:
        publishers = [await stack.enter_async_context(a_peer(hub.ticket)) for _ in range(limit + 1)]
        for publisher in publishers[:-1]:
            publisher.send("a", 1)
        await until(lambda: swarm_publisher_count(hub) == limit)
        publishers[-1].send("a", 1)
        await until(lambda: "a" not in hub.router.swarms.by_topic)


@pytest.mark.slow
async def test_publishers_from_before_a_swarm_count_towards_its_limit() -> None:
    async with a_hub(**SCOPED) as hub, AsyncExitStack() as stack:
        publishers: list[Peer] = [await stack.enter_async_context(a_peer(hub.ticket)) for _ in range(2 * KIB // 67 + 1)]
        for publisher in publishers:
            publisher.send("a", 1)
        await until(lambda: "a" in hub.router.topics.by_name)
        await until(lambda: hub.router.topics.by_name["a"].published == len(publishers))
        x: GossipPeer = await stack.enter_async_context(a_gossip_peer(hub, "x"))
        x.send("topic.swarm", {"topic": "a", "generation": 0, "joined": False, "want": True})
        await x.receive("hub.error", code="NO_SWARM")
        assert "a" not in hub.router.swarms.by_topic


async def test_hubs_with_small_frames_exchange_their_whole_cluster_state(tmp_path: Path) -> None:
    """The state is sent in chunks and applied only when complete, so no generation is raised on the way."""
    fast: dict[str, Any] = {"open": True, "http": "off", **SMALL}
    config = HubConfig.model_validate({**on_redis(tmp_path / "one"), **fast})
    async with Hub(config) as one:
        cluster = one.router.swarms.cluster
        overrides = {f"topic.of.some.length.{number}": number % 3 + 1 for number in range(200)}
        set_swarm_generations(cluster, 7, overrides)
        joining = HubConfig.model_validate({**on_redis(tmp_path / "two"), "join": cluster_invite(one), **fast})
        async with Hub(joining) as two:
            await until(lambda: one.router.sessions.hubs() and two.router.sessions.hubs())
            other = two.router.swarms.cluster
            await until(lambda: {topic: other.generation(topic) for topic in overrides} == overrides)
            assert other.generation("another") == 7
            assert {topic: cluster.generation(topic) for topic in overrides} == overrides
