"""A spoke uses the relays and addresses that its hub announces, and renews a relay connection only if it is stuck."""

from __future__ import annotations

import socket
from dataclasses import replace
from unittest.mock import create_autospec

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.discovery.address_book import AddressBook
from broker.errors import Unreachable
from broker.keys import save
from broker.protocol.ticket import Ticket
from broker.spoke.link import network
from broker.spoke.link.upkeep import RelayRenewal
from tests.discovery.rig import address_of, port_of, sockets_of, ticket_at
from tests.relay_server.rig import RelayRig, relay_only_ticket
from tests.rig import FAST, TIMEOUT, a_hub, serving, spokes, until

pytestmark = pytest.mark.slow


@pytest.fixture
def key(tmp_path):
    save(tmp_path / "hub.key", ext.generate_secret())
    return tmp_path / "hub.key"


@pytest.fixture
def lab(tmp_path):
    return RelayRig(tmp_path)


@pytest.fixture
def bound(monkeypatch):
    """The sockets and relays that each endpoint of a spoke was planned with."""
    plans, plan = [], network.plan_endpoint
    monkeypatch.setattr(network, "plan_endpoint", lambda *args: plans.append(plan(*args)) or plans[-1])
    return plans


def without_relays(hub):
    return replace(ticket_at(hub, address_of(hub)), relays=())


def free_address():
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        return "{}:{}".format(*udp.getsockname())


async def test_a_spoke_follows_its_hub_to_a_relay_that_its_ticket_lacks(lab):
    async with lab.relay() as one, lab.relay() as two, lab.hub(one.url, two.url) as hub:
        await until(lambda: (home := hub.router.endpoint.home_relay()) is not None and home[1])
        home = one if hub.router.endpoint.home_relay()[0].startswith(one.url) else two
        ticket = Ticket(hub.node_id, relays=(home.url,)).encode()
        async with spokes(ticket, "old", options=lab.relay_only_options) as (spoke,):
            await home.__aexit__(None, None, None)
            await until(lambda: spoke.counts()["connects"] == 2)


@pytest.mark.parametrize("fixed_port", [False, True])
@pytest.mark.usefixtures("hubs_on_separate_machines")
async def test_a_relay_that_the_hub_announces_leads_to_it_after_a_move_and_after_a_restart(
    lab, key, tmp_path, fixed_port
):
    bind = free_address() if fixed_port else None
    options = replace(lab.options, address_book=tmp_path / "peers.json", bind=bind)
    async with lab.relay() as relay, lab.hub(relay.url, key=key) as hub:
        ticket = without_relays(hub)
        async with (
            serving(ticket, "learns", options=options) as spoke,
            lab.hub(relay.url, key=key, bind="[::1]:0"),
        ):
            await hub.__aexit__(None, None, None)
            await until(lambda: spoke.counts()["connects"] == 2)
            assert bind in (None, *sockets_of(spoke.endpoint))
        options = replace(options, bind=None)  # an unanswered dial may still hold the port
        async with lab.hub(relay.url, key=key, bind="[::1]:0"), connect(ticket, options=options, timeout=TIMEOUT):
            pass


async def test_direct_connections_last_until_the_hub_is_found_by_its_new_relay(lab, key, bound):
    options = replace(lab.options, dial_timeout=1.0)
    async with lab.relay() as relay, lab.hub(relay.url, key=key) as hub:
        ticket = without_relays(hub)
        async with (
            serving(ticket, "server", options=options, ping=lambda: "pong") as server,
            spokes(ticket, "caller", options=options) as (caller,),
        ):
            await caller.direct("server")
            endpoints = caller.endpoint, server.endpoint
            await hub.__aexit__(None, None, None)
            await until(lambda: len(bound) >= 5)  # the two spokes' endpoints, and a second trial of one
            assert (caller.endpoint, server.endpoint) == endpoints
            assert await caller.call("ping") == "pong"
            async with lab.hub(relay.url, key=key, bind="[::1]:0"):
                await until(lambda: caller.connected and server.connected)


async def test_a_spoke_stays_on_loopback_while_its_hub_is_there(tmp_path, bound):
    book = AddressBook(tmp_path / "peers.json")
    async with a_hub() as hub:
        book.record(Ticket(hub.node_id, (f"0.0.0.0:{port_of(hub)}",)))  # not loopback, but it leads nowhere else
        await book.save()
        async with spokes(hub.ticket, "local", options=replace(FAST, address_book=tmp_path / "peers.json")) as (spoke,):
            assert [one.partition(":")[0] for one in sockets_of(spoke.endpoint)] == ["127.0.0.1"]
            assert bound[0] == (["127.0.0.1:0"], [])


async def test_a_working_relay_connection_is_kept_while_the_hub_is_down(lab, key):
    async with lab.relay() as relay, lab.hub(relay.url, key=key) as hub:
        options = replace(lab.relay_only_options, dial_timeout=0.2)
        async with serving(relay_only_ticket(hub), "waits", options=options) as spoke:
            await hub.__aexit__(None, None, None)
            await until(lambda: "did not answer" in (spoke.trouble() or ""))
            with pytest.raises(Unreachable):
                await spoke.wait_connected(1.5)
            async with lab.hub(relay.url, key=key):
                await spoke.wait_connected(TIMEOUT)
                assert spoke.endpoint.counters()["relay_connects"] == 1


async def test_a_relay_connection_that_is_stuck_in_its_backoff_is_replaced(lab, key, monkeypatch):
    renew = create_autospec(RelayRenewal.renew, side_effect=RelayRenewal.renew)
    monkeypatch.setattr(RelayRenewal, "renew", renew)
    async with lab.relay() as relay, lab.hub(relay.url, key=key) as hub:
        address, options = relay.relay.address(), replace(lab.relay_only_options, dial_timeout=0.5)
        async with serving(relay_only_ticket(hub), "waits", options=options) as spoke:
            await hub.__aexit__(None, None, None)
            await relay.__aexit__(None, None, None)
            await until(lambda: renew.called)
            async with lab.relay(bind=address) as again, lab.hub(again.url, key=key):
                await spoke.wait_connected(TIMEOUT)
