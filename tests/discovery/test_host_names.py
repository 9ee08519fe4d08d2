"""Dials resolve a ticket's host names, and get past a former address where another node answers."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from contextlib import suppress
from dataclasses import replace

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.discovery import connector
from broker.discovery.address_book import AddressBook
from broker.discovery.resolver import MAX_LOOKUPS, ResolveError, last_answer, resolve
from broker.errors import Refused, Unreachable
from broker.hub import addresses
from broker.keys import save
from broker.protocol.ticket import Ticket
from broker.targets import IrohEndpoint
from tests.cli.processes import environment
from tests.discovery.rig import FakeResolver, address_of, port_of, slow_path, sockets_of, ticket_at
from tests.hub.cluster.rig import invite_ticket
from tests.relay_server.rig import RelayRig
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, details, serving, spokes, take, until

QUICK = replace(FAST, dial_timeout=0.5)


@pytest.fixture
def dns(monkeypatch):
    resolver = FakeResolver(monkeypatch)
    yield resolver
    resolver.answering.set()
    for thread in resolver_threads():
        thread.join(TIMEOUT)


@pytest.fixture
def key(tmp_path):
    save(tmp_path / "hub.key", ext.generate_secret())
    return tmp_path / "hub.key"


def resolver_threads():
    return [thread for thread in threading.enumerate() if thread.name == "broker-resolver"]


@pytest.mark.slow
async def test_a_running_spoke_follows_a_name_to_its_new_address(dns, key):
    name = dns.new_name("127.0.0.1")
    async with a_hub(key=key) as hub:
        port = port_of(hub)
        async with serving(ticket_at(hub, hosts=[f"{name}:{port}"]), "follows", options=QUICK) as spoke:
            await hub.__aexit__(None, None, None)
            await until(lambda: not spoke.connected)
            async with a_hub(key=key, bind=f"127.0.0.2:{port}"):
                dns.records[name] = ["127.0.0.2"]
                await spoke.wait_connected(TIMEOUT)
                assert spoke.counts()["connects"] == 2


async def test_a_spoke_with_an_old_ticket_learns_the_names_and_saves_them(dns, tmp_path):
    host = f"{dns.new_name()}:4433"
    options = replace(FAST, address_book=tmp_path / "peers.json")
    async with a_hub(advertise=[host]) as hub, spokes(ticket_at(hub, address_of(hub)), "old", options=options):
        assert invite_ticket(hub).hosts == (host,)
    assert AddressBook(options.address_book).find(hub.node_id).hosts == (host,)


async def test_a_hub_does_not_notice_the_spare_connection_of_a_dial(dns):
    name = dns.new_name("127.0.0.1")
    async with a_hub(open=False) as hub, slow_path(address_of(hub)) as stored, slow_path(address_of(hub)) as named:
        ticket = replace(invite_ticket(hub, "full"), addrs=(stored,), hosts=(named.replace("127.0.0.1", name),))
        async with spokes(ticket, "invited") as (spoke,):
            await until(lambda: spoke.endpoint.counters()["dialled"] == 2)
            await until(lambda: len(spoke.endpoint.overview(()).paths) == 1)
            assert [row["name"] for row in await spoke.call("hub.spokes")] == ["invited"]
            metrics = MetricValues(hub)
            assert [metrics(f"{one}_total") for one in ("connects", "disconnects", "refused")] == [1, 0, 0]
            assert spoke.counts()["connects"] == 1


async def test_an_event_target_endpoint_dials_a_name(dns):
    async with await IrohEndpoint.bind(accept=True, open=True) as server, await IrohEndpoint.bind() as client:
        host = server.addrs()[0].replace("127.0.0.1", dns.new_name("127.0.0.1"))
        connection = await client.connect(Ticket(server.node_id, hosts=(host,)).encode())
        assert connection.node_id == server.node_id
        with pytest.raises(Unreachable, match=r"the host name hub\d+\.test cannot be resolved: Name or service not"):
            await client.connect(Ticket(server.node_id, hosts=(f"{dns.new_name()}:1",)).encode())


async def test_a_hub_starts_before_its_name_resolves_and_rewrites_its_ticket(dns, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(addresses, "POLL_INTERVAL", 0.01)
    name, file = dns.new_name(), tmp_path / "ticket"

    def addrs():
        return Ticket.decode(file.read_text()).addrs

    async with a_hub(advertise=[f"{name}:4433"], ticket_file=file) as hub:
        assert Ticket.decode(file.read_text()) == ticket_at(hub, address_of(hub), hosts=[f"{name}:4433"])
        assert f"the host name {name} cannot be resolved" in caplog.text
        for ip in ("127.0.0.7", "127.0.0.8"):
            dns.records[name] = [ip]
            await until(lambda: addrs() == (f"{ip}:4433", address_of(hub)))  # noqa: B023
        dns.records[name], asked = [], len(dns.asked)
        await until(lambda: len(dns.asked) > asked + 3)
        assert addrs()[0] == "127.0.0.8:4433", "a failure of DNS leaves the last address in the ticket"


@pytest.mark.slow
async def test_a_resolver_that_hangs_holds_up_no_working_address_and_is_named_in_the_error(dns):
    dns.answering.clear()
    name = dns.new_name("127.0.0.1")
    async with a_hub() as hub:
        hosts = [f"{name}:{port_of(hub)}"]
        for _ in range(2):
            async with spokes(ticket_at(hub, address_of(hub), hosts=hosts), "direct"):
                assert len(resolver_threads()) == 1
        with pytest.raises(Unreachable, match=f"{name} cannot be resolved: no answer within 0.05 s"):
            async with connect(ticket_at(hub, hosts=hosts), options=replace(FAST, dial_timeout=0.05), timeout=0.5):
                pass
        with pytest.raises(Unreachable, match=f"{name} is not resolved yet"):
            async with connect(ticket_at(hub, hosts=hosts), timeout=0.1):
                pass
        dns.answering.set()
        await until(lambda: last_answer(hosts[0]))
        dns.answering.clear()
        async with spokes(ticket_at(hub, hosts=hosts), "uses the late answer"):
            pass


async def test_lookups_that_hang_are_limited(dns):
    dns.answering.clear()
    lookups = [resolve(f"{dns.new_name()}:1", 0.05) for _ in range(MAX_LOOKUPS + 5)]
    errors = await asyncio.gather(*lookups, return_exceptions=True)
    assert {type(error) for error in errors} == {ResolveError}
    assert sum("earlier lookups" in str(error) for error in errors) == 5
    assert len(resolver_threads()) == MAX_LOOKUPS


@pytest.mark.slow
def test_a_lookup_that_hangs_does_not_keep_the_process_alive():
    program = """
