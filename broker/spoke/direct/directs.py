"""Direct connections with other spokes: how they come about and end, and which calls go there.

The side that asks the hub dials at once and the other one a moment later, so that each opens its NAT for the other; one
connection stays (introductions.py). When it ends, its calls go on by way of the hub.

Not here: what is said on a connection (connection.py), and with whom there may be one (introduced.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from broker.errors import Closed, Refused, Unreachable
from broker.protocol.access.grants import BadGrant
from broker.protocol.shortcuts import SHORTCUT
from broker.protocol.wire import CloseCode
from broker.spoke.calls.answers import Ended
from broker.spoke.calls.calls import Calls
from broker.spoke.calls.operations import Offer
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.introduced import DIAL_TIMEOUT, FIRST_AGAIN, Peer, Peers
from broker.spoke.direct.introductions import newer_stays
from broker.spoke.direct.resuming import Resuming
from broker.spoke.link.incoming import Take
from broker.spoke.link.link import Link
from broker.spoke.part import Part, Welcome

__all__ = ["Directs", "Neighbour"]

log = logging.getLogger("broker.spoke")

SAYS_HELLO: Final = 10.0
"""Seconds for a connection to bring its ``hub.register``."""
ANOTHER: Final = "another connection between these spokes stays"


class Neighbour(NamedTuple):
    """Another spoke to which there is a direct connection, and what can be called there."""

    node_id: str
    name: str | None
    operations: tuple[str, ...]


class Directs(Part):
    """All of a spoke's. It is the host of their connections (broker.spoke.link.connections.Host)."""

    def __init__(
        self, link: Link, calls: Calls, offers: Mapping[str, Offer], name: Callable[[], str | None], ended: list[Ended]
    ) -> None:
        self.hub, self.calls, self.offers, self.name, self.ended = link, calls, offers, name, ended
        self.clock, self.chance = link.clock, link.chance
        self.connections = link.others
        self.resuming = Resuming(offers, link.clock)
        self.peers = Peers(link, calls, dial=self._dial, changed=self.note_ways)
        self.counts = self.peers.counts
        """Beside what peers count: calls ``answered`` and ``denied`` here."""
        self._take: Take = link.others.taker(self)
        self._links: dict[int, DirectLink] = {}
        self.chosen: dict[str, list[DirectLink]] = {}
        self.short: dict[str, DirectLink] = {}
        """By operation: connections that the program has asked for, and shortcuts."""
        self.hub_confirms = False
        self._pings: deque[asyncio.Future[None]] = deque()
        self.controls = {"hub.introduce": self.peers.on_introduce, "hub.pong": self._pong}

    # What the program wants.

    async def direct(self, spoke: str, timeout: float) -> Neighbour:
        """A connection with a spoke (its name or NodeId) from now on."""
        try:
            async with asyncio.timeout(timeout):
                peer = await self.peers.introduce(spoke, timeout)
                await self.peers.connected(peer)
        except TimeoutError:
            why = f"no direct connection with {spoke} within {timeout:g} s; calls go by way of the hub"
            raise Unreachable(why) from None
        self.peers.wants(peer)
        return _neighbour(peer)

    def part(self, spoke: str) -> None:
        """Ends the direct connection with a spoke (its name or NodeId), if there is one."""
        for peer in self.peers.find(spoke):
            self.peers.drop(peer, CloseCode.NORMAL, "not wanted any more")

    def neighbours(self) -> list[Neighbour]:
        return [_neighbour(peer) for peer in self.peers.by_id.values() if peer.usable]

    def way(self, operation: str, *, stream: bool = False) -> DirectLink | None:
        """The least busy connection with a spoke that offers it. Items come from a subscription, one answer from
        anything else; whoever wants it otherwise asks the hub."""
        links = self.chosen.get(operation) if self.chosen else None
        if links is None:
            return None
        fit = [one for one in links if (one.operations[operation] == "subscription") is stream]
        return min(fit, key=lambda one: len(one.asked), default=None)

    def note_ways(self) -> None:
        self.chosen.clear()
        self.short.clear()
        for peer in self.peers.by_id.values():
            if peer.link is not None and peer.chosen:
                peer.link.report = None
                for operation in peer.operations:
                    self.chosen.setdefault(operation, []).append(peer.link)
            elif peer.link is not None and peer.link.report is not None:
                self.short.update(dict.fromkeys(peer.taken.intersection(peer.operations), peer.link))

    # What connections ask, and tell.

    def confirmed(self) -> asyncio.Future[None]:
        """Done when the hub has all that it was told so far, or is gone."""
        self._pings.append(done := asyncio.get_running_loop().create_future())
        self.hub.control("hub.ping", {})
        return done

    def _pong(self, _detail: Any) -> None:
        if self._pings:
            self._pings.popleft().set_result(None)

    @property
    def draining(self) -> bool:
        return self.peers.stopping

    @property
    def max_frame_bytes(self) -> int:
        return self.hub.peer_frame_bytes

    def grant_for(self, node_id: str) -> dict[str, Any] | None:
        """Our own, for calls there."""
        peer = self.peers.by_id.get(node_id)
        return None if peer is None else peer.grant

    def changed(self, node_id: str) -> None:
        """Something else can be called there than before."""
        self.note_ways()
        if (peer := self.peers.by_id.get(node_id)) is not None:
            if peer.link is not None:
                peer.name = peer.link.name or peer.name
            self.peers.look(peer)
            peer.signal()

    def failed(self, node_id: str, message: str) -> None:
        """The other side complains, about our grant as a rule."""
        if (peer := self.peers.by_id.get(node_id)) is not None and not peer.usable:
            peer.failure = Refused(f"{peer} refuses: {message}", reason=message)
            peer.signal()

    # Connections.

    def lets_in(self, node_id: str, said: Mapping[str, Any] | None) -> Take | None:
        """It was introduced, or brings a grant: this spoke may have forgotten, and the hub be gone."""
        if node_id in self.peers.by_id:
            return self._take
        if said is None or said.get("grant") is None or not self.hub.options.introduced or self.draining:
            return None
        try:
            claims = self.peers.read(said["grant"], caller=node_id)
        except BadGrant as error:
            self.counts[f"refused_{error.reason}"] += 1
            log.warning("%s shows a grant that does not count: %s", node_id[:10], error)
            return None
        return self._take if self.peers.came(node_id, claims) else None

    def _dial(self, peer: Peer) -> None:
        """Unless there is a connection, or will be."""
        if not self.peers.holds(peer) or peer.link is not None or peer.token or self.hub.endpoint is None:
            return
        try:
            where = (peer.node_id, peer.addrs, peer.relays)
            peer.token = self.connections.dial(self, *where, timeout=DIAL_TIMEOUT)
        except (ValueError, Closed) as error:
            peer.failure = Unreachable(f"{peer} cannot be dialled: {error}")
            peer.signal()

    def opened(self, conn: int, node_id: str, token: int) -> None:
        peer, now, dialled = self.peers.by_id.get(node_id), self.clock.monotonic(), token != 0
        if peer is not None and token == peer.token:
            peer.token = 0
        older = None if peer is None else peer.link
        # Of a connection that is dialled the other side knows nothing as long as nothing is said on it.
        if peer is None or (dialled and older is not None and older.registered):
            self.connections.close(conn, CloseCode.NORMAL, ANOTHER)
            return
        if older is not None:
            ages = {"older": (older.dialled, older.since), "newer": (dialled, now)}
            if not newer_stays(self.peers.me, node_id, **ages):
                self.connections.close(conn, CloseCode.NORMAL, ANOTHER)
                return
        link = peer.link = self._links[conn] = DirectLink(self, conn, peer, dialled=dialled, since=now)
        if older is not None:
            older.close(CloseCode.NORMAL, ANOTHER)
        link.tell()
        self.clock.call_later(SAYS_HELLO, self._still_silent, link)

    def _still_silent(self, link: DirectLink) -> None:
        if not link.registered and not link.ended:
            link.close(CloseCode.NO_STREAM, "no hub.register in time")

    def frames(self, conn: int, frames: list[bytes]) -> None:
        if (link := self._links.get(conn)) is not None:
            link.frames(frames)

    def drained(self, conn: int) -> None:
        if (link := self._links.get(conn)) is not None:
            link.drained()

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if (link := self._links.pop(conn, None)) is not None:
            live = not link.ended  # else this side ended it, and may have been introduced anew since
            self.link_ended(link, code, reason, gone=remote and code == CloseCode.GOING_AWAY)
            banned = live and remote and code == CloseCode.BANNED
            if banned and (peer := self.peers.by_id.get(link.node_id)) is not None:
                self.peers.drop(peer, CloseCode.BANNED, reason)  # it was told so by the hub

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        for peer in self.peers.by_id.values():
            if peer.token == token:
                peer.token = 0
                if kind == "refused":
                    peer.failure = Refused(f"{peer} refused: {message}", close_code=code or 0, reason=message)
                else:
                    peer.failure = Unreachable(f"{peer} did not answer: {message}; calls go by way of the hub")
                peer.signal()

    def link_ended(self, link: DirectLink, code: int | None, reason: str, *, gone: bool = False) -> None:
        """Its calls go by way of the hub. ``gone``: the other side has stopped, and will not ask for what it asked."""
        if link.ended:
            return
        link.end()
        if link.life is not None:
            self.resuming.over(link.life, link, for_good=gone or link.peer.gone)
        peer = self.peers.by_id.get(link.node_id)
        if peer is not None and peer.link is link:
            peer.link = None
            if not link.accepted:
                peer.failure = Refused(f"{peer} ended the connection: {reason}", close_code=code or 0, reason=reason)
            if peer.wanted and peer.asking is None:
                self.peers.ask_soon(peer, FIRST_AGAIN)
            if peer.gone:
                self.peers.look(peer)
            peer.signal()
        self.note_ways()
        self.calls.way_lost(link, link.again if self.peers.introduces else None)

    def caller_gone(self, node_id: str) -> None:
        """One that has a shortcut here has left the hub. What it asked ends with its connection, as at the hub."""
        self.resuming.abandoned(node_id)
        if (peer := self.peers.by_id.get(node_id)) is not None and peer.short:
            peer.gone, peer.until = True, 0.0
            self.peers.look(peer)

    # Life.

    def hub_up(self, hub: Welcome) -> None:
        self.peers.hub_up(hub.said, hub.node_id)
        self.hub_confirms = SHORTCUT in hub.said.capabilities

    def hub_down(self) -> None:
        self.hub_confirms = False
        while self._pings:
            self._pong(None)

    async def leave(self) -> None:
        self.peers.stopping = True
        self.offers_changed()
        for link in list(self._links.values()):
            await link.answers.finish(0)

    def offers_changed(self) -> None:
        """This spoke offers something else than before, or nothing any more."""
        for link in list(self._links.values()):
            if link.registered and not link.ended:
                link.tell_changes()

    async def finish(self, timeout: float) -> int:
        """As `Answers.finish`, of all connections. Nobody is let in from now on."""
        self.peers.stopping = True
        self.offers_changed()
        return sum(await asyncio.gather(*(link.answers.finish(timeout) for link in self._links.values())))

    @property
    def running(self) -> int:
        return sum(link.answers.running for link in self._links.values())

    def close(self) -> None:
        self.peers.stopping = True
        for peer in list(self.peers.by_id.values()):
            self.peers.drop(peer, CloseCode.GOING_AWAY, "the spoke stops")
        self.resuming.close()


def _neighbour(peer: Peer) -> Neighbour:
    return Neighbour(peer.node_id, peer.name, peer.operations)
