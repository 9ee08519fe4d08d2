"""Hubs on Redis learn from returning spokes that it was put back from a plain copy, and only then."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import shutil

import pytest

from broker import connect
from broker.admin import Admin
from tests.cli.processes import broker
from tests.hub.history.restore_rig import RestoreContract, Site, has_returned, stamps_of, version_of
from tests.redis.failover_rig import replicas  # noqa: F401 - a fixture
from tests.redis.rig import SECRET, admin_at, backup, interchangeable, place, short_wait_for_dead_hubs  # noqa: F401 - a fixture
from tests.rig import FAST, TIMEOUT, MetricValues, a_peer, details, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


class RedisSite(Site):
    """A site whose copy has the data of Redis and the hub's directory."""

    def __init__(self, folder, server, **config):
        super().__init__(folder, store={"engine": server.url}, **config)
        self.server = server

    def copy(self):
        self.put_redis_back = backup(self.server)
        super().copy()

    def put_back(self):
        self.server.kill()
        shutil.rmtree(self.server.folder / "appendonlydir")
        self.put_redis_back()
        super().put_back()


@pytest.fixture
async def site(tmp_path, server):
    async with RedisSite(tmp_path, server) as site:
        yield site


class TestRedis(RestoreContract):
    pass


async def test_the_hubs_own_directory_reveals_a_restore_without_a_witness(site):
    await site.publish("config.a", "a1")
    site.copy()
    await site.publish("config.a", "a2")
    await site.restart(site.put_redis_back)
    assert await site.last() == ([], "unknown")


async def test_a_marked_restore_withholds_without_a_witness(site, server):
    await site.publish("config.a", "a1")
    await site.stop()
    await asyncio.to_thread(broker, "store", server.url, "--restored")
    await site.start()
    assert await site.last() == ([], "unknown")


async def test_any_hub_with_the_secret_checks_a_stamp_and_all_act_on_it(tmp_path, server, interchangeable):
    async with RedisSite(tmp_path, server, cluster={"secret": SECRET}) as site:
        evidence = stamps_of(await site.with_lost_value())
        await site.switch_off_devices()
        await site.restart(site.put_back)
        async with site.connect() as kiosk, interchangeable() as other, a_peer(place(other), hello=False) as peer:
            assert not site.is_restored
            peer.send("hub.register", {"operations": [], "stamps": evidence})
            await until(lambda: site.is_restored and MetricValues(other)("store_restored"))
            async with kiosk.subscribe("config.b", since="last") as events:
                assert await events.settle(TIMEOUT) == "unknown"
                async with admin_at(other) as admin:
                    await Admin(admin).accept_loss()
                assert details(await take(events, 1)) == ["b1"]


async def test_a_stamp_from_a_hub_that_is_ahead_raises_no_alarm(interchangeable, monkeypatch):
    monkeypatch.setattr("broker.hub.store.shared_store.POLL_INTERVAL", 3 * TIMEOUT)
    async with interchangeable() as ahead, interchangeable() as behind, connect(place(ahead), options=FAST) as spoke:
        await until(lambda: behind.router.sessions.hubs())
        async with a_peer(place(behind), hello=False) as peer:
            ahead.router.store.put("test", "key", 1)
            await spoke.publish("config.a", "a1", confirm=True)
            await until(lambda: stamps_of(spoke) and version_of(spoke) > behind.router.store.head)
            peer.send("hub.register", {"operations": [], "stamps": stamps_of(spoke)})
            await peer.receive("hub.stamp")
        assert not behind.router.store.last_loss


async def test_a_move_to_redis_raises_no_alarm(tmp_path, server):
    async with Site(tmp_path) as site:
        await site.publish("config.a", "a1")
        witness = await site.witness()
        await site.stop()
        moved = await asyncio.to_thread(broker, "store", site.data, "--move-to", server.url)
        assert moved.returncode == 0, moved.stderr
        site.config["store"] = {"engine": server.url}
        await site.start()
        await has_returned(witness)
        assert await site.last() == (["a1"], "complete")


@pytest.mark.parametrize(("loses", "expected"), [(False, (["a2"], "complete")), (True, (["a1"], "unknown"))])
async def test_a_failover_withholds_nothing(site, server, replicas, loses, expected):
    await site.publish("config.a", "a1")
    successor = replicas[0]
    if loses:
        await until(lambda: successor.client.exists("broker:log:runs:config.a"))
        successor.client.replicaof("NO", "ONE")
    await site.publish("config.a", "a2")
    witness = await site.witness()
    await site.stop()
    successor.client.replicaof("NO", "ONE")
    site.config["store"] = {"engine": successor.url}
    await site.start()
    await has_returned(witness)
    assert await site.last() == expected
