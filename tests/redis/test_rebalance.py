"""``broker rebalance`` and `Admin.rebalance` spread the spokes of a cluster, which keep working meanwhile."""

import asyncio
import os
import signal
from contextlib import AsyncExitStack
from itertools import count, cycle

import pytest

from broker import Spoke, Will, connect
from broker import _gossip_ext as ext
from broker.admin import Admin
from broker.errors import AccessDenied, ValidationFailed
from broker.hub import cluster_queries
from broker.hub.cluster import rebalancing
from broker.hub.reports import coverage, handover
from broker.protocol import balance
from broker.protocol.ticket import Ticket
from broker.runtime.tasks import in_background
from tests.hub.cluster.leaving_rig import THROUGH_HUB, a_load_balancer
from tests.hub.reports.rig import counts
from tests.redis.membership_rig import (
    ADMIN,
    at,
    hubs,  # noqa: F401 - hubs is a fixture
    linked,
)
from tests.rig import TIMEOUT, MetricValues, a_peer, details, not_reading, take, until

# ruff: noqa: F811
pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.fixture
async def stack(hubs):
    async with AsyncExitStack() as stack:
        yield stack


def own_ticket(hub):
    """Return a ticket such as the hub printed while it ran alone."""
    whole = Ticket.decode(hub.ticket)
    return Ticket(hub.node_id, whole.addrs, message_bytes=whole.message_bytes).encode()


def short_form(hub):
    ticket = Ticket.decode(hub.ticket)
    return f"{ticket.node_id}@{ticket.addrs[0]}"


async def fleet(stack, ticket, size):
    return [await stack.enter_async_context(connect(ticket, timeout=TIMEOUT)) for _ in range(size)]


def shares(spokes, cluster):
    return [sum(spoke.hub_node_id == hub.node_id for spoke in spokes) for hub in cluster]


async def rebalance(hub, **options):
    async with at(hub, ADMIN) as spoke:
        return await Admin(spoke).rebalance(**options)


def row_of(hub, result):
    return next(row for row in result["hubs"] if row["node_id"] == hub.node_id)


def count_broken(cluster):
    """Return the number of connections that count towards the alert ConnectionChurn."""
    return sum(
        one("disconnects_total") - one("disconnects_total", reason="normal") for one in map(MetricValues, cluster)
    )


class Device:
    """A spoke that calls, serves, publishes, subscribes, works in a group and follows a file."""

    def __init__(self, name):
        will = Will("wills", after=0)
        self.spoke = Spoke(name, secret=ext.generate_secret(), options=THROUGH_HUB, will=will)
        self.served = []
        self.handled = []
        self.sent = 0

        @self.spoke.operation("work")
        async def work(number: int) -> None:
            self.served.append(number)
            await asyncio.sleep(0.05)

        @self.spoke.operation(f"{name}.numbers")
        async def numbers():
            for number in count():
                yield number

    async def start(self, ticket, stack, path, limit_rate):
        enter = stack.enter_async_context
        stack.push_async_callback(self.spoke.close)
        self.spoke.start(ticket)
        await self.spoke.wait_connected(TIMEOUT)
        self.config = await enter(self.spoke.subscribe("config"))
        self.log = await enter(self.spoke.subscribe("sales.*", carrier="log", since="start"))
        self.jobs = await enter(self.spoke.subscribe("sales.*", group="ledger", since="start"))
        await self.config.settle(TIMEOUT)
        await enter(in_background(self.jobs.handle(self._handle)))
        await enter(in_background(self.spoke.follow_file("firmware", path, limit_rate=limit_rate)))

    async def _handle(self, event):
        self.handled.append((event.topic, event.detail))
        await asyncio.sleep(0.02)

    async def work(self, backend, stream, is_over):
        while not is_over():
            await backend.call("work", {"number": self.sent}, to=self.spoke.name)
            await self.spoke.call("echo")
            await self.spoke.publish(f"sales.{self.spoke.name}", self.sent)
            assert stream is None or await anext(stream) == self.sent
            self.sent += 1
        await self.spoke.flush(TIMEOUT)


