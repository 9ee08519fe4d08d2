"""A spoke remembers the addresses of its hubs and uses them to reconnect."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from broker import Spoke, SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.discovery.address_book import AddressBook
from broker.errors import Refused
from broker.hub import addresses as whereabouts
from broker.hub.ticket_writer import TicketWriter
from broker.keys import save
from broker.protocol.messages import ClusterHubsMessage
from broker.protocol.registration import Registration
from broker.protocol.ticket import Ticket
from broker.runtime.tasks import in_background
from broker.spoke.link.hubs import MAX_HUBS, KnownHubs
from tests.hub.cluster.leaving_rig import a_cluster
from tests.rig import FAST, TIMEOUT, Pkarr, a_hub, spokes, until
from tests.spoke.link.rig import hub_link, hub_message_handlers

HUB, OTHER = "a" * 64, "b" * 64


def test_announced_addresses_are_tried_first_and_the_tickets_are_kept() -> None:
    hubs = KnownHubs(None)
    hubs.set_ticket(Ticket(HUB, ("10.0.0.1:1",), secret="s"))
    assert hubs.nth(0).addrs == ("10.0.0.1:1",)
    hubs.on_registered(HUB, Registration(addrs=("10.0.0.2:2",), relays=("https://relay.test/",)), "10.0.0.3:3")
    assert hubs.nth(7) == Ticket(HUB, ("10.0.0.3:3", "10.0.0.2:2", "10.0.0.1:1"), ("https://relay.test/",))
    assert (hubs.invite_for(HUB), hubs.invite_for(OTHER)) == ("s", None)


def test_the_relays_of_the_ticket_are_tried_after_the_one_that_the_hub_was_at() -> None:
    hubs = KnownHubs(None)
    hubs.set_ticket(Ticket(HUB, (), ("https://one.test/", "https://two.test/")))
    hubs.on_registered(HUB, Registration(relays=("https://two.test/",)), None)
    assert hubs.nth(0).relays == ("https://two.test/", "https://one.test/")


def test_unknown_hubs_and_malformed_updates_are_ignored() -> None:
    hubs = KnownHubs(None)
    hubs.set_ticket(Ticket(HUB, ("10.0.0.1:1",)))
    hubs.on_registered(OTHER, Registration(addrs=("10.0.0.2:2",)), None)
    hubs.on_registered(HUB, Registration(addrs=("x\n",)), None)
    for detail in (None, {}, {"hubs": 7}, {"hubs": [7, {"id": "x"}]}):
        hubs.on_cluster_update(ClusterHubsMessage.read_leniently(detail).hubs, HUB)
    assert (len(hubs), hubs.nth(0).addrs) == (1, ("10.0.0.1:1",))
    hubs.on_cluster_update([{"id": OTHER, "addrs": ["10.0.0.4:4"]}], HUB)
    assert (len(hubs), hubs.nth(1).node_id) == (2, OTHER)


def announce(hubs: KnownHubs, sender: str, *others: str) -> None:
    hubs.on_cluster_update([{"id": one, "addrs": ["10.0.0.4:4"]} for one in others], sender)


def test_hubs_that_are_no_longer_listed_come_last_and_push_out_no_listed_one() -> None:
    hubs, ids = KnownHubs(None), [f"{number + 1:064x}" for number in range(40)]
    hubs.set_ticket(Ticket(HUB, ("10.0.0.1:1",), others=(Ticket(OTHER, ("10.0.0.2:2",)),)))
    for replacement in ids:
        announce(hubs, OTHER, replacement)
        assert hubs.dial_order(OTHER)[:2] == [replacement, OTHER]
    assert hubs.dial_order() == [OTHER, *ids[::-1][: MAX_HUBS - 2], HUB]


async def test_a_spoke_forgets_a_hub_that_was_removed_while_it_was_offline(dead_address) -> None:
    removed, away = (Ticket(ext.node_id(ext.generate_secret()), (dead_address,)) for _ in range(2))
    async with (
        a_hub(admission={"deny": [removed.node_id]}) as hub,
        connect(replace(Ticket.decode(hub.ticket), others=(removed, away)), timeout=TIMEOUT) as spoke,
    ):
        await until(lambda: hub_link(spoke).hubs.dial_order() == [hub.node_id, away.node_id])


async def test_silent_hubs_that_are_no_longer_listed_do_not_delay_one_that_has_returned() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        gone = [Ticket(ext.node_id(ext.generate_secret()), (address,)) for _ in range(MAX_HUBS - 2)]
        async with a_hub() as returned, a_hub() as hub, connect(hub.ticket, timeout=TIMEOUT) as spoke:
            for listed in ([Ticket.decode(returned.ticket)], gone, []):
                hub_message_handlers(spoke)["hub.realm"]({"hubs": [one.place() for one in listed]})
            await hub.__aexit__(None, None, None)
            await until(lambda: spoke.hub_node_id == returned.node_id, 15)


def test_the_hub_of_the_ticket_is_dialled_last_while_the_cluster_does_not_list_it() -> None:
    hubs, third = KnownHubs(None), "c" * 64
    hubs.set_ticket(Ticket(HUB, ("10.0.0.1:1",), others=(Ticket(OTHER, ("10.0.0.2:2",)),)))
    announce(hubs, OTHER, third)
    assert (hubs.primary, hubs.dial_order(), hubs.dial_order(third)) == (HUB, [OTHER, third, HUB], [OTHER, third, HUB])
    announce(hubs, OTHER, third, HUB)
    assert (hubs.dial_order(), hubs.dial_order(OTHER)) == ([HUB, OTHER, third], [third, HUB, OTHER])


def test_only_the_order_of_a_failover_is_random() -> None:
    hubs, rng = KnownHubs(None), Random(1)
    hubs.set_ticket(Ticket(HUB, ("10.0.0.1:1",)))
    hubs.on_cluster_update([{"id": one, "addrs": ["10.0.0.4:4"]} for one in (OTHER, "c" * 64)], HUB)
    assert {hubs.dial_order(HUB, rng)[0] for _ in range(30)} == {OTHER, "c" * 64}
    assert {hubs.dial_order(None, rng)[0] for _ in range(30)} == {HUB}


async def test_a_hub_whose_address_has_another_node_is_skipped() -> None:
    async with a_hub() as stranger, a_hub() as live:
        gone, also_gone = (
            replace(Ticket.decode(stranger.ticket), node_id=ext.node_id(ext.generate_secret())) for _ in range(2)
        )
        async with connect(replace(gone, others=(Ticket.decode(live.ticket),)), timeout=TIMEOUT) as spoke:
            assert spoke.hub_node_id == live.node_id
        with pytest.raises(Refused, match="another NodeId than the ticket's"):
            async with connect(replace(gone, others=(also_gone,)), timeout=TIMEOUT):
                pass


async def test_a_spoke_finds_its_hub_by_its_address_book_alone(tmp_path: Path, dead_address) -> None:
    """The ticket has an outdated address, and the hub's earlier registration had the current one."""
    options = replace(FAST, address_book=tmp_path / "peers.json")
    async with a_hub() as hub:
        async with connect(hub.ticket, options=options, timeout=TIMEOUT):
            pass
        known = AddressBook(options.address_book).find(hub.node_id)
        assert known is not None
        assert known.addrs == Ticket.decode(hub.ticket).addrs
        stale = replace(Ticket.decode(hub.ticket), addrs=(dead_address,))
        async with connect(stale, options=options, timeout=TIMEOUT) as spoke:
            assert spoke.hub_node_id == hub.node_id


