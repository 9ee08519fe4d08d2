"""Spokes leave a hub that cannot store while another can, and stay otherwise."""

import asyncio
import math
import select
import socket
import socketserver
import threading
from contextlib import nullcontext, suppress

import aiohttp
import pytest

from broker import Will, connect
from broker.admin import Admin
from broker.hub.cluster import leaving, membership, storing
from broker.hub.groups import presence
from broker.protocol.ticket import Ticket
from broker.spoke import moving
from tests.redis.membership_rig import (
    ADMIN,
    at,
    hubs,  # noqa: F401 - a fixture
    linked,
    others,
)
from tests.redis.rig import partitioned
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import FAST, TIMEOUT, details, take, until
from tests.spoke.link.rig import hub_link

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

DECISION_TIME = 3.5
"""Seconds within which a hub sends its spokes away, with the delays below."""


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(storing, "MOVE_AFTER", 0.5)
    monkeypatch.setattr(leaving, "TRY_UNREACHABLE_AFTER", 0.5)
    monkeypatch.setattr(presence, "FAILOVER_TIME", 2.0)
    monkeypatch.setattr(leaving, "RETRY_INTERVAL", 0.5)


class Route(socketserver.ThreadingTCPServer):
    """A TCP route to Redis that can refuse or hold all bytes. It has threads, since a starting hub blocks its loop."""

    daemon_threads = True

    def __init__(self, server):
        super().__init__(("127.0.0.1", 0), None)
        self.url = server.url.replace(str(server.port), str(self.server_address[1]))
        self._port, self._flowing = server.port, threading.Event()
        self.mend()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def mend(self):
        self._refuses = False
        self._flowing.set()

    def hold(self):
        self._flowing.clear()

    def refuse(self):
        self._refuses = True

    def finish_request(self, near, _):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as far:
            while True:
                source = select.select([near, far], [], [])[0][0]
                self._flowing.wait()
                if self._refuses or not (data := source.recv(65_536)):
                    return
                (far if source is near else near).sendall(data)


@pytest.fixture
async def pair(hubs, server):  # noqa: F811
    """Yield two hubs, each with its ``route``. The first is the group coordinator."""
    with Route(server) as first, Route(server) as second:
        for route in (first, second):
            (await hubs.start(store={"engine": route.url}, http="127.0.0.1:0")).route = route
        await linked(*hubs.running)
        yield list(hubs.running)
        for hub in list(hubs.running):
            hub.route.mend()
            await hubs.stop(hub)
            hub.route.shutdown()


async def readiness(hub):
    async with aiohttp.request("GET", f"http://{hub.http_address}/readyz") as answer:
        return answer.status, (await answer.json()).get("reason")


def with_will(hub):
    address = Ticket(hub.node_id, Ticket.decode(hub.ticket).addrs)
    return connect(address, will=Will("jobs.will", "gone", after=0), options=FAST, timeout=TIMEOUT)


async def recovered(hub):
    hub.route.mend()
    await until(lambda: not hub.router.store.failure and not hub.router.leaving.not_ready_reason)


async def test_a_spoke_moves_although_connecting_takes_longer_than_its_first_attempt(pair, monkeypatch):
    monkeypatch.setattr(moving, "ATTEMPT_TIMEOUT", 0.0005)
    cut, healthy = pair
    async with at(cut) as spoke:
        cut.route.refuse()
        await until(lambda: spoke.hub_node_id == healthy.node_id, 3 * TIMEOUT)


@pytest.mark.extended
@pytest.mark.parametrize("fault", [Route.refuse, Route.hold])
async def test_a_purge_goes_to_the_other_hub_and_deletes_nothing_that_follows_it(pair, fault):
    cut, healthy = pair
    async with at(cut, ADMIN) as admin, asyncio.timeout(3 * TIMEOUT):
        await admin.publish("jobs.a", "before", confirm=True)
        fault(cut.route)
        assert (await Admin(admin).purge("jobs.a"))["events"] == 1
        assert admin.hub_node_id == healthy.node_id
        await admin.publish("jobs.a", "after", confirm=True)
        await recovered(cut)
    async with at(cut, ADMIN) as admin:
        assert (await Admin(admin).purge("jobs.a"))["events"] == 1


@pytest.mark.extended
async def test_a_query_for_files_that_outlasts_an_outage_names_the_file_sent_meanwhile(pair, tmp_path, monkeypatch):
    monkeypatch.setattr(storing, "MOVE_AFTER", math.inf)
    cut, healthy = pair
    async with at(cut) as device, at(healthy) as sender:
        (tmp_path / "file").write_bytes(b"withdrawn")
        await sender.send_file("images", tmp_path / "file")
        await device.call("hub.files", {"topic": "images"})
        with partitioned(cut, healthy):
            cut.route.refuse()
            await until(lambda: cut.router.store.failure)
            (tmp_path / "file").write_bytes(b"rollback")
            rollback = await sender.send_file("images", tmp_path / "file")
            query = asyncio.create_task(device.call("hub.files", {"topic": "images"}, timeout=3 * TIMEOUT))
            await asyncio.create_task(device.call("hub.spokes"))  # its answer shows that the hub has the query
            cut.route.mend()
            assert [one["sha256"] for one in (await query)["transfers"]] == [rollback.sha256]