@pytest.mark.parametrize(("has_streams", "carrier"), [(False, "stream"), (True, "gossip")])
async def test_the_fleet_of_a_single_hub_spreads_under_load_and_misses_nothing(
    hubs, stack, tmp_path, monkeypatch, has_streams, carrier
):
    monkeypatch.setattr(coverage, "REPORT_GRACE", 0.1)
    monkeypatch.setattr(handover, "POLL_INTERVAL", 0.1)
    first = await hubs.start()
    backend = await stack.enter_async_context(connect(first.ticket, secret=ADMIN, options=THROUGH_HUB))
    backend.operation("echo")(lambda: None)
    devices = [Device(f"kiosk-{number}") for number in range(6)]
    for device, limit_rate in zip(devices, cycle([None, 300_000])):  # the slow ones move in the middle of the file
        await device.start(own_ticket(first), stack, tmp_path / device.spoke.name, limit_rate)
    cluster = [first, await hubs.start(), await hubs.start()]
    await linked(*cluster)
    alarms = await stack.enter_async_context(backend.subscribe("wills", "hub.presence.*"))
    streams = [backend.stream(f"{one.spoke.name}.numbers", window=2) if has_streams else None for one in devices]
    (image := tmp_path / "image").write_bytes(os.urandom(1_000_000))

    broken_before = count_broken(cluster)  # a hub is refused until the others know it
    progress = []
    versions = count()
    async with asyncio.TaskGroup() as tasks:
        for device, stream in zip(devices, streams, strict=True):
            tasks.create_task(device.work(backend, stream, lambda: (4, 4) in progress))
        await until(lambda: all(device.sent for device in devices))
        tasks.create_task(backend.send_file("firmware", image))
        moving = tasks.create_task(rebalance(first, rate=2, progress=lambda *step: progress.append(step)))
        while not moving.done():
            await backend.publish("config", next(versions), carrier=carrier)
            await asyncio.sleep(0.05)
        assert progress == [(2, 4), (4, 4)]
    assert shares([device.spoke for device in devices], cluster) == [2, 2, 2]

    event = await backend.publish("config", last := next(versions), carrier=carrier)
    sales = sorted((f"sales.{one.spoke.name}", number) for one in devices for number in range(one.sent))
    for device in devices:
        assert device.served == list(range(device.sent))
        assert details(await take(device.config, last + 1)) == list(range(last + 1))
        assert sorted((one.topic, one.detail) for one in await take(device.log, len(sales))) == sales
        for events in (device.config, device.log, device.jobs):
            assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))
    assert sorted(job for device in devices for job in device.handled) == sales
    for query in (("config", event), ("firmware",)):
        receipts = await backend.receipts(*query, timeout=TIMEOUT)
        assert (receipts.complete, len(receipts.subscribers)) == (True, 6)
    assert all((tmp_path / one.spoke.name).read_bytes() == image.read_bytes() for one in devices)

    await until(lambda: counts(*cluster, topic="config") == counts(*cluster, topic="firmware") == {"received": 6}, 30)
    await until(lambda: not any(MetricValues(hub)("coverage_states") for hub in cluster))  # none is gone or stalled
    assert count_broken(cluster) == broken_before
    await backend.publish("wills", "the first")
    assert details(await take(alarms, 1)) == ["the first"]
    assert [(await rebalance(hub))["moved"] for hub in cluster] == [0, 0, 0]


async def test_spokes_that_name_one_hub_or_cannot_move_stay(hubs, stack):
    full, empty = cluster = await hubs.cluster(2, http="127.0.0.1:0")
    named = await fleet(stack, short_form(full), 2) + await fleet(stack, full.url, 2)
    free = await fleet(stack, own_ticket(full), 1)
    await stack.enter_async_context(a_peer(own_ticket(full)))
    broken_before = count_broken(cluster)
    result = await rebalance(empty)
    assert count_broken(cluster) == broken_before
    assert (shares(named, cluster), shares(free, cluster)) == ([4, 0], [0, 1])
    assert (result["moved"], result["is_even"]) == (1, False)
    assert row_of(full, result)["staying"] == {"pinned": 2, "failed": 2, "unsupported": 1}
    assert {spoke.counts()["connects"] for spoke in named} == {1}
    await full.drain(TIMEOUT)
    assert shares(named, cluster) == [2, 2], "a pinned spoke must still leave a hub that stops"


