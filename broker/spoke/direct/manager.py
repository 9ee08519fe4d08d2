"""Opens and closes a spoke's direct connections, and chooses which calls use them.

The spoke that asked for the introduction dials immediately and the other a moment later, so that each opens its NAT for
the other; one connection is kept (`keep_newer`). When it ends, its calls resume through the hub.

connection.py implements one connection, and peers.py tracks the peers and their grants.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any, Final, NamedTuple

from broker.errors import Closed, Refused, Unreachable
from broker.protocol.access.grants import BadGrant, Claims
from broker.protocol.messages import PongMessage
from broker.protocol.registration import RegistrationCredentials
from broker.protocol.wire import CloseCode
from broker.spoke.calls.client import CallClient
from broker.spoke.calls.operations import Offer
from broker.spoke.calls.server import CallEndedListener
from broker.spoke.component import Acceptor, Component, ConnectedHub
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.peers import DIAL_TIMEOUT, DirectPeer, DirectPeers
from broker.spoke.direct.resuming import CallResumer
from broker.spoke.link.link import Link

__all__ = ["DirectManager", "Neighbour", "keep_newer"]

log = logging.getLogger("broker.spoke")

REGISTER_TIMEOUT: Final = 10.0
"""Seconds within which the other spoke must send its registration (``hub.register``) on a new direct connection."""
SIMULTANEOUS_DIAL_WINDOW: Final = 3.0
"""Seconds within which two direct connections between the same two spokes count as dialled simultaneously. If they are
further apart, the older one is presumed broken."""
DUPLICATE_REASON: Final = "these spokes already have another connection"


class Replicas:
    """Balances a caller's load over its direct connections to all providers of one operation."""

    __slots__ = ("_next_index", "_turns", "links")

    def __init__(self, links: list[DirectLink]) -> None:
        self.links = links
        self._next_index = 0
        followed = [(link, (index + 1) % len(links)) for index, link in enumerate(links)]
        self._turns = [followed[start:] + followed[:start] for start in range(len(links))]
        """For each position, the connections in the order of their turns, each with the position that follows it."""

    def pick(self) -> DirectLink:
        """Return the connection with the fewest calls in flight, breaking ties round-robin as the hub does."""
        best = self.links[0]
        least = sys.maxsize
        for link, following in self._turns[self._next_index]:
            if (load := len(link.in_flight)) < least:
                best = link
                least = load
                self._next_index = following
                if not load:
                    break
        return best


def find_complete_routes(
    peers: Iterable[DirectPeer], balanced: Container[str], previous: Mapping[str, Replicas]
) -> dict[str, Replicas]:
    """Return the routes of the operations that have an active shortcut to each of their providers.

    Any other operation is left to the hub, so that the providers without a shortcut get their share. So is one with
    several providers that is not in ``balanced``. Unchanged routes are taken from ``previous``, with their turns.
    """
    found: dict[str, list[tuple[DirectLink, int]]] = {}
    for peer in peers:
        if peer.link is not None and peer.link.report is not None:
            for operation in peer.shortcut_active.intersection(peer.operations):
                found.setdefault(operation, []).append((peer.link, peer.replicas.get(operation, 1)))
    routes = {}
    for operation, rows in found.items():
        # The hub reports a change in one message for each provider, so the numbers can disagree for a moment.
        if all(count == len(rows) for _, count in rows) and (len(rows) == 1 or operation in balanced):
            links = [link for link, _ in rows]
            old = previous.get(operation)
            routes[operation] = old if old is not None and old.links == links else Replicas(links)
    return routes


def keep_newer(me: str, other: str, *, older: tuple[bool, float], newer: tuple[bool, float]) -> bool:
    """Return whether the newer of two connections between the spokes ``me`` and ``other`` is the one to keep.

    Each connection is given as (whether this side dialled it, when it opened). If both sides dialled simultaneously,
    the one dialled by the smaller NodeId is kept, so that both make the same choice.
    """
    if older[0] == newer[0] or newer[1] - older[1] > SIMULTANEOUS_DIAL_WINDOW:
        return True
    return newer[0] == (me < other)


