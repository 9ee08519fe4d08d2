"""The addresses that a hub advertises, and that spokes reach it there: port mappings, IPv6, and a persistent port."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.discovery.relays import plan_endpoint
from broker.keys import read_state
from broker.protocol.registration import MAX_ADDRS, MAX_RELAYS, GossipAddress, Registration, parse, to_detail
from broker.protocol.ticket import Ticket
from tests.rig import TIMEOUT, Pkarr, a_hub, until


@pytest.mark.slow
async def test_advertised_addresses_come_first_and_spokes_still_connect(tmp_path: Path, dead_port) -> None:
    mapped = (f"[::1]:{dead_port('::1', socket.SOCK_DGRAM)}", f"127.0.0.2:{dead_port('127.0.0.2', socket.SOCK_DGRAM)}")
    async with a_hub(advertise=mapped, data=tmp_path) as hub:
        ticket = Ticket.decode(hub.ticket)
        assert ticket.addrs[:2] == mapped
        own = ticket.addrs[2]
        async with connect(hub.ticket, timeout=TIMEOUT) as spoke:
            assert spoke.hub_node_id == hub.node_id
    assert own == f"127.0.0.1:{read_state(tmp_path).port}", "the port to come back to is its own, not the mapped one"


async def test_a_name_that_is_advertised_is_looked_up() -> None:
    async with a_hub(advertise=["localhost:4433"]) as hub:
        ticket = Ticket.decode(hub.ticket)
        assert (ticket.addrs[0], ticket.hosts) == ("127.0.0.1:4433", ("localhost:4433",))


@pytest.mark.slow
async def test_a_hub_at_an_ipv6_address_is_reached() -> None:
    async with a_hub(bind="[::1]:0") as hub, connect(hub.ticket, timeout=TIMEOUT) as spoke:
        assert spoke.hub_node_id == hub.node_id


def test_a_spoke_has_an_ipv6_socket_unless_its_ticket_is_on_ipv4_loopback() -> None:
    v4, v6, here = "192.0.2.1:1", "[2001:db8::1]:1", "[::1]:1"
    one, other = "a" * 64, "b" * 64
    assert plan_endpoint(Ticket(one, (v4,)), ())[0] == ["0.0.0.0:0", "[::]:0"]
    assert plan_endpoint(Ticket(one, (v6,)), ())[0] == ["0.0.0.0:0", "[::]:0"]
    assert plan_endpoint(Ticket(one, (v4,), others=(Ticket(other, (v6,)),)), ())[0] == ["0.0.0.0:0", "[::]:0"]
    assert plan_endpoint(Ticket(one, ("127.0.0.1:1",)), ())[0] == ["127.0.0.1:0"]
    assert plan_endpoint(Ticket(one, (here,)), ())[0] == ["127.0.0.1:0", "[::1]:0"]


def test_excess_addresses_and_relays_are_truncated_when_sent_and_parsed() -> None:
    addrs = tuple(f"10.0.0.{number}:1" for number in range(MAX_ADDRS + 5))
    relays = tuple(f"https://relay{number}.example" for number in range(MAX_RELAYS + 5))
    many = {"addrs": list(addrs), "relays": list(relays)}
    read = parse({**many, "gossip": many}, from_hub=True)
    assert read.gossip is not None
    assert (read.addrs, read.relays) == (addrs[:MAX_ADDRS], relays[:MAX_RELAYS])
    assert (read.gossip.addrs, read.gossip.relays) == (addrs[:MAX_ADDRS], relays[:MAX_RELAYS])
    told = to_detail(Registration(addrs=addrs, relays=relays, gossip=GossipAddress(addrs, relays)))
    assert [len(told[key]) for key in ("addrs", "relays")] == [MAX_ADDRS, MAX_RELAYS]
    assert [len(told["gossip"][key]) for key in ("addrs", "relays")] == [MAX_ADDRS, MAX_RELAYS]


async def test_a_hub_with_many_relays_takes_spokes(dead_port) -> None:
    relays = [f"http://127.0.0.1:{dead_port('127.0.0.1', socket.SOCK_STREAM)}" for _ in range(5)]
    async with a_hub(relays=relays) as hub, connect(hub.ticket, timeout=TIMEOUT) as spoke:
        assert spoke.hub_node_id == hub.node_id


async def test_the_lookup_service_gets_as_many_addresses_as_fit_in_its_record() -> None:
    """A record holds 1,000 bytes, and a longer one would not be published at all."""
    many = [f"[2001:db8::{number:x}]:4433" for number in range(1, 31)]
    async with Pkarr.on_loopback() as (service, url):
        endpoint = ext.Endpoint.bind(ext.generate_secret(), accept=True, lookup=url, advertise=many)
        ext.start_thread()
        try:
            assert endpoint.addrs() == many[:16]
            await until(lambda: service.records)
        finally:
            endpoint.close()
