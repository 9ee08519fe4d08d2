"""One life of a spoke, from its start to its end: the one place where its parts are built, and the link's way to them.

A spoke that is started again has another life. Not here: what a program declares and keeps over all of them (spoke.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from random import Random
from typing import Any, Final

from broker.runtime.clock import Clock
from broker.runtime.owner_loop import OwnerLoop
from broker.protocol.messages import HubError
from broker.protocol.groups.messages import Presence
from broker.protocol.registration import MAX_ADDRS, MAX_OPERATIONS, MAX_RELAYS, GossipPlace, Registration, to_detail
from broker.protocol.reports.message import REPORTS
from broker.protocol.ticket import Ticket
from broker.protocol.wire import BEGIN, DIRECT, GOSSIP, MANAGED_GOSSIP, PENDING, PROTOCOL_VERSION
from broker.spoke.calls.answers import Answers, Ended
from broker.spoke.calls.calls import Calls
from broker.spoke.calls.operations import Offer, fitted
from broker.spoke.direct.directs import Directs
from broker.spoke.direct.shortcuts import Shortcuts
from broker.spoke.gossip.members import Members
from broker.spoke.gossip.repairs import Repairs
from broker.spoke.gossip.swarms import Swarms
from broker.spoke.draining import drain, leave
from broker.spoke.link.incoming import Take
from broker.spoke.link.link import Link
from broker.spoke.link.network import Network
from broker.spoke.link.stall import StallWatch
from broker.spoke.groups.memberships import Memberships
from broker.spoke.groups.presence import Attendance
from broker.spoke.options import SpokeOptions
from broker.spoke.part import Complaint, Part, Welcome, controls_of
from broker.spoke.reports.reporter import Reporter
from broker.spoke.topics.datagrams import Datagrams
from broker.spoke.topics.deferred import DeferredEvents
from broker.spoke.topics.listeners import Listeners
from broker.spoke.topics.publisher import Publisher
from broker.spoke.topics.subscriptions import Subscriptions

__all__ = ["Life"]

log = logging.getLogger("broker.spoke")

CAPABILITIES: Final = ("topic.ack", "topic.repair", "call.credit", BEGIN, REPORTS, PENDING)
INVITE_BYTES: Final = 512
"""Of a hub.register, for the secret of an invite."""


class Life:
    """``offers``, ``listeners`` and ``ended`` are the program's, which may add to them."""

    def __init__(
        self,
        *,
        secret: bytes,
        options: SpokeOptions,
        name: Callable[[], str | None],
        offers: Mapping[str, Offer],
        listeners: Listeners,
        ended: list[Ended],
        presence: Presence | None,
        network: Network,
        clock: Clock,
        chance: Random,
    ) -> None:
        self._name, self._offers, self._listeners = name, offers, listeners
        self.owner = OwnerLoop("this spoke")
        self.link: Link = Link(self, secret=secret, options=options, network=network, clock=clock, chance=chance)
        link = self.link
        self.calls = Calls(link, self.owner)
        self.directs = Directs(link, self.calls, offers, name, ended)
        self.shortcuts = Shortcuts(link, self.directs)
        self.answers = Answers(offers, link.send, link.control, clock, ended, resume=self.directs.resuming.resume)
        # Topics and gossip need each other: the one that is built first looks the other up when it does.
        self.subscriptions: Subscriptions = Subscriptions(
            link.about_topics,
            clock,
            swarm=lambda topic: self.swarms.joined(topic),
            ask_members=lambda hole: self.members.ask(hole),
            arriving=lambda: self.swarms.arriving(),
        )
        self.swarms: Swarms = Swarms(link, self.subscriptions, lambda: self.publisher)
        self.publisher: Publisher = Publisher(link, self.swarms, caller=self.owner.caller)
        self.deferred = DeferredEvents(self.owner, link, self.publisher)
        self.datagrams = Datagrams(link, self.subscriptions)
        self.repairs = Repairs(link, self.swarms, self.publisher)
        self.members: Members = Members(link, self.swarms, self.repairs)
        self.names = Memberships(link)
        self.reporter = Reporter(link, self.subscriptions, lambda: self.publisher.published)
        self.subscriptions.observer = self.reporter
        self.attendance = Attendance(link, self.calls, presence)
        self.parts: tuple[Part, ...] = (
            StallWatch(link, self.calls),
            self.names,
            listeners,
            self.attendance,
            self.subscriptions,
            self.reporter,  # after the subscriptions: the hub ignores reports on other topics
            self.calls,
            self.answers,
            self.deferred,
            self.publisher,
            self.swarms,
            self.repairs,
            self.directs,
            self.shortcuts,
            self.members,
        )
        """In the order in which they are told; that the hub is gone, in the reverse one."""
        self.controls = {**link.controls, "hub.error": self._complained, **controls_of(self.parts)}
        self.on_event, self.on_batch = self.subscriptions.on_event, self.subscriptions.on_batch
        self.on_datagram = self.datagrams.arrived
        self._draining = False
        self.closing, self.closed = 0, asyncio.Event()
        """How many are ending it; it has ended."""

    def begin(self, ticket: Ticket | None) -> None:
        self.link.bind(ticket)
        self.owner.claim()
        for part in self.parts:
            part.started()

    def tell_offers(self) -> None:
        self.link.control("hub.register", self.registration())
        self.directs.offers_changed()

    async def drain(self, timeout: float) -> int:
        self._draining = True
        self.link.control("hub.register", self.registration())
        of_calls = drain(self.link, self.calls, self.answers, self.directs, timeout)
        return sum(await asyncio.gather(of_calls, self.names.drain(timeout)))

    async def close(self, timeout: float) -> None:
        """The hub gets what was published, for which there are ``timeout`` seconds."""
        self.closing += 1
        self.controls.pop("call.requested", None)  # what is asked from now on is not begun
        heard = False
        try:
            for part in self.parts:
                await part.leave()
            heard = await leave(self.link, self.calls, self.publisher, self.datagrams, timeout)
        finally:
            for part in self.parts:
                part.close()
            if not heard:
                self.link.hurry()
            try:
                await self.link.close()
            finally:
                self.closing -= 1
                self.closed.set()
                self.owner.release()

    # What the link asks and tells (link.Parts).

    def registration(self, *, offering: bool = True) -> dict[str, Any]:
        link, options = self.link, self.link.options
        offers = list(self._offers.values()) if offering and not self._draining else []
        chosen = {GOSSIP: options.gossip, MANAGED_GOSSIP: options.gossip, DIRECT: options.introduced}
        gossip = None
        if options.gossip and (endpoint := link.endpoint) is not None:
            addrs, relays = tuple(endpoint.addrs())[:MAX_ADDRS], tuple(endpoint.relay_urls())[:MAX_RELAYS]
            gossip = GossipPlace(addrs=addrs, relays=relays, max=link.message_bytes)
        detail = to_detail(
            Registration(
                operations=tuple(offer.operation for offer in offers[:MAX_OPERATIONS]),
                name=self._name(),
                topics=self._listeners.patterns,
                protocol=PROTOCOL_VERSION,
                capabilities=(*CAPABILITIES, *(word for word, has in chosen.items() if has)),
                gossip=gossip,
            )
        )
        for part in self.parts:
            part.describe(detail)
        return fitted(detail, link.max_frame_bytes - INVITE_BYTES)

    def lets_in(self, node_id: str, said: Mapping[str, Any] | None) -> Take | None:
        return next((take for part in self.parts if (take := part.lets_in(node_id, said)) is not None), None)

    def hurries(self) -> bool:
        return self.swarms.any

    def hub_up(self, hub: Welcome) -> None:
        for part in self.parts:
            part.hub_up(hub)

    def hub_down(self) -> None:
        for part in reversed(self.parts):  # the publisher asks the swarms what is open without a hub
            part.hub_down()

    def hub_drained(self) -> None:
        for part in self.parts:
            part.hub_drained()

    def _complained(self, detail: Any) -> None:
        said = HubError.read(detail if isinstance(detail, dict) else {})
        log.warning("the hub says %s: %s", said.code, said.message)
        if said.about is not None:
            for part in self.parts:
                part.complained(Complaint(said.code, said.message, said.about, said.action))
