"""Hub, relay and fleets on the emulated network."""

import asyncio
import shutil
from pathlib import Path

import pytest

import broker
from benchmarks.deployment import DeploymentRig
from broker.lab.fleet import FleetError
from broker.lab.wan import HUB, PUBLISHER, RELAY, Firewall, spoke_hosts

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

TOPIC = "fleet.news"
HOSTS = spoke_hosts(3)


@pytest.fixture
async def lab(tmp_path):
    async with DeploymentRig(tmp_path) as lab:
        yield lab


async def start_broadcast(lab, hosts=HOSTS, env=None):
    await lab.start_hub()
    publisher, fleet = await lab.start_fleet(), await lab.start_fleet(env=env)
    await asyncio.gather(publisher.connect([PUBLISHER]), fleet.connect(hosts, TOPIC))
    return publisher, fleet


async def test_reports_metrics_and_commands_describe_a_broadcast(lab):
    publisher, fleet = await start_broadcast(lab)
    meter = lab.wan.meter()
    assert not await fleet.wait(1, timeout=0)
    burst = await publisher.publish(TOPIC, count=10, size=1000, rate=50)
    assert await fleet.wait(10)
    reports = await fleet.report()
    assert list(reports) == HOSTS
    for host, report in reports.items():
        assert (report.numbers, report.duplicates, report.out_of_order) == (burst.numbers, 0, 0)
        assert (report.verdict, report.carriers) == ("complete", {TOPIC: "stream"})
        assert min(report.latencies) >= 0.04
        assert meter(HUB).bytes_to[host] > 10_000
    assert (await fleet.report())[HOSTS[0]].deliveries == []
    assert await fleet.carriers(TOPIC) == dict.fromkeys(HOSTS, "stream")
    metrics = await lab.metrics("broker_")
    assert any(TOPIC in series and value == 10 for series, value in metrics.items())
    listing = await lab.run_broker("ls", "@ticket", "spokes", "--json")
    assert listing.returncode == 0, listing.stderr
    assert f"host-{HOSTS[0]}" in listing.stdout


async def test_spokes_resume_from_positions_after_a_close_and_after_a_kill(lab):
    publisher, fleet = await start_broadcast(lab)
    await publisher.publish(TOPIC, count=2)
    assert await fleet.wait(2)
    await fleet.close(HOSTS[:1])
    await publisher.publish(TOPIC, count=2)
    assert (await fleet.report(reset=False))[HOSTS[0]].verdict == "closed"
    await fleet.connect(HOSTS[:1], TOPIC, positions=await fleet.positions())
    assert await fleet.wait(4)
    assert [(one.numbers, one.duplicates) for one in (await fleet.report()).values()] == [([0, 1, 2, 3], 0)] * 3

    saved = await fleet.positions()
    waiting = asyncio.create_task(fleet.wait(1))
    await fleet.kill()
    with pytest.raises(FleetError, match="process has ended"):
        await waiting
    missed = await publisher.publish(TOPIC, count=2)
    successor = await lab.start_fleet()
    await successor.connect(HOSTS, TOPIC, positions=saved)
    assert await successor.wait(2)
    assert [one.numbers for one in (await successor.report()).values()] == [missed.numbers] * 3


async def test_a_spoke_that_cannot_reach_the_hub_is_served_through_the_relay(lab):
    lab.wan.configure(HUB, server=False)
    lab.wan.configure([HUB, *HOSTS], firewall=Firewall.SERVERS_ONLY)
    await lab.start_relay()
    publisher, fleet = await start_broadcast(lab)
    meter = lab.wan.meter()
    await publisher.publish(TOPIC, size=20_000)
    assert await fleet.wait(1)
    assert meter(RELAY).sent_bytes > 20_000 * len(HOSTS)


async def test_a_fleet_can_run_another_copy_of_the_package(lab, tmp_path):
    other = tmp_path / "other"
    shutil.copytree(Path(broker.__file__).parent, other / "broker", ignore=shutil.ignore_patterns("lab"))
    publisher, fleet = await start_broadcast(lab, env={"PYTHONPATH": str(other)})
    assert await fleet.package() == str(other / "broker/__init__.py")
    assert await publisher.package() == broker.__file__
    await publisher.publish(TOPIC)
    assert await fleet.wait(1)


async def test_failures_are_reported_with_their_cause(lab):
    with pytest.raises(FleetError, match=r"(?s)hub did not start.*no_such_key"):
        await lab.start_hub(config="no_such_key = 1")
    await lab.start_hub()
    lab.wan.partition(HOSTS[0])
    fleet = await lab.start_fleet()
    with pytest.raises(FleetError, match="1 of 1 hosts failed to connect"):
        await fleet.connect(HOSTS[:1], TOPIC, timeout=0.5)


async def test_auto_moves_a_flood_to_gossip_when_the_uplink_is_full(lab):
    hosts, count, size = spoke_hosts(16), 2_000, 1_000
    lab.wan.configure([HUB, PUBLISHER, *hosts], delay=0, jitter=0)
    lab.wan.configure(HUB, up_mbit=20, queue=0.05)
    publisher, fleet = await start_broadcast(lab, hosts)
    await publisher.publish(TOPIC, count=20, rate=20)
    assert await fleet.wait(20)
    assert {report.carriers[TOPIC] for report in (await fleet.report()).values()} == {"stream"}
    meter = lab.wan.meter()
    burst = await publisher.publish(TOPIC, count=count, size=size)
    assert await fleet.wait(count, timeout=60)
    reports = (await fleet.report()).values()
    assert all((report.numbers, report.duplicates) == (burst.numbers, 0) for report in reports)
    # The topic returns to streams once it is quiet, so its carrier by now proves nothing.
    forwarded = sum(meter(sender).bytes_to.get(receiver, 0) for sender in hosts for receiver in hosts)
    assert forwarded > count * size
    assert meter(HUB).sent_bytes < len(hosts) * count * size