@pytest.mark.parametrize("fault", [Route.refuse, Route.hold])
async def test_work_goes_on_at_the_other_hub_and_each_event_arrives_once_in_order(pair, fault):
    cut, healthy = pair
    async with (
        with_will(cut) as publisher,
        at(cut) as reader,
        reader.subscribe("jobs.*") as live,
        reader.subscribe("jobs.*", carrier="log") as logged,
        reader.subscribe("jobs.*", group="workers") as jobs,
    ):
        fault(cut.route)
        for number in range(20):
            await publisher.publish(f"jobs.{number % 3}", number, key="one")
        await publisher.flush(TIMEOUT)
        async with at(cut) as late:
            await late.publish("jobs.0", 20, key="one", confirm=True)
        assert [await readiness(hub) for hub in pair] == [(503, leaving.CANNOT_STORE), (200, None)]
        assert details(await take(logged, 21)) == details(await take(jobs, 21)) == list(range(21))
        assert sorted(details(await take(live, 21))) == list(range(21))

        await recovered(cut)
        async with at(cut) as new:
            await new.publish("jobs.0", "last", key="one", confirm=True)
            for subscription in (live, logged, jobs):
                assert details(await take(subscription, 1)) == ["last"]
            assert (new.hub_node_id, publisher.hub_node_id) == (cut.node_id, healthy.node_id)
        assert await readiness(cut) == (200, None)


async def test_nobody_moves_in_a_common_outage_that_ends_later_at_one_hub(pair):
    first, second = pair
    async with at(first) as publisher, at(second) as reader, reader.subscribe("news") as live:
        first.route.refuse()
        second.route.refuse()
        for number in range(2):
            await asyncio.sleep(DECISION_TIME)
            await publisher.publish("news", number)
            assert details(await take(live, 1)) == [number]
            assert [await readiness(hub) for hub in pair] == [(200, None)] * 2
            await recovered(pair[1 - number])
        assert publisher.counts()["connects"] == reader.counts()["connects"] == 1


async def test_a_spoke_that_reaches_no_other_hub_keeps_its_events_and_moves_when_it_can(pair):
    cut, healthy = pair
    async with at(cut) as spoke, spoke.subscribe("news") as live, at(healthy) as publisher:
        hub_link(spoke).hubs.forget([healthy.node_id])
        cut.route.refuse()
        await until(lambda: cut.router.leaving.not_ready_reason)
        await publisher.publish("news", 1, confirm=True)
        assert (details(await take(live, 1)), spoke.counts()["connects"]) == ([1], 1)
        hub_link(spoke).hubs.on_cluster_update([Ticket.decode(healthy.ticket).place()], cut.node_id)
        await until(lambda: spoke.hub_node_id == healthy.node_id)


async def test_a_spoke_crosses_a_partition_only_to_a_hub_that_stores_and_its_will_is_not_published(pair):
    cut, other = pair
    async with with_will(cut) as spoke:
        await spoke.publish("jobs.0", 0, confirm=True)
        with partitioned(cut, other):
            cut.route.refuse()
            other.route.refuse()
            await spoke.publish("jobs.0", 1)
            await asyncio.sleep(DECISION_TIME)
            assert spoke.counts()["connects"] == 1
            other.route.mend()
            await spoke.flush(TIMEOUT)
            await until(lambda: spoke.node_id not in cut.router.sessions.by_node)
        await recovered(cut)
        await linked(cut, other)
        async with at(cut) as reader, reader.subscribe("jobs.*", since="start", carrier="log") as logged:
            await reader.publish("jobs.0", 2)
            assert details(await take(logged, 3)) == [0, 1, 2]


@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_a_spoke_that_came_moved_and_closed_is_offline_after_the_recovery(pair, is_partitioned):
    cut, healthy = pair
    with partitioned(cut, healthy) if is_partitioned else nullcontext():
        cut.route.refuse()
        async with with_will(cut) as spoke:
            await spoke.publish("jobs.0", 0, confirm=True)
            await until(lambda: spoke.node_id not in cut.router.sessions.by_node)
        await recovered(cut)
    await linked(cut, healthy)
    async with at(cut) as reader:
        await reader.publish("jobs.0", 1, confirm=True)
        async with reader.subscribe("hub.presence.*", since="last", carrier="log") as events:
            assert not (await take(events, 1))[0].detail["online"]


@pytest.mark.extended
async def test_while_redis_confirms_nothing_nobody_moves_and_no_hub_is_forgotten(pair, server, tmp_path, monkeypatch):
    monkeypatch.undo()  # the idle hub notices later than the busy one
    busy, idle = pair
    with RedisServer(tmp_path / "replica", *DURABLE, f"replicaof 127.0.0.1 {server.port}") as replica:
        await until(lambda: "online" in str(server.client.info("replication")))
        async with at(busy) as publisher:
            with replica.frozen():
                await publisher.publish("news", 1)
                await asyncio.sleep(storing.MOVE_AFTER + DECISION_TIME)
                with partitioned(busy, idle):
                    idle.route.refuse()
                    await asyncio.sleep(membership.LEASE_SECONDS + 3 * membership.RENEW_INTERVAL)
                    assert (others(busy), await readiness(busy)) == ({idle.node_id}, (200, None))
            assert publisher.counts()["connects"] == 1


async def test_a_hub_starts_joins_and_holds_its_lease_on_a_full_redis(hubs, server):  # noqa: F811
    first = await hubs.start()
    with server.full():
        await linked(first, second := await hubs.start())
        await asyncio.sleep(2 * membership.RENEW_INTERVAL)
        assert [hub.router.links.status.has_lease for hub in (first, second)] == [True, True]