import asyncio, socket, threading
from broker.discovery.resolver import resolve
socket.getaddrinfo = lambda *_, **__: threading.Event().wait()
asyncio.run(resolve("hub.test:1", 0.01))
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment(), capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert "hub.test cannot be resolved: no answer" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("by", ["name", "file"])
async def test_a_spoke_follows_its_hub_although_another_answers_sooner_at_the_old_address(dns, key, tmp_path, by):
    name, file = dns.new_name("127.0.0.1"), tmp_path / "ticket"
    gossip = {"topics": {"carrier": "gossip"}, "key": key}
    async with a_hub(**gossip) as hub:
        old, port = address_of(hub), port_of(hub)
        file.write_text(ticket_at(hub, old, hosts=[f"{name}:{port}"] if by == "name" else []).encode())
        async with serving(f"@{file}", "follows") as spoke, spoke.subscribe("news") as events:
            await spoke.publish("news", 1, carrier="gossip")
            await spoke.flush()
            await hub.__aexit__(None, None, None)
            async with (
                a_hub(bind=old),
                a_hub(**gossip) as moved,
                slow_path(address_of(moved), f"127.0.0.2:{port}") as new,
            ):
                await until(lambda: "another" in (spoke.trouble() or ""))
                dns.records[name] = ["127.0.0.2"]
                if by == "file":
                    file.write_text(ticket_at(moved, new).encode())
                await until(lambda: spoke.connected)
                async with spokes(moved.ticket, "publisher") as (publisher,):
                    await publisher.publish("news", 2, carrier="gossip")
                    assert details(await take(events, 2)) == [1, 2]
                    await until(lambda: spoke.gossip_counts()["neighbours"])


@pytest.mark.slow
async def test_a_wrong_address_rules_out_only_itself():
    async with a_hub() as hub, a_hub() as one, a_hub() as two, slow_path(address_of(hub)) as right:
        async with spokes(ticket_at(hub, address_of(one), address_of(two), right), "finds") as (spoke,):
            assert spoke.hub_node_id == hub.node_id
        with pytest.raises(Refused, match="another NodeId than the ticket's"):
            async with connect(ticket_at(hub, address_of(one), address_of(two)), timeout=TIMEOUT):
                pass


