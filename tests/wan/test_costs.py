"""What a broadcast costs in bytes on networks that are bad for gossip, and what a swarm costs while it is idle."""

import asyncio
import statistics
from contextlib import AsyncExitStack, closing

import pytest

from benchmarks.deployment import DeploymentRig
from benchmarks.fleet import Case
from benchmarks.thousand.deployment import LockstepDeployment
from benchmarks.thousand.lines import Line
from benchmarks.thousand.lockstep import Lockstep
from broker.lab.namespace import Namespace
from broker.lab.wan import BYTES_PER_MBIT, HUB, PUBLISHER, RELAY, Firewall, spoke_hosts
from tests.wan.rig import GOSSIP, TOPIC, assert_all_have, start, until_carrier

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(240)]

SETTLING_SECONDS, IDLE_SECONDS = 30, 15
FEED_SECONDS = 20


@pytest.fixture
async def lab(tmp_path):
    async with DeploymentRig(tmp_path) as lab:
        yield lab


async def idle_rates(lab, hosts):
    """Return the bytes a second that the hub sends, and that the median subscriber sends and receives."""
    await asyncio.sleep(SETTLING_SECONDS)
    meter = lab.wan.meter()
    await asyncio.sleep(IDLE_SECONDS)
    each = statistics.median(meter(host).sent_bytes + meter(host).received_bytes for host in hosts)
    return meter(HUB).sent_bytes / IDLE_SECONDS, each / IDLE_SECONDS


@pytest.mark.parametrize(
    ("mbit", "count", "size", "rate"), [(16, 30, 100_000, 1.5), (3.5, 1, 900_000, 0)], ids=["steady", "one"]
)
async def test_large_events_that_overfill_the_uplink_arrive_without_a_disconnect(lab, mbit, count, size, rate):
    lab.wan.configure(HUB, up_mbit=mbit)
    publisher, fleet = await start(lab, spoke_hosts(20))
    burst = await publisher.publish(TOPIC, count=count, size=size, rate=rate, flush=False)
    reports = await assert_all_have(fleet, burst.numbers)
    assert {report.counts["connects"] for report in reports.values()} == {1}


async def test_subscribers_that_reach_only_the_relay_cost_about_one_copy_each_and_the_hub_says_so(lab):
    hosts = spoke_hosts(30)
    lab.wan.configure([PUBLISHER, *hosts], firewall=Firewall.SERVERS_ONLY)
    lab.wan.configure(HUB, up_mbit=10)
    lab.wan.configure(RELAY, uplink=HUB)
    await lab.start_relay()
    publisher, fleet = await start(lab, hosts)
    meter = lab.wan.meter()
    burst = await publisher.publish(TOPIC, count=200, size=4_000, flush=False)
    await assert_all_have(fleet, burst.numbers)
    assert meter(HUB).sent_bytes + meter(RELAY).sent_bytes < 1.15 * len(hosts) * 800_000
    assert "subscribers reach each other" in lab.read_log()


async def test_an_idle_swarm_whose_members_cannot_link_costs_little(lab):
    hosts = spoke_hosts(20)
    lab.wan.configure([PUBLISHER, *hosts], firewall=Firewall.SERVERS_ONLY)
    await start(lab, hosts, GOSSIP)
    hub, each = await idle_rates(lab, hosts)
    assert hub < 6_000
    assert each < 3_000


async def test_twenty_idle_swarms_cost_little_and_leave_no_spoke_on_the_relay(lab):
    hosts = spoke_hosts(12)
    await lab.start_relay()
    await lab.start_hub(config=GOSSIP)
    publisher, fleet = await lab.start_fleet(), await lab.start_fleet()
    await asyncio.gather(publisher.connect([PUBLISHER]), fleet.connect(hosts, "fleet.*"))
    await publisher.publish(*(f"fleet.{number}" for number in range(20)), count=20)
    assert await fleet.wait(20)
    assert (await idle_rates(lab, hosts))[1] < 3_000
    connected = await lab.metrics("broker_spokes_connected")
    assert sum(count for name, count in connected.items() if 'path="relay"' in name) <= 1


@pytest.mark.timeout(600)
async def test_slow_downlinks_leave_the_swarm_and_the_others_stay(tmp_path):
    """It runs on the emulated clock, so that what arrives in a time depends on the lines and not on this machine."""
    hosts = spoke_hosts(20)
    slow, healthy = hosts[:5], hosts[5:]
    with closing(Namespace(tmp_path)) as namespace:
        network = Lockstep(namespace, tick=8_000_000)
        async with AsyncExitStack() as cleanup, asyncio.TaskGroup() as group:
            watching = group.create_task(network.watch())
            lines = [Line(100, 20, 20)] * len(hosts)
            lab = LockstepDeployment(network, cleanup, Case("text", len(hosts), "gossip"), Line(0, 100, 2), lines)
            await lab.connect()
            await lab.broadcast(1, 100)
            while set((await lab.carriers()).values()) != {"gossip"}:
                await network.sleep(0.5)
            for host in slow:
                network.hosts[host].down = round(0.5 * BYTES_PER_MBIT)
            feeding = group.create_task(lab.feed(rate=40, size=4_000, unmeasured=0, seconds=FEED_SECONDS))
            end, moved = network.now + FEED_SECONDS + 2, set()
            while network.now < end:  # a slow member tries the swarm again after a backoff
                await network.sleep(0.25)
                carriers = await lab.carriers()
                moved |= {host for host, carrier in carriers.items() if carrier == "stream"}
            reports = await lab.reports()
            feeding.cancel()
            watching.cancel()
    assert set(slow) <= moved
    assert sum(carriers[host] == "gossip" for host in healthy) >= 12
    received = sorted(len(report.deliveries) for report in reports)
    assert received[len(slow) :] == [800] * len(healthy)
    assert received[0] > 140  # about half of what a slow line can carry


async def test_packet_loss_causes_few_duplicates(lab):
    hosts = spoke_hosts(30)
    lab.wan.configure(hosts, loss=0.03)
    publisher, fleet = await start(lab, hosts, GOSSIP)
    await until_carrier(fleet, hosts, "gossip")
    for _ in range(2):  # the first round settles the tree
        meter = lab.wan.meter()
        await assert_all_have(fleet, (await publisher.publish(TOPIC, count=300, size=2_000, rate=20)).numbers)
    assert statistics.mean(meter(host).received_bytes for host in hosts) < 2 * 600_000