@pytest.mark.slow
async def test_a_restarted_spoke_finds_a_hub_that_joined_after_its_ticket_was_made(tmp_path: Path) -> None:
    options = replace(FAST, address_book=tmp_path / "peers.json")
    async with a_cluster(tmp_path, 2) as cluster:
        first, second = cluster.hubs
        old_ticket = replace(Ticket.decode(first.ticket), others=())
        async with connect(old_ticket, options=options, timeout=TIMEOUT) as spoke:
            await spoke.call("hub.topics")
        await cluster.stop(first)
        for _ in range(2):
            async with connect(old_ticket, options=options, timeout=TIMEOUT) as spoke:
                assert spoke.hub_node_id == second.node_id


@pytest.mark.parametrize("change", [None, "another ticket", "pinned", "removed", "alone again"])
async def test_a_remembered_hub_is_dialled_only_while_it_belongs_to_the_ticket(tmp_path: Path, change) -> None:
    def boot(ticket):
        hubs = KnownHubs(tmp_path / "peers.json")
        hubs.set_ticket(ticket)
        hubs.recall_cluster()
        return hubs

    ticket = Ticket(HUB, ("192.0.2.1:1",))
    hubs = boot(ticket)
    hubs.on_cluster_update([Ticket(OTHER, ("192.0.2.2:1",)).place()], HUB)
    await hubs.save()
    hubs = boot(ticket)
    match change:
        case "another ticket":
            ticket = Ticket(HUB, ("192.0.2.3:1",))
        case "pinned":
            ticket = Ticket.decode(f"{HUB}@192.0.2.1:1")
        case "removed":
            hubs.forget([OTHER])
        case "alone again":
            hubs.on_registered(HUB, Registration(), None)
    await hubs.save()
    assert boot(ticket).dial_order() == ([HUB] if change else [HUB, OTHER])


