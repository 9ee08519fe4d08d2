"""A file and its update reach the realistic fleet, whatever happens to some of the receivers."""

import asyncio
import json
import random
import sys

import pytest

from benchmarks.deployment import DeploymentRig
from benchmarks.thousand.lines import OUTAGE_SECONDS, Nat, mixed_lines
from benchmarks.transfer.rows import edit
from benchmarks.transfer.spoke_worker import TOPIC, path_of
from benchmarks.transfer.systems import Spokes
from benchmarks.wan_lines import connect_lines
from broker import _gossip_ext as ext
from broker.lab.wan import HUB
from tests.rig import until
from tests.wan import file_receivers
from tests.wan.rig import until_metric

pytestmark = [pytest.mark.system, pytest.mark.extended]

DEVICES, SEED, SIZE = 24, 2, 3_000_000
DEADLINE = 120


@pytest.mark.timeout(600)
async def test_every_device_installs_beside_a_killed_a_banned_and_a_late_receiver(tmp_path):
    rng = random.Random(SEED)
    original = tmp_path / path_of(HUB)

    def start_alone(host):
        command = [sys.executable, "-P", file_receivers.__file__, addresses[host]]
        return lab.wan.namespace.start(command, log=f"receiver-{host}")

    def lacking(hosts):
        data = original.read_bytes()
        return {host for host in hosts if not paths[host].exists() or paths[host].read_bytes() != data}

    async def until_installed(hosts):
        for _ in range(2 * DEADLINE):
            await spokes.wait(hosts, until=0)  # raises the error of a receiver
            if not (hosts := lacking(hosts)):
                return
            await asyncio.sleep(0.5)
        pytest.fail(f"no file at { ({host: lines[line_of[host]] for host in hosts}) }\n{lab.read_log('fleet')}")

    async def run(*command):
        done = await lab.run_broker(*command, timeout=2 * DEADLINE)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    async with DeploymentRig(tmp_path, seed=SEED) as lab:
        lines, line_of, addresses = network = connect_lines(lab.wan, mixed_lines(DEVICES, SEED))
        assert {line.nat for line in lines.values()} == set(Nat)
        # The receivers that fail are those on which the others rely most.
        homes = [host for host, line in lines.items() if line.devices == 1 and line.nat is Nat.KEEPS_PORT]
        killed, banned, offline, late, *_ = sorted(homes, key=lambda host: -lines[host].up)
        site = next(host for host, line in lines.items() if line.devices > 1)
        cut_off = {host for host in addresses if line_of[host] in (offline, site)}
        admitted = addresses.keys() - {banned}
        paths = {host: tmp_path / path_of(host) for host in (HUB, *addresses)}
        paths |= {host: tmp_path / addresses[host] for host in (killed, banned)}
        for path in paths.values():
            path.parent.mkdir(exist_ok=True)
        original.write_bytes(rng.randbytes(SIZE))

        lab.wan.configure(HUB, up_mbit=10)
        await lab.start_hub("--data", "data")
        start_alone(banned)
        victim, spokes = start_alone(killed), Spokes(lab, network)
        await spokes.start_sender({})
        await spokes.start_receivers(admitted - {killed, late}, {})
        await spokes.follow(list(admitted))
        await until_metric(lab, 'broker_calls_total{code="OK",operation="hub.files"}', DEVICES - 1)

        failing, meter = (killed, banned, offline, site), lab.wan.meter()
        lab.wan.configure(failing, down_mbit=1)  # so that each fault comes in the middle of the file
        await spokes.send()
        await until(lambda: all(meter(line).received_bytes > SIZE / 10 for line in failing), DEADLINE)
        victim.kill()
        lab.wan.partition(offline, site)
        await run("ban", "@ticket", ext.node_id(addresses[banned].encode().ljust(32)), "--key", "data/admin.key")
        for line in failing:
            lab.wan.configure(line, down_mbit=lines[line].down)
        await asyncio.gather(until_installed(admitted - {killed, late} - cut_off), asyncio.sleep(OUTAGE_SECONDS[0]))
        assert not any(paths[host].exists() for host in (killed, *cut_off))

        lab.wan.heal()
        start_alone(killed)
        await spokes.start_receivers([late], {})
        await spokes.follow([late])
        await until_installed(admitted)
        uploaded = [meter(line).sent_bytes / SIZE for line in lines]
        assert sum(uploaded) > DEVICES / 4  # the hub sends more of the copies if the receivers lack processor time
        assert max(uploaded) < 3 * 1.15  # with packet headers

        meter = lab.wan.meter()
        original.write_bytes(edit(original.read_bytes(), rng))
        output = await run("send", "@ticket", TOPIC, str(original), "--receipts", str(DEADLINE))
        assert json.loads(output.splitlines()[-1])["counts"]["received"] == len(admitted)
        assert not lacking(admitted)
        assert [line for line in lines if meter(line).received_bytes > SIZE / 2] == []

        assert "banned" in lab.read_log(f"receiver-{banned}")
        assert not paths[banned].exists()
        assert "Traceback" not in lab.read_log("hub") + lab.read_log("fleet") + lab.read_log(f"receiver-{killed}")
