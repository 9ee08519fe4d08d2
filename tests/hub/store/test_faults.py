"""Real processes on a failing disk (disk.c): every acknowledged event is delivered."""

import asyncio
import os
import re
import signal
import subprocess
import sys

import aiohttp
import pytest

from broker.errors import CallTimeout
from tests.faults.hub_process import hub_process
from tests.hub.store.contract import EPOCH
from tests.hub.store.disk import cut_power, failing_disk
from tests.rig import POLL_INTERVAL, TIMEOUT, a_peer, details, spokes, take, until

pytestmark = pytest.mark.slow

HTTP = "127.0.0.1:0"


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    return failing_disk(tmp_path_factory.mktemp("disk"))


async def reaches(ready, metric, least):
    async with asyncio.timeout(TIMEOUT), aiohttp.ClientSession() as http:
        while True:
            async with http.get(f"http://{ready['http'].removeprefix('http://')}/metrics") as answer:
                found = re.search(rf"^broker_store_{re.escape(metric)} (\S+)", await answer.text(), re.MULTILINE)
            if float(found[1]) >= least:
                return
            await asyncio.sleep(10 * POLL_INTERVAL)


async def history(ticket, topic="t"):
    async with spokes(ticket, "late") as (late,), late.subscribe(topic, since="start") as events:
        verdict = await events.settle(TIMEOUT)
        return details(await take(events, events.queued)), verdict


@pytest.mark.parametrize(
    ("synchronous", "says"), [("FULL", r"5 commits are whole at all \d{3} "), ("NORMAL", "dark at")]
)
def test_a_kill_or_a_power_cut_at_any_step_leaves_whole_commits_and_all_confirmed(disk, tmp_path, synchronous, says):
    command = [sys.executable, "-m", "tests.hub.store.disk", tmp_path, synchronous]
    done = subprocess.run(command, env=os.environ | disk, capture_output=True, text=True, check=False)
    assert re.match(says, done.stdout), done.stdout + done.stderr


async def publish_until_it_dies(hub, ticket, run):
    """Publish until the hub dies, as a publisher that never reconnects or resends. Return how many events were
    acknowledged."""
    async with a_peer(ticket) as publisher:

        def acked():
            return max((one["detail"]["seq"] for one in publisher.received if one["type"] == "topic.ack"), default=0)

        for seq in range(1, 1_000):
            publisher.send("t", [run, seq], meta={"author": publisher.endpoint.node_id, "epoch": EPOCH, "seq": seq})
            await until(lambda seq=seq: acked() > seq - 3 or hub.returncode is not None)
            if hub.returncode is not None:
                return acked()
    raise AssertionError("the hub lives")


@pytest.mark.timeout(180)
async def test_a_hub_that_dies_in_a_commit_delivers_all_that_it_acknowledged(disk, tmp_path):
    acknowledged = []
    for run, step in enumerate((80, 83, 86, 89)):
        async with hub_process(tmp_path, env=disk) as (hub, ready):
            (tmp_path / "die").write_text(str(step))
            acknowledged.append(await publish_until_it_dies(hub, ready["ticket"], run))
        (tmp_path / "die").unlink()
        if run % 2:
            cut_power(tmp_path)
    async with hub_process(tmp_path) as (_, ready):
        got, verdict = await history(ready["ticket"])
    assert verdict == "complete"
    for run, count in enumerate(acknowledged):
        numbers = [seq for of, seq in got if of == run]
        assert numbers == list(range(1, len(numbers) + 1))
        assert len(numbers) >= count > 0


@pytest.mark.timeout(120)
async def test_while_the_disk_fails_events_are_delivered_but_not_acknowledged(disk, tmp_path):
    faults = {"hang": "has not acknowledged 1 ", "full": "disk is full", "broken": "I/O error"}
    async with (
        hub_process(tmp_path, env=disk, http=HTTP) as (_, ready),
        spokes(ready["ticket"], "pub", "sub") as (pub, sub),
        sub.subscribe("t", since="start") as events,
    ):
        for fault, says in faults.items():
            await sub.call("hub.topics")
            (tmp_path / fault).touch()
            await pub.publish("t", fault)
            assert details(await take(events, 1)) == [fault]
            if fault == "hang":
                await reaches(ready, "commit_age_seconds", 0.3)
            async with asyncio.timeout(TIMEOUT):
                message = ""
                while says not in message:
                    with pytest.raises(CallTimeout) as caught:
                        await pub.flush(0.05)
                    message = str(caught.value)
            assert str(tmp_path) not in message
            (tmp_path / fault).unlink()
            await pub.flush(TIMEOUT)
        await reaches(ready, "errors_total", 2)
    cut_power(tmp_path)
    async with hub_process(tmp_path) as (_, ready):
        assert await history(ready["ticket"]) == (list(faults), "complete")


async def test_a_clock_that_jumps_a_month_ahead_removes_nothing(disk, tmp_path):
    async with (
        hub_process(tmp_path, env=disk, http=HTTP, topics__retention='{"brief": {"age": 0.1}}') as (hub, ready),
        spokes(ready["ticket"], "pub") as (pub,),
    ):
        await pub.publish("t", "stays")
        await pub.flush(TIMEOUT)
        hub.send_signal(signal.SIGURG)
        await reaches(ready, "clock_jumped", 1)
        await pub.publish("brief", "goes")
        await reaches(ready, 'removed_total{why="age"}', 1)
        assert await history(ready["ticket"], "*") == (["stays"], "lost([1, 1])")
