"""What the metrics and /readyz of hubs on Redis say when a peer stops or dies, and when Redis is away or lags."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio

import aiohttp
import pytest

from broker.hub.cluster import membership
from tests.redis.failover_rig import replicas  # noqa: F401 - a fixture
from tests.redis.membership_rig import (
    SECRET,
    at,
    hubs,  # noqa: F401 - a fixture
)
from tests.rig import TIMEOUT, MetricValues, a_hub, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

HTTP = {"http": "127.0.0.1:0"}


def departures(hub):
    return tuple(MetricValues(hub)("cluster_departures_total", reason=one) for one in ("stopped", "lost"))


def members(hub):
    return tuple(MetricValues(hub)("cluster_members", state=one) for one in ("connected", "unreachable", "lost"))


def peer_up(hub, peer):
    return hub.router.metrics.registry.get_sample_value("broker_cluster_peer_up", {"peer": peer})


async def readiness(hub):
    async with aiohttp.ClientSession() as http, http.get(f"http://{hub.http_address}/readyz") as response:
        assert response.status == 200
        return await response.json()


async def test_a_killed_hub_is_reported_until_a_new_one_starts(hubs, start, server):
    survivor = await hubs.start(limits={"idle_timeout": 3}, **HTTP)
    env = {"BROKER_STORE_ENGINE": server.url, "BROKER_CLUSTER_SECRET": SECRET}
    process = start("hub", "--open", "--http", "off", "--name", "doomed", "--json", **env)
    await asyncio.to_thread(process.row)
    await until(lambda: peer_up(survivor, "doomed") == 1)
    process.process.kill()
    await until(lambda: departures(survivor) == (0, 1), 4 * TIMEOUT)
    assert (peer_up(survivor, "doomed"), members(survivor)) == (0, (1, 0, 1))
    assert (await readiness(survivor))["cluster"]["problems"] == ["hubs_missing"]
    await hubs.start()
    await until(lambda: members(survivor) == (2, 0, 0))
    assert peer_up(survivor, "doomed") is None
    assert (await readiness(survivor))["cluster"]["problems"] == []


async def test_redis_tells_of_an_orderly_stop_when_no_link_does(hubs):
    a, b = [await hubs.start(gossip={"enabled": False}) for _ in range(2)]
    assert MetricValues(b)("cluster_joined_timestamp_seconds", member=b.node_id[:10]) > 0
    await hubs.stop(b)
    await until(lambda: any(departures(a)))
    assert departures(a) == (1, 0)
    assert MetricValues(a)("cluster_peer_stopped_seconds", member=b.node_id[:10]) > 0


async def test_without_redis_a_hub_stays_ready_and_says_what_it_lacks(hubs, server, monkeypatch):
    monkeypatch.setattr(membership, "LEASE_SECONDS", 2.0)
    a, b = await hubs.cluster(2, **HTTP)
    assert MetricValues(a)("cluster_lease_held") == 1
    server.kill()
    await hubs.stop(b)
    await until(lambda: members(a) == (1, 1, 0) and not MetricValues(a)("cluster_lease_held"))
    assert await readiness(a) == {
        "status": "ready",
        "cluster": {
            "hubs": {"connected": 1, "unreachable": 1, "lost": 0},
            "problems": ["no_lease", "isolated", "hubs_missing"],
        },
    }
    server.start()
    await until(lambda: any(departures(a)), 2 * TIMEOUT)
    assert (departures(a), members(a), MetricValues(a)("cluster_lease_held")) == ((1, 0), (1, 0, 0), 1)


async def test_a_single_hub_without_redis_reports_no_cluster():
    async with a_hub(**HTTP) as hub:
        assert await readiness(hub) == {"status": "ready"}


async def test_commits_that_do_not_fit_into_the_tail_are_counted(server, replicas, hubs):
    hub = await hubs.start(store={"engine": server.url, "waiting_bytes": 1 << 20})
    async with at(hub) as spoke:
        assert MetricValues(hub)("store_tail_dropped_total") == 0
        with replicas[0].frozen():
            for _ in range(6):
                await spoke.publish("t", "x" * 100_000, confirm=True)
        assert MetricValues(hub)("store_tail_dropped_total") > 0
