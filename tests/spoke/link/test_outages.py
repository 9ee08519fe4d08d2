"""A spoke's connection to its hub outlasts an outage, and ends early when waiting is pointless.

tests/nat has the same on emulated networks. Here a UDP proxy on loopback drops the packets.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from dataclasses import replace

import pytest

from broker import Hub, SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.config import LimitsConfig
from broker.protocol.link_health import LinkHealth
from broker.protocol.ticket import Ticket
from tests.faults.hub_process import hub_process
from tests.rig import a_hub, serving, until
from tests.spoke.link.outage_rig import IPV4_ONLY, IPV6, cuttable

pytestmark = pytest.mark.slow

# The limit of `until` is shorter than the 120 s that a silent connection survives.


def longest_silence(hub: Hub) -> float:
    return max((seconds for _, seconds in hub.router.endpoint.silences()), default=0)


async def echo(n: int) -> int:
    return n


@pytest.mark.parametrize("metered", [False, True])
async def test_a_call_outlasts_a_silence_that_is_longer_than_the_idle_timeout(metered):
    """The proxy reports its port as closed to all but the connection itself, as a NAT router does."""
    async with (
        a_hub(bind=IPV6) as hub,
        serving(hub.ticket, "office", echo=echo),
        cuttable(hub.ticket) as (proxy, ticket),
        connect(ticket, options=replace(IPV4_ONLY, metered=metered), direct=False) as device,
    ):
        proxy.cut = True
        call = asyncio.ensure_future(device.call("echo", {"n": 1}))
        await until(lambda: longest_silence(hub) > LimitsConfig().idle_timeout + 1)
        proxy.cut = False
        assert await call == 1
        assert (device.counts()["connects"], longest_silence(hub)) == (1, 0)


async def test_an_idle_spoke_stops_polling_its_connection_and_still_notices_a_silence(monkeypatch):
    due = []
    next_poll = LinkHealth.next_poll
    monkeypatch.setattr(LinkHealth, "next_poll", lambda *args: due.append(next_poll(*args)) or due[-1])
    async with (
        a_hub(bind=IPV6) as hub,
        cuttable(hub.ticket) as (proxy, ticket),
        connect(ticket, options=IPV4_ONLY) as spoke,
    ):
        await until(lambda: due.count(None) >= 2)  # the first rest ends because of the registration
        assert spoke.trouble() is None
        proxy.cut = True
        await until(spoke.trouble)


@pytest.mark.parametrize(
    ("limits", "options"),
    [({"idle_timeout": 0.5}, IPV4_ONLY), ({}, replace(IPV4_ONLY, idle_timeout=0.5))],
    ids=["hub", "spoke"],
)
async def test_an_idle_timeout_that_either_end_sets_holds_for_both(limits, options):
    async with (
        a_hub(bind=IPV6, limits=limits) as hub,
        cuttable(hub.ticket) as (proxy, ticket),
        connect(ticket, options=options) as spoke,
    ):
        proxy.cut = True
        await until(lambda: not spoke.connected and not hub.router.sessions)


def test_the_outage_timeout_follows_an_idle_timeout_that_is_set():
    timeouts = [LimitsConfig(**given).outage_timeout for given in ({}, {"idle_timeout": 6}, {"idle_timeout": 60})]
    assert timeouts == [120, 6, 60]
    assert LimitsConfig().idle_timeout == SpokeOptions().idle_timeout == 6


async def test_a_killed_hub_is_noticed_by_its_closed_port(tmp_path):
    async with hub_process(tmp_path) as (process, ready), connect(ready["ticket"], options=IPV4_ONLY) as spoke:
        process.send_signal(signal.SIGKILL)
        await until(lambda: not spoke.connected)
        assert "port is closed" in spoke.trouble()


@pytest.mark.parametrize("gossip", [True, False])
async def test_a_killed_spoke_is_noticed_by_its_closed_port(gossip):
    program = "import sys, broker; broker.run(broker.Spoke(options=broker.SpokeOptions(gossip=%s)).run(sys.argv[1]))"
    async with a_hub() as hub:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", program % gossip, hub.ticket)
        try:
            await until(lambda: any(session.registered for session in hub.router.sessions.values()))
        finally:
            process.kill()
            await process.wait()
        await until(lambda: not hub.router.sessions)


async def test_a_restarted_hub_is_noticed_by_its_answer_to_a_new_handshake(tmp_path, caplog):
    """The proxy's port stays open, as a router's does."""
    async with (
        hub_process(tmp_path, bind=IPV6) as (process, ready),
        cuttable(ready["ticket"]) as (_, ticket),
        connect(ticket, options=IPV4_ONLY) as spoke,
    ):
        process.send_signal(signal.SIGKILL)
        await process.wait()
        async with hub_process(tmp_path, bind=Ticket.decode(ready["ticket"]).addrs[0]):
            await until(lambda: spoke.counts()["connects"] == 2)
    assert "it has restarted or moved" in caplog.text


async def test_a_spoke_leaves_a_silent_hub_for_another():
    async with a_hub(bind=IPV6) as first, a_hub() as second, cuttable(first.ticket) as (proxy, through):
        ticket = replace(Ticket.decode(through), others=(Ticket.decode(second.ticket),))
        async with connect(ticket, options=IPV4_ONLY):
            proxy.cut = True
            await until(lambda: second.router.sessions)


@pytest.mark.parametrize("same_hub", [True, False])
async def test_a_spoke_leaves_a_silent_hub_when_its_ticket_file_points_elsewhere(tmp_path, same_hub):
    file = tmp_path / "hub.ticket"
    async with (
        a_hub(bind=IPV6) as first,
        a_hub(bind=IPV6) as second,
        cuttable(first.ticket) as (proxy, through),
        cuttable((first if same_hub else second).ticket) as (_, elsewhere),
    ):
        file.write_text(through)
        async with connect(f"@{file}", options=IPV4_ONLY) as spoke:
            proxy.cut = True
            file.write_text(elsewhere)
            await until(lambda: spoke.counts()["connects"] == 2)


async def test_a_connection_that_is_not_marked_as_a_hub_link_keeps_the_idle_timeout():
    """Other hubs and other implementations dial in this way."""
    listener = ext.Endpoint.bind(
        ext.generate_secret(), bind=IPV6, accept=True, open=True, idle_timeout=0.5, outage_timeout=60
    )
    dialler = ext.Endpoint.bind(ext.generate_secret(), idle_timeout=60, outage_timeout=60)
    items = []

    def seen(kind):
        items.extend(dialler.drain())
        return [item for item in items if item[0] == kind]

    try:
        async with cuttable(Ticket(listener.node_id, tuple(listener.addrs())).encode()) as (proxy, through):
            dialler.dial(1, listener.node_id, Ticket.decode(through).addrs)
            await until(lambda: seen(ext.OPENED))
            proxy.cut = True
            await until(lambda: seen(ext.CLOSED))
    finally:
        dialler.close(0.1)
        listener.close(0.1)