async def test_websocket_spokes_spread_over_the_hubs_that_they_can_reach(hubs, stack, unused_tcp_port):
    cluster = await hubs.cluster(3, http="127.0.0.1:0", web={"origins": [f"http://127.0.0.1:{unused_tcp_port}"]})
    spokes = []
    turns = (hub if spokes else cluster[0] for hub in cycle(cluster[:2]))
    await stack.enter_async_context(a_load_balancer(unused_tcp_port, turns))
    spokes += await fleet(stack, f"ws://127.0.0.1:{unused_tcp_port}/ws", 6)
    for moved in (3, 0):
        result = await rebalance(cluster[0], rate=1)  # singly, so that the balancer's turns are predictable
        assert (shares(spokes, cluster), result["moved"]) == ([3, 3, 0], moved)


async def test_a_fleet_that_reaches_no_other_hub_is_not_all_asked_until_the_next_run(hubs, stack, monkeypatch):
    monkeypatch.setattr(balance, "MAX_FAILURES", 2)
    full, _ = await hubs.cluster(2, http="127.0.0.1:0")
    await fleet(stack, full.url, 5)
    call = Spoke.call
    asked = []

    async def call_late(spoke, id, input):
        """Delay each request but the first of a run, as a network may."""
        await asyncio.sleep(0.1 if asked else 0)
        output = await call(spoke, id, input)
        asked.append(output["asked"])
        return output

    for _ in range(2):
        asked.clear()
        with monkeypatch.context() as delayed:
            delayed.setattr(Spoke, "call", call_late)
            result = await rebalance(full)
        assert (sum(asked), row_of(full, result)["staying"]) == (2, {"failed": 2})


async def test_a_spoke_that_does_not_answer_holds_up_nobody_for_long(hubs, stack, monkeypatch):
    monkeypatch.setattr(rebalancing, "MOVE_TIMEOUT", 0.5)
    full, _ = await hubs.cluster(2)
    await fleet(stack, short_form(full), 1)
    (stuck,) = await fleet(stack, own_ticket(full), 1)
    with not_reading(stuck):
        assert row_of(full, await rebalance(full))["staying"] == {"pinned": 1, "failed": 1}


async def test_a_cluster_is_not_called_even_if_a_hub_does_not_answer(hubs, stack, monkeypatch):
    full, empty = await hubs.cluster(2)
    await fleet(stack, own_ticket(full), 2)
    monkeypatch.setattr(cluster_queries, "QUERY_TIMEOUT", 0.1)
    with monkeypatch.context() as muted:
        muted.setattr(full.router.sessions, "queue", lambda *_: None)
        result = await rebalance(empty)
    assert [hub["node_id"] for hub in result["unanswered"]] == [full.node_id]
    assert not result["is_even"]


async def test_a_draining_hub_gets_no_spokes_and_two_runs_at_once_end_even(hubs, stack):
    full, empty, draining = cluster = await hubs.cluster(3)
    spokes = await fleet(stack, own_ticket(full), 6)
    await draining.drain(TIMEOUT)
    result, _ = await asyncio.gather(rebalance(full), rebalance(empty))
    assert shares(spokes, cluster) == [3, 3, 0]
    assert (row_of(draining, result)["not_ready"], row_of(full, result)["staying"]) == ("draining", {})


async def test_only_an_administrator_may_rebalance_and_bad_input_is_refused(hubs):
    hub = await hubs.start()
    async with at(hub) as stranger, at(hub, ADMIN) as admin:
        with pytest.raises(AccessDenied, match="only administrators may move spokes"):
            await Admin(stranger).rebalance()
        with pytest.raises(ValueError, match="rate must be"):
            await Admin(admin).rebalance(rate=0)
        for input in ([], {"limit": -1}, {"limit": 10**9}, {"elapsed": "long"}):
            with pytest.raises(ValidationFailed):
                await admin.call("hub.rebalance", input)
        assert (await Admin(admin).rebalance())["is_even"]


async def test_the_command_can_be_interrupted_and_run_again(hubs, stack, start, tmp_path):
    full, _ = cluster = [await hubs.start(data=tmp_path / "data"), await hubs.start()]
    await linked(*cluster)
    spokes = await fleet(stack, own_ticket(full), 12)
    command = "rebalance", full.ticket, "--key", tmp_path / "data/admin.key"
    slow = start(*command, "--rate", 1)
    await until(lambda: "moved 1 of 6 spokes" in slow.errors, 60)
    assert await asyncio.to_thread(slow.end, signal.SIGINT) == 130
    again = start(*command)
    result = await asyncio.to_thread(again.row)
    assert await asyncio.to_thread(again.end) == 0
    assert row_of(full, result)["before"] > 6
    assert shares(spokes, cluster) == [6, 6]
