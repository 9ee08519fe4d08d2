"""What a broadcast costs in bytes on networks that are bad for gossip, and what a swarm costs while it is idle."""

import asyncio
import re
import statistics

import pytest

from benchmarks.deployment import DeploymentRig
from broker.lab.wan import HUB, PUBLISHER, RELAY, Firewall, spoke_hosts
from tests.wan.rig import GOSSIP, TOPIC, assert_all_have, start, until_carrier

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(240)]

SETTLING_SECONDS, IDLE_SECONDS = 30, 15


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


async def test_slow_downlinks_leave_the_swarm_and_the_others_stay(lab):
    hosts = spoke_hosts(20)
    slow, healthy = hosts[:5], hosts[5:]
    publisher, fleet = await start(lab, hosts, GOSSIP)
    await until_carrier(fleet, hosts, "gossip")
    lab.wan.configure(slow, down_mbit=0.5)
    await publisher.publish(TOPIC, count=800, size=4_000, rate=40, flush=False)
    assert await fleet.wait(800, hosts=healthy)
    reports = await fleet.report()
    moved = re.findall(r"host-(\d+) .* is now served by stream", lab.read_log())  # they try again after a backoff
    assert set(slow) <= set(map(int, moved))
    assert sum(reports[host].carriers[TOPIC] == "gossip" for host in healthy) >= 12
    assert min(len(reports[host].deliveries) for host in slow) > 140  # half of what their lines can carry


async def test_packet_loss_causes_few_duplicates(lab):
    hosts = spoke_hosts(30)
    lab.wan.configure(hosts, loss=0.03)
    publisher, fleet = await start(lab, hosts, GOSSIP)
    await until_carrier(fleet, hosts, "gossip")
    for _ in range(2):  # the first round settles the tree
        meter = lab.wan.meter()
        await assert_all_have(fleet, (await publisher.publish(TOPIC, count=300, size=2_000, rate=20)).numbers)
    assert statistics.mean(meter(host).received_bytes for host in hosts) < 2 * 600_000