async def test_a_hub_that_moves_tells_its_spokes_and_they_follow_it(tmp_path: Path) -> None:
    """The hub has two addresses for a while, as when its machine changes networks, and then only the new one."""
    key = tmp_path / "hub.key"
    secret = ext.generate_secret()
    save(key, secret)
    async with a_hub(key=key) as hub, spokes(hub.ticket, "follows") as (spoke,):
        old = Ticket.decode(hub.ticket)
        async with a_hub() as place:  # a port that is free, for a moment
            new = Ticket.decode(place.ticket).addrs[0]
        told = {"operations": [], "addrs": [new]}
        conn = next(iter(hub.router.sessions))
        hub.router.sessions.send(conn, "hub.register", told)
        hub.router.flush_all()
        await until(lambda: new in hub_link(spoke).hubs.nth(0).addrs)
        assert spoke.connected
        hub.close()
        await hub.__aexit__(None, None, None)
        await until(lambda: not spoke.connected)
        async with a_hub(key=key, bind=new) as moved:
            assert Ticket.decode(moved.ticket).addrs != old.addrs
            await spoke.wait_connected(TIMEOUT)
            assert spoke.counts()["connects"] == 2


async def test_the_hub_registers_again_when_its_addresses_change() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "s") as (spoke,):
        heard: list[object] = []
        receive = hub_message_handlers(spoke)["hub.register"]

        def hear(detail: object) -> None:
            heard.append(detail)
            receive(detail)

        hub_message_handlers(spoke)["hub.register"] = hear
        hub.router.registrations.on_addresses_changed()
        hub.router.flush_all()
        await until(lambda: heard)
        detail = heard[0]
        assert isinstance(detail, dict)
        assert detail["addrs"] == list(Ticket.decode(hub.ticket).addrs)
        assert spoke.connected


async def test_new_addresses_are_detected_and_announced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(whereabouts, "POLL_INTERVAL", 0.001)
    places = ["one"]
    told: list[str] = []

    def changed() -> None:
        told.append(places[0])

    read = Mock(side_effect=lambda: places[0])
    watching = asyncio.create_task(whereabouts.watch_addresses(read, changed))
    await until(lambda: read.call_count > 2)
    assert told == []
    places[0] = "two"
    await until(lambda: told)
    watching.cancel()
    await asyncio.gather(watching, return_exceptions=True)
    assert told == ["two"]


async def test_a_ticket_file_that_cannot_be_rewritten_is_logged_and_tried_again(tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(whereabouts, "POLL_INTERVAL", 0.001)
    path = tmp_path / "later" / "ticket"
    writer = TicketWriter(path)
    async with in_background(writer.retry_failed_writes()):
        writer.rewrite("new")
        await until(lambda: "the ticket file cannot be updated" in caplog.text)
        path.parent.mkdir()
        await until(path.exists)
    await writer.wait()
    assert path.read_text() == "new\n"


async def test_a_node_id_suffices_with_a_lookup_service_and_none_is_used_by_default() -> None:
    async with Pkarr.on_loopback() as (pkarr, url):
        app = Spoke("found", options=SpokeOptions(accept=True, lookup=url))
        ticket = app.listen()
        await until(lambda: pkarr.records)
        async with a_hub() as silent:
            silent.dial(ticket)
            await app.wait_connected(TIMEOUT)
            assert pkarr.asked == [], "it was told to ask nobody"
            assert len(pkarr.records) == 1
        await until(lambda: not app.connected)
        async with a_hub(lookup=url) as hub:
            hub.dial(replace(ticket, addrs=()))
            async with asyncio.timeout(TIMEOUT):
                await until(lambda: app.connected)
            assert app.hub_node_id == hub.node_id
            assert pkarr.asked
            await until(lambda: len(pkarr.records) == 2)
        await app.close()
