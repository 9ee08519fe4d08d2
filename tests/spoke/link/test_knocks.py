"""A spoke that looks for its hub sends knocks of 15 bytes, and seldom a handshake."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from broker import Spoke, Will
from broker.protocol.ticket import Ticket
from tests.rig import a_hub, until
from tests.spoke.link.outage_rig import IPV4_ONLY, IPV6, cuttable

pytestmark = pytest.mark.slow

KNOCK, HANDSHAKE = 15, 1_200
OPTIONS = replace(IPV4_ONLY, dial_timeout=0.5, backoff_most=0.05)


@asynccontextmanager
async def unstarted(**settings):
    spoke = Spoke(options=OPTIONS, **settings)
    try:
        yield spoke
    finally:
        await spoke.close()


@pytest.mark.parametrize("by_name", [False, True])
async def test_after_its_first_dial_a_spoke_only_knocks_until_the_hub_answers(by_name):
    async with a_hub(bind=IPV6) as hub, cuttable(hub.ticket) as (proxy, through), unstarted() as spoke:
        ticket = Ticket.decode(through)
        if by_name:
            ticket = replace(ticket, addrs=(), hosts=(ticket.addrs[0].replace("127.0.0.1", "localhost"),))
        proxy.cut = True
        spoke.start(ticket)
        await until(lambda: proxy.dropped.count(KNOCK) >= 5)
        sizes = list(proxy.dropped)
        assert sizes[0] >= HANDSHAKE > max(sizes[sizes.index(KNOCK) :])
        proxy.cut = False
        await until(lambda: spoke.connected)


async def test_a_hub_is_found_through_a_network_that_drops_knocks(monkeypatch):
    monkeypatch.setattr("broker.spoke.link.dialler.MIN_BLIND_INTERVAL", 2)
    async with a_hub(bind=IPV6) as hub, cuttable(hub.ticket) as (proxy, ticket), unstarted() as spoke:
        proxy.cut = True
        proxy.min_size = KNOCK + 1
        spoke.start(ticket)
        await until(lambda: KNOCK in proxy.dropped)
        proxy.cut = False
        await until(lambda: spoke.connected)


async def test_a_spoke_whose_knocks_never_reached_its_hub_returns_without_them(monkeypatch):
    monkeypatch.setattr("broker.spoke.link.dialler.MIN_BLIND_INTERVAL", 3_600)
    async with (
        a_hub(bind=IPV6, limits={"idle_timeout": 1}) as hub,
        cuttable(hub.ticket) as (proxy, ticket),
        unstarted() as spoke,
    ):
        proxy.min_size = KNOCK + 1
        spoke.start(ticket)
        await until(lambda: spoke.connected and KNOCK in proxy.dropped)
        proxy.cut = True
        await until(lambda: not spoke.connected)
        proxy.dropped.clear()
        await until(lambda: sum(size >= HANDSHAKE for size in proxy.dropped) > 20)  # more than one dial sends
        proxy.cut = False
        await until(lambda: spoke.connected)


async def test_a_spoke_with_a_will_does_not_rely_on_knocks():
    """If a network dropped them, the spoke would return after the hub has published its will."""
    async with a_hub(bind=IPV6) as hub, cuttable(hub.ticket) as (proxy, ticket), unstarted(will=Will("gone")) as spoke:
        proxy.cut = True
        spoke.start(ticket)
        await until(lambda: len(proxy.dropped) > 20)
        assert KNOCK not in proxy.dropped
