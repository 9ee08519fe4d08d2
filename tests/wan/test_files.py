"""A file is broadcast to a fleet over the emulated wide-area network."""

import asyncio
import json
import os
import sys

import pytest

from benchmarks.deployment import DeploymentRig
from broker.lab.wan import HUB, address, spoke_hosts
from tests.rig import until
from tests.wan import file_receivers
from tests.wan.file_receivers import TOPIC
from tests.wan.rig import until_metric

pytestmark = pytest.mark.system

SIZE = 4_000_000
SAVED = 'broker_swarm_compression_saved_bytes_total{direction="out"}'


@pytest.mark.alone  # if the receivers lack processor time, the hub finds gossip too slow and uses streams
@pytest.mark.timeout(400)
async def test_a_slow_a_late_and_a_killed_member_get_every_byte(tmp_path):
    slow, late, killed, *healthy = hosts = spoke_hosts(9)
    readers = spoke_hosts(18)[9:]  # ordinary subscribers, which get the file's events in a swarm

    def start(*hosts, env=None):
        command = [sys.executable, "-P", file_receivers.__file__, *map(address, hosts)]
        return lab.wan.namespace.start(command, log="receivers", env=env)

    async def send(receivers):
        (tmp_path / "firmware").write_bytes(os.urandom(SIZE))
        done = await lab.run_broker("send", "@ticket", TOPIC, "firmware", "--receipts", "120", timeout=150)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout + lab.read_log("receivers")
        assert json.loads(done.stdout.splitlines()[-1])["counts"]["received"] >= receivers

    def have_it(hosts):
        paths = [tmp_path / address(host) for host in hosts]
        return all(path.exists() and path.read_bytes() == (tmp_path / "firmware").read_bytes() for path in paths)

    async with DeploymentRig(tmp_path) as lab:
        lab.wan.configure(HUB, up_mbit=30)
        lab.wan.configure(slow, down_mbit=2)
        await lab.start_hub("--data", "data", config="[topics]\nuplink_bytes = 3750000\n")
        start(slow, *healthy)
        start(*readers, env={"ONLY_READ": "1"})
        victim = start(killed)
        await until_metric(lab, 'broker_calls_total{code="OK",operation="hub.files"}', len(hosts) - 1)
        await until(lambda: lab.read_log("receivers").count("subscribed\n") == len(readers), 90)
        meter = lab.wan.meter()
        sending = asyncio.create_task(send(len(hosts) - 1 + len(readers)))

        await until(lambda: meter(killed).received_bytes > SIZE / 2, 90)
        victim.kill()
        victim.wait()
        assert not have_it([killed])
        since_kill = lab.wan.meter()
        start(killed)
        await sending
        start(late)
        await until(lambda: have_it([late]), 90)
        assert have_it(hosts)
        assert since_kill(killed).received_bytes < SIZE
        assert sorted(meter(HUB).bytes_to[host] for host in healthy)[len(healthy) // 2] < SIZE
        saved = (await lab.metrics(SAVED))[SAVED]
        assert saved > SIZE / 10

        lab.wan.configure(slow, down_mbit=100)
        (tmp_path / "firmware").write_bytes(os.urandom(SIZE))
        assert (await lab.run_broker("send", "@ticket", TOPIC, "firmware", timeout=90)).returncode == 0
        await until(lambda: have_it(hosts), 90)
        assert (await lab.metrics(SAVED))[SAVED] > saved + SIZE / 10