class Neighbour(NamedTuple):
    """Another spoke to which this one has a direct connection: its NodeId, its name, and the ids of the operations that
    can be called there."""

    node_id: str
    name: str | None
    operations: tuple[str, ...]


class DirectManager(Component):
    """The spoke component that owns all direct connections to other spokes. It is their `ConnectionHandler` and
    `DirectLinkOwner`."""

    def __init__(
        self,
        link: Link,
        calls: CallClient,
        offers: Mapping[str, Offer],
        name: Callable[[], str | None],
        listeners: list[CallEndedListener],
    ) -> None:
        self.hub = link
        self.calls = calls
        self.offers = offers
        self.name = name
        self.listeners = listeners
        self.clock = link.clock
        self.connections = link.peer_connections
        self.resumer = CallResumer(offers, link.clock, link.timers)
        self.peers = DirectPeers(link, calls, dial=self._dial, on_change=self.update_routes)
        self.counts = self.peers.counts
        """The counters for direct connections, shared with `DirectPeers`. Each connection adds the calls that it
        ``answered`` and ``denied``."""
        self._accept: Acceptor = link.peer_connections.acceptor_for(self)
        self._links: dict[int, DirectLink] = {}
        self.explicit_routes: dict[str, list[DirectLink]] = {}
        """The direct connections that the program asked for, by the ids of the operations that can be
        called on them."""
        self.shortcut_routes: dict[str, Replicas] = {}
        """The automatic direct connections of each operation that has one to every provider."""
        self.balanced: set[str] = set()
        """The operations whose calls this spoke may spread over several providers itself."""
        self._pings: deque[asyncio.Future[None]] = deque()
        self.controls = {"hub.introduce": self.peers.on_introduce, "hub.pong": self._on_pong}

    # Requests of the program.

    async def connect(self, spoke: str, timeout: float) -> Neighbour:
        """Connect directly to the spoke with this name or NodeId, and keep the connection. Raise Unreachable after
        ``timeout`` seconds."""
        try:
            async with asyncio.timeout(timeout):
                peer = await self.peers.introduce(spoke, timeout)
                await self.peers.wait_usable(peer)
        except TimeoutError:
            message = f"no direct connection with {spoke} within {timeout:g} s; calls go through the hub"
            raise Unreachable(message) from None
        self.peers.keep_connected(peer)
        return _neighbour(peer)

    def disconnect(self, spoke: str) -> None:
        """Close the direct connection to the spoke with this name or NodeId, if there is one."""
        for peer in self.peers.find(spoke):
            self.peers.drop(peer, CloseCode.NORMAL, "the program closed the direct connection")

    def neighbours(self) -> list[Neighbour]:
        peers = list(self.peers.by_id.values())  # a copy, because a scrape may run in another thread
        return [_neighbour(peer) for peer in peers if peer.usable]

    def find_route(self, operation: str, *, stream: bool = False) -> DirectLink | None:
        """Return the least busy direct connection that the program asked for and that provides ``operation``, or None
        to use the hub.

        The operation's kind must match: ``stream`` for a subscription, and a single response for the other kinds.
        """
        links = self.explicit_routes.get(operation) if self.explicit_routes else None
        if links is None:
            return None
        matching = [one for one in links if (one.operations[operation] == "subscription") is stream]
        return min(matching, key=lambda one: len(one.in_flight), default=None)

    def update_routes(self) -> None:
        self.explicit_routes.clear()
        for peer in self.peers.by_id.values():
            if peer.link is not None and peer.explicit:
                peer.link.report = None
                for operation in peer.operations:
                    self.explicit_routes.setdefault(operation, []).append(peer.link)
        self.shortcut_routes = find_complete_routes(self.peers.by_id.values(), self.balanced, self.shortcut_routes)

    # Services and callbacks for connections.

    def ping_hub(self) -> asyncio.Future[None]:
        """Ping the hub, and return a future that completes when it has handled all earlier messages or has
        disconnected."""
        self._pings.append(done := asyncio.get_running_loop().create_future())
        self.hub.control("hub.ping", {})
        return done

    def _on_pong(self, detail: Any) -> None:
        PongMessage.read_leniently(detail)  # pongs arrive in the order of the pings, so the number is not needed
        if self._pings:
            self._pings.popleft().set_result(None)

    @property
    def draining(self) -> bool:
        return self.peers.stopping

    def verify_grant(self, grant: Any, *, caller: str) -> Claims:
        """Verify the hub-signed permission for direct calls (grant) that the spoke ``caller`` presents, and return its
        claims. Raise BadGrant if it is not valid here."""
        return self.peers.verify_grant(grant, caller=caller)

    def grant_for(self, node_id: str) -> dict[str, Any] | None:
        """Return this spoke's hub-signed permission (grant) to call ``node_id`` directly, or None if it has none."""
        peer = self.peers.by_id.get(node_id)
        return None if peer is None else peer.grant

    def on_peer_registered(self, node_id: str) -> None:
        """Update the call routes, the peer's name and the expiry timers of its permissions, after a directly connected
        spoke has sent its registration."""
        self.update_routes()
        if (peer := self.peers.by_id.get(node_id)) is not None:
            if peer.link is not None:
                peer.name = peer.link.name or peer.name
            self.peers.check_grants(peer)
            peer.signal()

    def on_peer_error(self, node_id: str, message: str) -> None:
        """Record another spoke's error message as the reason why setting up a direct connection to it failed. Usually
        it has rejected this spoke's permission to call it."""
        if (peer := self.peers.by_id.get(node_id)) is not None and not peer.usable:
            peer.failure = Refused(f"{peer} refuses: {message}", reason=message)
            peer.signal()

    # Connections.

    def admit(self, node_id: str, registration: Mapping[str, Any] | None) -> Acceptor | None:
        """Return the callback that accepts an incoming direct connection, if the hub has introduced that spoke or it
        presents a valid hub-signed permission (grant); otherwise None.

        A grant alone is enough because this spoke may have forgotten the introduction while the hub is unreachable.
        """
        if node_id in self.peers.by_id:
            return self._accept
        grant = None if registration is None else RegistrationCredentials.read_leniently(registration).grant
        if grant is None or not self.hub.options.introduced or self.draining:
            return None
        try:
            claims = self.peers.verify_grant(grant, caller=node_id)
        except BadGrant as error:
            self.counts[f"refused_{error.reason}"] += 1
            log.warning("%s presented an invalid grant: %s", node_id[:10], error)
            return None
        return self._accept if self.peers.add_from_grant(node_id, claims) else None

    def _dial(self, peer: DirectPeer) -> None:
        """Dial another spoke for a direct connection, unless it has been dropped, is connected or is being dialled."""
        if not self.peers.is_current(peer) or peer.link is not None or peer.token or self.hub.endpoint is None:
            return
        try:
            where = (peer.node_id, peer.addrs, peer.relays)
            peer.token = self.connections.dial(self, *where, timeout=DIAL_TIMEOUT)
        except (ValueError, Closed) as error:
            peer.failure = Unreachable(f"{peer} cannot be dialled: {error}")
            peer.signal()

    def on_opened(self, conn: int, node_id: str, token: int) -> None:
        peer = self.peers.by_id.get(node_id)
        now = self.clock.monotonic()
        dialled = token != 0
        if peer is not None and token == peer.token:
            peer.token = 0
        older = None if peer is None else peer.link
        # The peer does not see a dialled connection until something is sent on it, so it can be dropped safely.
        if peer is None or (dialled and older is not None and older.registered):
            self.connections.close(conn, CloseCode.NORMAL, DUPLICATE_REASON)
            return
        if older is not None:
            ages = {"older": (older.dialled, older.since), "newer": (dialled, now)}
            if not keep_newer(self.hub.node_id, node_id, **ages):
                self.connections.close(conn, CloseCode.NORMAL, DUPLICATE_REASON)
                return
        link = peer.link = self._links[conn] = DirectLink(self, conn, peer, dialled=dialled, since=now)
        if older is not None:
            older.close(CloseCode.NORMAL, DUPLICATE_REASON)
        link.send_registration()
        self.hub.timers.call_later(REGISTER_TIMEOUT, self._check_registered, link)

    def _check_registered(self, link: DirectLink) -> None:
        if not link.registered and not link.ended:
            link.close(CloseCode.NO_STREAM, "no hub.register in time")

    def on_frames(self, conn: int, frames: list[bytes]) -> None:
        if (link := self._links.get(conn)) is not None:
            link.on_frames(frames)

    def on_drained(self, conn: int) -> None:
        if (link := self._links.get(conn)) is not None:
            link.on_drained()

    def on_closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if (link := self._links.pop(conn, None)) is not None:
            live = not link.ended  # otherwise this side closed it, and there may be a new introduction since
            self.on_link_ended(link, code, reason, gone=remote and code == CloseCode.GOING_AWAY)
            if not (live and remote) or (peer := self.peers.by_id.get(link.node_id)) is None:
                return
            if code == CloseCode.BANNED:
                self.peers.drop(peer, CloseCode.BANNED, reason)  # the peer closed it on the hub's instruction
            elif code == CloseCode.GOING_AWAY and link.report is not None and not peer.inbound_until:
                self.peers.drop(peer, CloseCode.NORMAL, reason)  # frees its place for the replica that replaces it

    def on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        for peer in self.peers.by_id.values():
            if peer.token == token:
                peer.token = 0
                if kind == "refused":
                    peer.failure = Refused(f"{peer} refused: {message}", close_code=code or 0, reason=message)
                else:
                    peer.failure = Unreachable(f"{peer} did not answer: {message}; calls go through the hub")
                peer.signal()

    def on_link_ended(self, link: DirectLink, code: int | None, reason: str, *, gone: bool = False) -> None:
        """Clean up after a direct connection has ended, and resume its outgoing calls through the hub.

        ``gone`` means that the other spoke has stopped and will not resume its own calls.
        """
        if link.ended:
            return
        link.mark_ended()
        if link.registered:
            self.resumer.on_link_ended(link.results, link, permanently=gone or link.peer.left_hub)
        peer = self.peers.by_id.get(link.node_id)
        if peer is not None and peer.link is link:
            peer.link = None
            if not link.accepted:
                peer.failure = Refused(f"{peer} ended the connection: {reason}", close_code=code or 0, reason=reason)
            if peer.wanted and peer.renewal is None:
                self.peers.renew_after_backoff(peer)
            if peer.left_hub:
                self.peers.check_grants(peer)
            peer.signal()
        self.update_routes()
        self.calls.on_route_lost(link, None if self.hub.hub_is_plain else link.resume_info)

    def on_caller_gone(self, node_id: str) -> None:
        """Handle the news that a spoke which calls this one over an automatic direct connection has left the hub. Its
        calls are cancelled when that connection ends, as they would be at the hub."""
        self.resumer.on_caller_gone(node_id)
        if (peer := self.peers.by_id.get(node_id)) is not None and peer.calls_by_shortcut:
            peer.left_hub = True
            peer.inbound_until = 0.0
            self.peers.check_grants(peer)

    # Lifecycle.

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self.peers.on_hub_up(hub.registration, hub.node_id)

    def on_hub_disconnected(self) -> None:
        while self._pings:
            self._pings.popleft().set_result(None)

    async def leave(self) -> None:
        self.peers.stopping = True
        self.on_offers_changed()
        for link in list(self._links.values()):
            await link.server.finish(0)

    def on_offers_changed(self) -> None:
        """Tell all direct peers about a change in the operations that this spoke provides."""
        for link in list(self._links.values()):
            if link.registered and not link.ended:
                link.send_registration_if_changed()

    async def finish(self, timeout: float) -> int:
        """Stop accepting direct connections, wait up to ``timeout`` seconds for the handlers of direct calls, and
        cancel the rest. Return the number cancelled."""
        self.peers.stopping = True
        self.on_offers_changed()
        return sum(await asyncio.gather(*(link.server.finish(timeout) for link in self._links.values())))

    @property
    def running(self) -> int:
        total = 0
        for link in list(self._links.values()):  # not `sum`: this runs for each call, and a generator costs more
            total += link.server.running
        return total

    def close(self) -> None:
        self.peers.stopping = True
        for peer in list(self.peers.by_id.values()):
            self.peers.drop(peer, CloseCode.GOING_AWAY, "the spoke is stopping")
        self.resumer.close()


def _neighbour(peer: DirectPeer) -> Neighbour:
    return Neighbour(peer.node_id, peer.name, peer.operations)
