"""The upgrade of a cluster on Redis whose hubs are processes of an earlier release."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests import releases
from tests.redis.hubs_rig import (
    at,
    handle,
    hubs,  # noqa: F401 - a fixture
)
from tests.redis.rig import EXACT
from tests.redis.rolling_replacement_rig import Hubs, Load
from tests.rig import TIMEOUT, details, take

pytestmark = [pytest.mark.system, pytest.mark.timeout(1800)]  # the first use of a release compiles it


@pytest.mark.parametrize("commit", releases.peers(["b985b8f"]))
async def test_two_hubs_are_stopped_once_and_keep_all_events_groups_and_positions(commit, hubs, server):
    old = releases.environment(commit)
    a = await hubs.start("a", **old)
    b = await hubs.start("b", joins=a, **old)
    async with at(a) as spoke, spoke.subscribe("jobs.*", group="w") as work, spoke.subscribe("jobs.*") as live:
        await live.settle(TIMEOUT)
        for number in range(30):
            await spoke.publish(f"jobs.{number % 3}", number)
        await spoke.flush(TIMEOUT)
        handled = await handle(work, 10)
        await take(live, 30)
        await live.settle(TIMEOUT)
        positions = live.positions()
    assert len(server.client.keys("broker:hub:*:head")) == 2, "the hubs are not of the earlier release"

    assert await asyncio.to_thread((early := hubs.begin("c")).end) != 0
    assert "stop all its hubs" in early.errors
    a.process.send_signal(signal.SIGSTOP)
    async with at(b) as spoke:  # only b has these, and stops before it can take over the groups
        await spoke.publish("jobs.0", 30)
        await spoke.flush(TIMEOUT)
    a.end(signal.SIGKILL)
    b.end(signal.SIGKILL)

    for name in "ba":
        hub = await hubs.start(name)
    async with at(hub) as spoke, spoke.subscribe("jobs.*", group="w") as work:
        handled += await handle(work, 21)
        assert (sorted(handled), await work.settle(TIMEOUT)) == (list(range(31)), "complete")
        for since, expected in ("start", list(range(31))), (positions, [30]):
            async with spoke.subscribe("jobs.*", since=since) as events:
                assert sorted(details(await take(events, len(expected)))) == expected
                assert await events.settle(TIMEOUT) in EXACT
    assert len(server.client.keys("*:runs:jobs.0")) == 1

    hub.end(signal.SIGTERM)
    for name in "ad":
        assert await asyncio.to_thread(hubs.begin(name, **old).end) != 0


@pytest.mark.parametrize("commit", releases.peers(releases.since("76e1512")))
@pytest.mark.extended
async def test_hubs_with_a_shared_log_are_replaced_one_at_a_time(commit, start, server, unused_tcp_port_factory):
    cluster, old = Hubs(start, server, [unused_tcp_port_factory() for _ in range(3)]), releases.environment(commit)
    ticket = (await cluster.add(**old)).ticket
    await cluster.add(**old)
    for hub in cluster.running:
        loaded = await asyncio.to_thread(Path(f"/proc/{hub.process.pid}/maps").read_text)
        assert old["PYTHONPATH"] in loaded, "the hub has not loaded the extension of the release"
    async with AsyncExitStack() as stack:
        await (load := Load(ticket, stack)).start()
        for is_mixed in True, False:
            await load.advance()
            await cluster.add()
            await cluster.end(cluster.running[0], signal.SIGTERM)
            if is_mixed:  # both releases take part in one recovery
                server.kill()
                server.start()
        await load.advance()
        await load.finish()
        await load.read("replay", since="start", carrier="log")
        for name, verdict in (await load.verdicts()).items():
            assert (load.lost(name), verdict.startswith(EXACT)) == ([], True), f"{name} says {verdict}"
        assert set(load.received["replay"].values()) == {1}
    assert cluster.tracebacks() == []
