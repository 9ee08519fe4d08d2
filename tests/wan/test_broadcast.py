"""Broadcast to a fleet over the emulated wide-area network."""

import asyncio
import statistics

import pytest

from benchmarks.deployment import DeploymentRig
from broker.lab.wan import HUB, PUBLISHER, RELAY, Firewall, spoke_hosts
from tests.wan.rig import GOSSIP, TOPIC, assert_all_have, start, until_carrier, until_metric

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]


@pytest.fixture
async def lab(tmp_path):
    async with DeploymentRig(tmp_path) as lab:
        yield lab


@pytest.mark.extended
async def test_slow_unreachable_and_restarting_members_get_every_event(lab):
    hosts = spoke_hosts(30)
    slow, unreachable, restarting, healthy = hosts[:3], hosts[3:7], hosts[7:11], hosts[11:]
    lab.wan.configure(HUB, up_mbit=10)
    lab.wan.configure(slow, delay=0.1)  # so that they become leaves of the tree
    lab.wan.configure(unreachable, firewall=Firewall.SERVERS_ONLY)
    publisher, fleet = await start(lab, hosts, "[topics]\nuplink_bytes = 1250000\n")

    first = await publisher.publish(TOPIC, size=600_000)
    await until_metric(lab, 'broker_swarm_joins_total{by="member"}', len(healthy) // 2)
    await until_carrier(fleet, slow, "gossip")  # only a member can be demoted, and a slow line delays joining
    lab.wan.configure(slow, down_mbit=0.5)
    meter = lab.wan.meter()
    steady = asyncio.create_task(publisher.publish(TOPIC, count=250, size=4000, rate=30))
    assert await fleet.wait(50, hosts=restarting)
    await fleet.close(restarting)
    assert await fleet.wait(120, hosts=healthy)
    positions = await fleet.positions()
    await fleet.connect(restarting, TOPIC, positions={host: positions[host] for host in restarting})

    await assert_all_have(fleet, first.numbers + (await steady).numbers)
    metrics = await lab.metrics("broker_")
    demotions, failed_moves = metrics["broker_swarm_demotions_total"], metrics["broker_carrier_failed_moves_total"]
    assert failed_moves == 0, f"failed moves to gossip: expected 0, seen {failed_moves}"
    assert demotions >= 1, f"demotions: expected at least 1, seen {demotions}"
    assert statistics.median(meter(HUB).bytes_to[host] for host in healthy) < 1_000_000
    assert meter(PUBLISHER).sent_bytes < 1.3 * 1_000_000


async def test_a_large_event_travels_in_chunks(lab):
    hosts = spoke_hosts(20)
    lab.wan.configure(HUB, up_mbit=10)
    publisher, fleet = await start(lab, hosts, GOSSIP)
    await until_carrier(fleet, hosts, "gossip")
    await until_metric(lab, 'broker_swarm_joins_total{by="member"}', len(hosts))
    meter = lab.wan.meter()
    burst = await publisher.publish(TOPIC, size=500_000, carrier="stream")
    reports = await assert_all_have(fleet, burst.numbers)
    assert sum(report.gossip_counts["chunks_in"] >= 15 for report in reports.values()) > len(hosts) / 2
    assert meter(HUB).sent_bytes < len(hosts) / 2 * 500_000


@pytest.mark.extended
async def test_auto_goes_back_to_streams_when_the_subscribers_cannot_forward_fast_enough(lab):
    hosts = spoke_hosts(16)
    lab.wan.configure(HUB, up_mbit=30)
    lab.wan.configure(hosts, down_mbit=8, up_mbit=0.5)
    publisher, fleet = await start(lab, hosts)
    burst = await publisher.publish(TOPIC, count=4, size=900_000)
    await assert_all_have(fleet, burst.numbers)
    assert (await lab.metrics("broker_carrier_failed"))["broker_carrier_failed_moves_total"] == 1
    assert set((await fleet.carriers(TOPIC)).values()) == {"stream"}


@pytest.mark.alone
async def test_auto_stays_on_a_slow_swarm_when_the_hubs_uplink_is_slower_still(lab):
    hosts = spoke_hosts(20)
    lab.wan.configure(HUB, up_mbit=10)
    lab.wan.configure(hosts, up_mbit=3)
    publisher, fleet = await start(lab, hosts)
    meter = lab.wan.meter()
    burst = await publisher.publish(TOPIC, count=100, size=20_000)
    await assert_all_have(fleet, burst.numbers)
    assert (await lab.metrics("broker_carrier_failed"))["broker_carrier_failed_moves_total"] == 0
    assert meter(HUB).sent_bytes < len(hosts) * 2_000_000


async def test_spokes_do_not_forward_through_a_relay(lab):
    hosts = spoke_hosts(6)
    lab.wan.configure([PUBLISHER, *hosts], firewall=Firewall.SERVERS_ONLY)
    await lab.start_relay()
    await lab.start_hub()
    publisher, fleet = await lab.start_fleet(), await lab.start_fleet()
    await asyncio.gather(publisher.connect([PUBLISHER]), fleet.connect(hosts, TOPIC, carrier="gossip"))
    await until_carrier(fleet, hosts, "stream")
    meter = lab.wan.meter()
    burst = await publisher.publish(TOPIC, count=100, size=10_000, carrier="stream")
    await assert_all_have(fleet, burst.numbers)
    assert meter(HUB).sent_bytes + meter(RELAY).sent_bytes < 1.5 * len(hosts) * 1_000_000


async def test_a_swarm_that_auto_chose_goes_on_while_the_hub_is_away(lab):
    hosts = spoke_hosts(16)
    lab.wan.configure(HUB, up_mbit=10)
    publisher, fleet = await start(lab, hosts)
    burst = await publisher.publish(TOPIC, size=900_000)
    await assert_all_have(fleet, burst.numbers)
    await until_carrier(fleet, hosts, "gossip")
    lab.kill_hub()
    burst = await publisher.publish(TOPIC, count=20, flush=False)
    await assert_all_have(fleet, burst.numbers, timeout=40)


async def test_a_hub_that_drains_finishes_a_burst(lab):
    hosts = spoke_hosts(16)
    lab.wan.configure(HUB, up_mbit=10)
    publisher, fleet = await start(lab, hosts, "drain_timeout = 60.0\n[topics]\nuplink_bytes = 1250000\n")
    burst = await publisher.publish(TOPIC, size=600_000)
    await assert_all_have(fleet, burst.numbers)
    await until_carrier(fleet, hosts, "gossip")

    burst = await publisher.publish(TOPIC, count=4, size=600_000)
    lab.hub.terminate()
    await assert_all_have(fleet, burst.numbers, timeout=60)