@pytest.mark.slow
async def test_a_search_does_not_wait_out_a_silent_address():
    async with a_hub() as hub, a_hub() as other, slow_path(address_of(hub), delay=3_600) as silent:
        patient = replace(FAST, dial_timeout=10 * TIMEOUT, idle_timeout=10 * TIMEOUT)
        with pytest.raises(Refused, match="another NodeId than the ticket's"):
            async with connect(ticket_at(hub, silent, address_of(other)), options=patient, timeout=TIMEOUT):
                pass


@pytest.mark.slow
async def test_a_wrong_answer_is_no_refusal_while_a_name_may_still_lead_to_the_hub(dns):
    name = dns.new_name()
    async with a_hub() as hub, a_hub() as other:
        ticket = ticket_at(hub, address_of(other), hosts=[f"{name}:1"])
        with pytest.raises(
            Unreachable, match=f"{name} cannot be resolved.*another node answers at {address_of(other)}"
        ):
            async with connect(ticket, options=FAST, timeout=1.5):
                pass


async def test_a_hub_that_keeps_dialling_a_wrong_address_keeps_its_socket_and_stays_reachable(dns, monkeypatch):
    monkeypatch.setattr(connector, "FIRST_EXCLUSION", 0.0)
    monkeypatch.setattr("broker.hub.spokes.dialling.MAX_BACKOFF", 0.02)
    name = dns.new_name("127.0.0.1")
    async with a_hub() as hub, a_hub() as other, spokes(hub.ticket, "before") as (before,):
        ticket = hub.ticket
        hub.dial(Ticket(ext.node_id(ext.generate_secret()), hosts=(f"{name}:{port_of(other)}",)))
        await until(lambda: len(dns.asked) >= 3)
        sockets = sockets_of(hub.router.endpoint)
        assert len(sockets) == 2, "one search"
        await until(lambda: len(dns.asked) >= 12)
        assert sockets_of(hub.router.endpoint) == sockets
        assert invite_ticket(hub).addrs == Ticket.decode(ticket).addrs
        async with spokes(ticket, "after"):
            assert before.counts()["connects"] == 1


@pytest.mark.slow
@pytest.mark.usefixtures("hubs_on_separate_machines")
async def test_a_rewritten_file_brings_a_spoke_its_first_relay(key, tmp_path):
    lab, file = RelayRig(tmp_path), tmp_path / "ticket"
    gossip = {"topics": {"carrier": "gossip"}, "key": key}
    async with a_hub(ticket_file=file, **gossip) as hub, lab.relay() as relay:
        options = replace(QUICK, relay_ca=lab.ca, dial_timeout=2.0)
        async with serving(f"@{file}", "follows", options=options) as spoke, spoke.subscribe("news") as events:
            await spoke.publish("news", 1, carrier="gossip")
            await spoke.flush()
            file.unlink()
            async with lab.hub(relay.url, bind="[::1]:0", **gossip) as moved:
                file.write_text(replace(Ticket.decode(moved.ticket), addrs=()).encode())
                await hub.__aexit__(None, None, None)
                await until(lambda: spoke.counts()["connects"] == 2)
                await spoke.publish("news", 2, carrier="gossip")
                assert details(await take(events, 2)) == [1, 2]
                await spoke.flush()


@pytest.mark.slow
@pytest.mark.usefixtures("hubs_on_separate_machines")
async def test_a_rewritten_file_brings_a_spoke_to_another_address_family(key, tmp_path):
    file = tmp_path / "ticket"
    async with (
        a_hub(key=key, ticket_file=file) as hub,
        serving(f"@{file}", "follows", ping=lambda: "pong") as spoke,
        spokes(f"@{file}", "caller") as (caller,),
    ):
        await caller.direct("follows")
        async with a_hub(key=key, bind="[::1]:0", ticket_file=file):
            await hub.__aexit__(None, None, None)
            await until(lambda: spoke.counts()["connects"] == caller.counts()["connects"] == 2)
            async with asyncio.timeout(TIMEOUT):
                while True:
                    with suppress(Unreachable):  # the former socket refuses dials until it has closed
                        await caller.direct("follows")
                        break
            assert await caller.call("ping") == "pong"
            assert caller.direct_counts()["asked"] == 1
