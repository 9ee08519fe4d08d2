"""The one place where a hub's parts are made, each from what it needs, and put into the router's table.

A part holds those that were made before it; the few ways back are the functions that are given here. Clock, chance and
network are arguments, so a simulation runs the same hub. Not here: files, sockets and tasks (hub.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any, NamedTuple

from broker import _gossip_ext as ext
from broker.discovery.address_book import AddressBook
from broker.runtime.clock import Clock
from broker.config import HubConfig
from broker.hub.admin import administer
from broker.hub.access.admission import Admission, State
from broker.hub.access.gate import Gate
from broker.hub.access.limits import Limits
from broker.hub.calls.listings import Listings
from broker.hub.calls.messages import CallMessages
from broker.hub.calls.operations import HubOperations
from broker.hub.console.health import Health
from broker.hub.console.watch import Watch
from broker.hub.gossip.messages import OpenBatch, SwarmMessages
from broker.hub.gossip.swarms import Swarms
from broker.hub.gossip.valve import Valve
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.metrics.groups import NameMetrics
from broker.hub.metrics.store import StoreMetrics
from broker.hub.groups.author import Author
from broker.hub.groups.names import Names
from broker.hub.groups.part import ONE_HUB, NameMessages
from broker.hub.groups.presence import Presences
from broker.hub.part import Agenda, Part
from broker.hub.cluster.links import RealmLinks
from broker.hub.cluster.realm import Realm
from broker.hub.reports.receipts import Receipts
from broker.hub.reports.reports import Reports
from broker.hub.reports.roster import RosterFile
from broker.hub.reports.savings import GossipSavings
from broker.hub.router import Router
from broker.hub.sessions import Sessions
from broker.hub.replication.dealers import Dealers
from broker.hub.spokes.dialling import Dialling
from broker.hub.spokes.introductions import Introductions
from broker.hub.spokes.registrations import Registrations
from broker.hub.spokes.shortcuts import Shortcuts
from broker.hub.store.kept import Opened
from broker.hub.store.opening import in_memory
from broker.hub.topics.datagrams import Datagrams
from broker.hub.topics.marks import Marks
from broker.hub.topics.messages import TopicMessages
from broker.hub.topics.topics import Topics
from broker.keys import HubState
from broker.protocol.calls.table import CallLimits, CallTable
from broker.protocol.ticket import Ticket
from broker.protocol.topics.patterns import Subscriptions
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.sequence import Sequences
from broker.protocol.wire import CloseCode
from broker.transport import Transport

__all__ = ["HubRouter", "Machines"]


class Machines(NamedTuple):
    """What makes the machines that decide, and what checks a signature. A simulation gives ones that it can watch."""

    calls: Callable[..., CallTable] = CallTable
    ring: Callable[..., Ring] = Ring
    sequences: Callable[..., Sequences[Any]] = Sequences
    open_batch: OpenBatch = ext.open_batch
    marks: Callable[..., Marks] = Marks


class HubRouter(Router):
    """The router with all parts of a hub, each under its name.

    Connections are the ``transport``'s; ``endpoint`` is for what iroh alone has: addresses and gossip. ``sign`` signs
    with the hub's key, ``ticket`` makes the hub's ticket with an invite's secret, and ``on_realm_changed`` is told when
    there are other hubs than before. ``last`` is what the process before has left beside the ``store``."""

    def __init__(
        self,
        config: HubConfig,
        transport: Transport,
        endpoint: ext.Endpoint,
        metrics: HubMetrics,
        realm: Realm,
        *,
        clock: Clock,
        chance: Random,
        sign: Callable[[bytes], bytes],
        ticket: Callable[[str | None], Ticket],
        store: Opened | None = None,
        last: HubState = HubState(),  # noqa: B008 - frozen
        book: AddressBook | None = None,
        roster: RosterFile | None = None,
        admins: Iterable[str] = (),
        admissions: State | None = None,
        on_realm_changed: Callable[[], None] = lambda: None,
        not_ready: Callable[[], str | None] = lambda: None,
        machines: Machines = Machines(),  # noqa: B008 - a tuple
    ) -> None:
        self.transport, self.endpoint, self.realm = transport, endpoint, realm
        sessions = Sessions(
            transport, config.limits, metrics, spare=lambda peer, frames: call_messages.without_streams(peer, frames)
        )
        agenda = Agenda(clock, sessions.flush)
        subscriptions = Subscriptions()
        calls = self.calls = machines.calls(_call_limits(config), leg_prefix=chance.randbytes(4).hex())

        # Access.
        admission = self.admission = Admission(
            config, transport, clock, chance,
            data=config.data, admins=admins, state=admissions, connected=sessions.by_node,
            on_change=lambda ended: self.tell(Part.access_changed, self.gate.regrant(ended)),
        )  # fmt: skip
        limits = self.limits = Limits(config.limits, transport, sessions, calls, subscriptions, metrics, agenda, clock)
        gate = Gate(transport, sessions, admission, limits, metrics, agenda, clock, partial(self.tell, Part.opened))

        # Calls.
        call_messages: CallMessages = CallMessages(
            sessions, calls, limits, metrics, clock, on_local_call=lambda type, detail: operations.take(type, detail)
        )
        operations: HubOperations = HubOperations(transport.node_id, call_messages, agenda, clock)
        self.call_messages, self.operations = call_messages, operations

        # Topics, by stream and by gossip.
        store = store or in_memory(clock)
        topics = self.topics = Topics(
            config, transport, sessions, subscriptions, realm, metrics, agenda, clock, chance,
            store=store, send=limits.send,
            on_open=lambda channel: swarms.topic_opened(channel), on_close=lambda channel: swarms.topic_closed(channel),
            on_events=lambda channel: swarms.on_events(channel), make_ring=machines.ring, make_marks=machines.marks,
        )  # fmt: skip
        swarms: Swarms = Swarms(
            config, transport, endpoint, sessions, topics, realm, admission, limits, metrics, agenda, clock, chance,
            make_sequences=machines.sequences,
        )  # fmt: skip
        self.swarms = swarms
        topics.restore(store, last)
        metrics.registry.register(StoreMetrics(topics.kept, clock))
        self.datagrams = Datagrams(transport, subscriptions, limits, metrics)
        swarm_messages = SwarmMessages(sessions, swarms, metrics, clock, machines.open_batch)
        self.valve = Valve(transport, sessions, swarms, metrics, agenda, clock)
        topic_messages = TopicMessages(
            sessions, topics, limits, swarm_messages, self.valve, chance, patience=config.topics.patience,
            on_subscribe=lambda: receipts.on_subscribe(),
            on_unsubscribe=lambda session, patterns: receipts.on_unsubscribe(session, patterns),
        )  # fmt: skip

        # Names, presence and wills.
        author = Author(transport.node_id, topics, chance, config.topics.most_topics)
        names = self.names = Names(config, topics, author, agenda, clock, chance)
        self.dealers = Dealers(names, sessions, agenda)
        if not realm.one_store:  # there a lease says which hub deals
            self.dealers.begin()
        metrics.registry.register(NameMetrics(names.rows))

        # Spokes and other hubs.
        book = AddressBook(None) if book is None else book
        dialling = self.dialling = Dialling(config, transport, sessions, admission, book, clock, chance)
        self.registrations = Registrations(
            config, transport, endpoint, sessions, calls, admission, limits, dialling, swarms,
            greeted=lambda session, detail: self.links.greeted(session, detail),
            on_registered=partial(self.tell, Part.registered),
        )  # fmt: skip
        self.links: RealmLinks = RealmLinks(
            endpoint, sessions, realm, admission, dialling, self.registrations, swarms,
            relays=config.relays, on_change=on_realm_changed,
            alone=lambda: ONE_HUB if len(names) and not realm.one_store else "",
        )  # fmt: skip

        # What the hub offers itself.
        listings = self.listings = Listings(transport, sessions, calls, topics, operations)
        administer(operations, listings, sessions, admission, dialling, realm, end=self.kick, ticket=ticket)
        self.introductions = Introductions(
            transport, sessions, calls, admission, operations, metrics, agenda, clock, chance, sign
        )
        name_messages = NameMessages(
            self.dealers, transport, sessions, admission, operations, listings,
            rivals=lambda: realm.shared and not realm.one_store,
        )  # fmt: skip
        self.shortcuts = Shortcuts(config, sessions, calls, self.introductions, metrics)
        receipts: Receipts = Receipts(
            sessions, subscriptions, admission, realm, operations, listings, metrics, agenda, clock,
            restarted=last.port is not None, file=roster,
        )  # fmt: skip
        savings = GossipSavings(sessions, topics, swarms, realm, metrics, clock)
        metrics.registry.register(savings)
        health = Health(metrics.registry.collect, not_ready)
        self.watch = Watch(config.name or "hub", sessions, topics, listings, operations, health, agenda, clock)

        parts = (
            admission,
            gate,
            limits,
            self.registrations,
            self.valve,  # before those that forget who is gone
            receipts,  # likewise
            topics,
            topics.reservations,
            topic_messages,
            names,
            self.dealers,
            name_messages,
            Presences(topics, author, transport, sessions, admission, agenda, clock),
            self.datagrams,
            Reports(transport, sessions, topics, receipts, metrics, clock),
            savings,
            swarms,
            swarms.members,
            swarms.unshared,
            swarm_messages,
            self.links,
            self.introductions,
            call_messages,
            self.shortcuts,
            dialling,
            self.watch,
        )
        super().__init__(parts, topic_messages, gate, sessions, agenda, metrics)

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.dialling.failed(token, f"{kind}: {message}")

    def datagram(self, conn: int, payload: bytes) -> None:
        self.datagrams.received(self.sessions.get(conn), payload)

    def close(self, peer: int, code: int, reason: str) -> None:
        """Ends one connection."""
        self.sessions.close(peer, code, reason)

    def kick(self, node_id: str, reason: str) -> int:
        """Ends the connections of a NodeId, also those to other spokes; returns how many it had here."""
        peers = list(self.sessions.by_node.get(node_id, ()))
        for peer in peers:
            self.sessions.close(peer, CloseCode.KICKED, reason)
        self.introductions.cut(node_id, reason)
        return len(peers)


def _call_limits(config: HubConfig) -> CallLimits:
    return CallLimits(
        in_flight_per_peer=config.limits.calls_in_flight_per_peer,
        in_flight=config.limits.calls_in_flight,
        default_timeout=config.calls.default_timeout,
        max_timeout=config.calls.max_timeout,
    )
