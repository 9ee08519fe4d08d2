"""Tracks the spokes with which this one may have a direct connection, and the hub-signed permissions (grants) for calls
in both directions, with their expiry.

A spoke that wants to call another directly asks the hub (``hub.introduce``), which gives each the other's addresses.
Grants are renewed halfway through their lifetime while a hub is connected. Without a hub, a grant and its connection
last until the grant expires.

manager.py owns the connections; the hub's side is hub/spokes/introductions.py.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from broker import _gossip_ext as ext
from broker.errors import (
    AccessDenied,
    CallError,
    Closed,
    ExecutionFailed,
    FrameError,
    Refused,
    Unreachable,
    ValidationFailed,
)
from broker.protocol.access.grants import BadGrant, Claims, check, read
from broker.protocol.backoff import backoff_delay
from broker.protocol.introductions import IntroduceMessage, RevocationMessage
from broker.protocol.registration import MAX_ADDRS, MAX_RELAYS, Registration
from broker.protocol.topics.positions import MAX_ID_CHARS
from broker.protocol.wire import CloseCode
from broker.runtime.clock import Timer
from broker.spoke.calls.client import CallClient
from broker.spoke.direct.connection import DirectLink
from broker.spoke.link.link import Link
from broker.spoke.plain_hub import unsupported

__all__ = ["DIAL_TIMEOUT", "DirectPeer", "DirectPeers", "Introduction", "parse_introduction"]

log = logging.getLogger("broker.spoke")

MAX_PEERS: Final = 64
"""Maximum number of other spokes with which one spoke has direct connections, callers and callees together."""
MAX_SHORTCUTS: Final = 32
"""The limit on automatic direct connections: none is set up once a spoke has this many direct peers. The remaining
capacity is reserved for connections that programs ask for."""
HEAD_START: Final = 0.15
"""Seconds that the called spoke waits before it dials the caller too, when a direct connection is set up. If no NAT is
in the way, the caller's dial has succeeded by then."""
DIAL_TIMEOUT: Final = 10.0
EXPIRY_MARGIN_MS: Final = 1_000
"""Milliseconds before the hub's permission for direct calls (a grant) expires, during which no new call is sent under
it."""
INITIAL_BACKOFF, MAX_BACKOFF = 0.5, 30.0
"""The initial and maximum backoff, in seconds, between attempts to restore a direct connection."""
RENEWAL_SPREAD: Final = 1.0
"""Seconds over which spokes randomly spread the renewal of their permissions for direct calls, after reconnecting to a
hub."""
MAX_REVOKED: Final = 1_024
"""Maximum number of NodeIds remembered as having had their permission for direct calls revoked; the one whose
permission expires first is evicted."""
CLOSE_LINGER: Final = 1.5
"""Maximum seconds that the Rust extension takes to send a connection's remaining data and close it."""
EXPIRED_REASON: Final = "not admitted: the grant has expired"
MAX_REASON: Final = 300


class Introduction(NamedTuple):
    """The hub's message that prepares a direct connection: another spoke's addresses, and a signed permission (grant)
    for calls between the two. A ``grant`` of None revokes the introduction."""

    node_id: str
    name: str | None
    addrs: tuple[str, ...]
    relays: tuple[str, ...]
    grant: dict[str, Any] | None
    now: float
    """The hub's clock, in Unix milliseconds, when it sent this introduction of another spoke."""
    ref: str
    """The correlation id that the called spoke must quote when it tells the hub whether it accepts the direct
    connection."""
    reason: str
    shortcut: bool = False
    """Whether the direct connection is being set up automatically, rather than because a program asked for it."""


def parse_introduction(detail: Any) -> Introduction:
    """Parse the hub's introduction of another spoke for a direct connection: a ``hub.introduce`` message, or the result
    of a call of that name. Raise FrameError if it is malformed."""
    if isinstance(detail, dict) and "grant" in detail and detail["grant"] is None:
        revocation = RevocationMessage.read(detail)
        return Introduction(revocation.id, None, (), (), None, 0.0, "", str(revocation.reason)[:MAX_REASON])
    message = IntroduceMessage.read(detail)
    name = None if message.name is None else message.name[:MAX_ID_CHARS]
    return Introduction(
        message.id, name, message.addrs, message.relays, message.grant, message.now, message.ref, "", message.shortcut
    )


class DirectPeer:
    """Another spoke with which the hub allows this one a direct connection: its addresses, call permissions (grants),
    connection and renewal state."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.name: str | None = None
        self.addrs: tuple[str, ...] = ()
        self.relays: tuple[str, ...] = ()
        self.grant: dict[str, Any] | None = None
        self.claims: Claims | None = None
        """The verified content of ``grant``, the hub's signed permission for this spoke to call the peer."""
        self.inbound_until = 0.0
        """The time by the hub's clock, in Unix milliseconds, until which the peer may call this spoke directly and is
        therefore admitted."""
        self.link: DirectLink | None = None
        self.token = 0
        """The id of the connection attempt to this peer that is in progress, or 0 if there is none."""
        self.wanted = False
        """Whether the direct connection to this peer should be kept up. If so, the hub's permission for it is renewed,
        and the peer is redialled after a disconnect."""
        self.explicit = False
        """Whether the program has ever asked for a direct connection to this peer (`Spoke.direct`). If so, calls of all
        permitted operations use the connection."""
        self.shortcut_allowed = self.shortcut_active = frozenset[str]()
        """The operations that the hub allows this spoke to call at this peer over an automatic direct connection.
        ``shortcut_active`` has those that use it already."""
        self.replicas: dict[str, int] = {}
        """The number of providers of each operation in ``shortcut_allowed`` that has several."""
        self.calls_by_shortcut = self.left_hub = False
        """Whether the peer calls this spoke over an automatic direct connection. ``left_hub`` is set if it has since
        disconnected from the hub."""
        self.attempt = 0
        self.renew_at = math.inf
        """The time by the hub's clock, in Unix milliseconds, at which to ask the hub to renew the permission to call
        this peer directly."""
        self.failure: BaseException | None = None
        self.change = asyncio.Event()
        self.timer: Timer | None = None
        self.renewal: asyncio.Task[None] | None = None

    def __str__(self) -> str:
        return self.name or self.node_id[:10]

    def signal(self) -> None:
        self.change.set()
        self.change = asyncio.Event()

    @property
    def usable(self) -> bool:
        """Whether this spoke can call the peer directly now: the peer is connected, and has accepted this spoke's
        unexpired permission from the hub."""
        return self.link is not None and self.link.accepted and self.claims is not None

    @property
    def operations(self) -> tuple[str, ...]:
        """The operations that can be called directly at the peer: those that it announces and the hub has permitted. A
        peer could announce anything."""
        if self.link is None or self.claims is None:
            return ()
        return tuple(id for id in self.link.operations if id in self.claims.operations)


class DirectPeers:
    """The table of the other spokes with which this spoke may have direct connections. ``dial`` opens a connection, and
    ``on_change`` is called when the callable operations change."""

    def __init__(
        self,
        link: Link,
        calls: CallClient,
        *,
        dial: Callable[[DirectPeer], None],
        on_change: Callable[[], None],
    ) -> None:
        self._link = link
        self._calls = calls
        self._dial = dial
        self._on_change = on_change
        self.counts: Counter[str] = Counter()
        """Counters of the permissions for direct calls that this spoke refused (``refused_<reason>``), and of the
        direct connections that the hub revoked (``cut``)."""
        self.stopping = False
        self._also_admitted = Counter[str]()
        self.by_id: dict[str, DirectPeer] = {}
        self._revoked: dict[str, float] = {}
        """The NodeIds whose permission for direct calls the hub has revoked, each with the expiry of its last known
        permission."""
        self._hubs: tuple[str, ...] = ()
        self._hub_time = 0.0
        self._hub_time_at = 0.0

    def find(self, spoke: str) -> list[DirectPeer]:
        """Return the peers whose name or NodeId is ``spoke``."""
        return [one for one in self.by_id.values() if spoke in (one.node_id, one.name)]

    def is_current(self, peer: DirectPeer) -> bool:
        """Return whether this peer object is still in the table, and has not been dropped or replaced."""
        return self.by_id.get(peer.node_id) is peer

    def has_capacity(self, *node_ids: str, shortcut: bool) -> bool:
        """Return whether these spokes all fit into the table."""
        new = sum(node_id not in self.by_id for node_id in node_ids)
        return not new or len(self.by_id) + new <= (MAX_SHORTCUTS if shortcut else MAX_PEERS)

    # The hub.

    def on_hub_up(self, hub: Registration, node_id: str) -> None:
        """Tell a newly connected hub about this spoke's direct connections, so that it can revoke them. Also schedule
        the renewal of the permissions for them."""
        self._hubs = tuple(dict.fromkeys((node_id, *hub.hubs)))
        if self.by_id and not self._link.hub_is_plain:
            self._link.control("hub.introduced", {"with": list(self.by_id)})
        for peer in list(self.by_id.values()):
            if peer.wanted:
                self._renew_in(peer, self._link.rng.uniform(0, RENEWAL_SPREAD))

    def on_introduce(self, detail: Any) -> None:
        """Handle ``hub.introduce``: accept or refuse a spoke that wants to call this one directly, or drop a revoked
        peer."""
        introduction = parse_introduction(detail)
        if introduction.grant is None:
            self.revoke(introduction.node_id, f"the hub revoked the direct connection: {introduction.reason}")
            return
        self._set_hub_time(introduction.now)
        try:
            until = self._check_introduction(introduction)
        except BadGrant as error:
            self.counts[f"refused_{error.reason}"] += 1
            self._link.control("hub.introduced", {"ref": introduction.ref, "refused": str(error)})
            return
        self._revoked.pop(introduction.node_id, None)
        peer = self._add_or_update(introduction)
        peer.inbound_until = max(peer.inbound_until, until)
        peer.calls_by_shortcut = introduction.shortcut
        peer.left_hub = False
        self._update_allow_list()
        self._link.control("hub.introduced", {"ref": introduction.ref, **self.own_addresses()})
        self.check_grants(peer)
        self._link.timers.call_later(HEAD_START, self._dial, peer)

    def _check_introduction(self, introduction: Introduction) -> int:
        """Check whether to accept direct calls from a spoke that the hub introduces. Return when that spoke's
        permission expires, in Unix milliseconds, or raise BadGrant with the reason for refusing."""
        if not self._link.options.introduced:
            raise BadGrant("takes_none", "it does not accept direct connections (SpokeOptions.direct)")
        if self.stopping:
            raise BadGrant("stopping", "it is about to stop")
        if not self.has_capacity(introduction.node_id, shortcut=introduction.shortcut):
            raise BadGrant("limit", f"it has {len(self.by_id)} direct connections, which is the limit")
        return self.verify_grant(introduction.grant, caller=introduction.node_id).until

    async def introduce(self, spoke: str, timeout: float) -> DirectPeer:
        """Ask the hub for the addresses of ``spoke`` and for permission to call it directly, start dialling it, and
        return the peer. Raise CallError if the hub or that spoke refuses."""
        if self._link.transport is None:
            raise Closed("the spoke was closed, or has not started")
        if self._link.endpoint is None:
            raise Unreachable("direct connections need iroh; calls go through the hub")
        if not self._link.up:
            raise ExecutionFailed("no hub that supports direct connections is connected", retryable=True)
        if self._link.hub_is_plain:
            raise ExecutionFailed(unsupported("direct connections"))
        if len(self.by_id) >= MAX_PEERS and not self.find(spoke):
            raise ExecutionFailed(f"{MAX_PEERS} direct connections are the limit", retryable=True)
        input = {"spoke": spoke, **self.own_addresses()}
        introduction = parse_introduction(await self._calls.call("hub.introduce", input, timeout=timeout, parent=None))
        return self.accept_grant(introduction, explicit=True)

    def accept_grant(self, introduction: Introduction, *, explicit: bool = False) -> DirectPeer:
        """Store the hub's signed permission (grant) to call another spoke directly, and dial that spoke if necessary.
        Raise ExecutionFailed if the grant is invalid."""
        self._set_hub_time(introduction.now)
        try:
            claims = read(introduction.grant, self._hubs, ext.verify)
            check(claims, caller=self._link.node_id, callee=introduction.node_id, now=self.hub_time())
        except BadGrant as error:
            raise ExecutionFailed(f"the hub issued an invalid grant: {error}") from None
        peer = self._add_or_update(introduction)
        peer.grant = introduction.grant
        peer.claims = claims
        peer.failure = None
        peer.explicit |= explicit
        self._on_change()
        self._update_allow_list()
        if peer.link is not None:
            peer.link.send_registration()
        else:
            self._dial(peer)
        self.check_grants(peer)
        return peer

    async def wait_usable(self, peer: DirectPeer) -> None:
        """Wait until ``peer`` can be called over a direct connection. Raise Refused or Unreachable if
        connecting fails."""
        while not peer.usable:
            if not self.is_current(peer):
                raise peer.failure or Refused(f"the direct connection to {peer} was closed or revoked")
            if peer.failure is not None and not peer.token and peer.link is None:
                raise peer.failure
            await peer.change.wait()

    def own_addresses(self) -> dict[str, Any]:
        endpoint = self._link.endpoint
        assert endpoint is not None
        return {"addrs": endpoint.addrs()[:MAX_ADDRS], "relays": endpoint.relay_urls()[:MAX_RELAYS]}

    # Grants.

    def verify_grant(self, grant: Any, *, caller: str) -> Claims:
        """Verify the hub-signed permission for direct calls (grant) that ``caller`` presents, and return its claims.
        Raise BadGrant unless it is currently valid for calls to this spoke."""
        claims = read(grant, self._hubs, ext.verify)
        check(claims, caller=caller, callee=self._link.node_id, now=self.hub_time())
        return claims

    def _set_hub_time(self, now: float) -> None:
        self._hub_time, self._hub_time_at = now, self._link.clock.monotonic()

    def hub_time(self) -> float:
        """Return the hub's clock in Unix milliseconds, extrapolated from its last report. Permissions for direct calls
        expire by that clock."""
        if not self._hub_time:
            return self._link.clock.time() * 1000
        return self._hub_time + (self._link.clock.monotonic() - self._hub_time_at) * 1000

    # The peer table.

    def _add_or_update(self, introduction: Introduction) -> DirectPeer:
        if (peer := self.by_id.get(introduction.node_id)) is None:
            peer = self.by_id[introduction.node_id] = DirectPeer(introduction.node_id)
        peer.name = introduction.name or peer.name
        peer.addrs = introduction.addrs
        peer.relays = introduction.relays
        return peer

    def add_from_grant(self, node_id: str, claims: Claims) -> bool:
        """Add a spoke to the direct peers because it presents a valid hub-signed permission (grant), although the hub
        has not announced it. Return False if the table is full or the grant was revoked."""
        if len(self.by_id) >= MAX_PEERS or claims.until <= self._revoked.get(node_id, 0):
            return False
        peer = self.by_id[node_id] = DirectPeer(node_id)
        peer.inbound_until = claims.until
        self.check_grants(peer)
        return True

    def also_admit(self, node_id: str, change: int) -> None:
        """Count one more or one fewer reason of another component to let a NodeId connect."""
        self._also_admitted += Counter({node_id: change})
        with suppress(Closed):
            self._update_allow_list()

    def _update_allow_list(self) -> None:
        """Configure the iroh endpoint to admit connections from the current direct peers, and from everyone if
        `SpokeOptions.accept` is set."""
        if (endpoint := self._link.endpoint) is not None:
            endpoint.admit(open=self._link.options.accept, allow=[*self.by_id, *self._also_admitted], deny=[])

    def drop(self, peer: DirectPeer, code: int, reason: str) -> None:
        """Forget a direct peer, and close the connection to it with this code and reason."""
        self.by_id.pop(peer.node_id, None)
        peer.wanted = False
        peer.grant = None
        peer.claims = None
        peer.failure = peer.failure or Refused(reason, close_code=code, reason=reason)
        for timer in (peer.timer, peer.renewal):
            if timer is not None:
                timer.cancel()
        if peer.link is not None:
            peer.link.close(code, reason)
        # Removing the peer from the allow list now would cut the connection before the close reason has arrived.
        self._link.timers.call_later(CLOSE_LINGER, self._update_allow_list)
        peer.signal()

    def revoke(self, node_id: str, reason: str) -> None:
        """Disconnect a direct peer and reject its existing call permissions, until the hub issues it a new one."""
        if (peer := self.by_id.get(node_id)) is not None:
            theirs = peer.link.peer_claims if peer.link is not None else None
            self._revoked[node_id] = max(peer.inbound_until, theirs.until if theirs is not None else 0)
            self.counts["cut"] += 1
            self.drop(peer, CloseCode.BANNED, reason)
        if len(self._revoked) > MAX_REVOKED:
            del self._revoked[min(self._revoked, key=self._revoked.__getitem__)]

    # Expiry and renewal.

    def keep_connected(self, peer: DirectPeer) -> None:
        """Keep renewing the permission to call ``peer`` directly, and restoring the connection, until the peer is
        dropped."""
        peer.wanted = True
        peer.attempt = 0
        if peer.claims is not None:
            peer.renew_at = peer.claims.until - peer.claims.lifetime_ms / 2
        self.check_grants(peer)

    def renew_after_backoff(self, peer: DirectPeer, attempt: int = 0) -> None:
        """Schedule another attempt to set up the direct connection to ``peer``, after the backoff for ``attempt``
        earlier retries."""
        self._renew_in(peer, backoff_delay(self._link.rng.uniform, attempt, INITIAL_BACKOFF, MAX_BACKOFF))

    def _renew_in(self, peer: DirectPeer, seconds: float) -> None:
        peer.renew_at = self.hub_time() + seconds * 1000
        self.check_grants(peer)

    def check_grants(self, peer: DirectPeer) -> None:
        """Discard the expired permissions for direct calls to and from a peer, start a renewal if one is due, and set a
        timer for the next such check."""
        if not self.is_current(peer):
            return
        now = self.hub_time()
        link = peer.link
        if peer.claims is not None and peer.claims.until - EXPIRY_MARGIN_MS <= now:
            peer.claims = peer.grant = None
            self._on_change()
        if link is not None and link.peer_claims is not None and link.peer_claims.until <= now:
            link.peer_claims = None
            link.send_registration()
        mine = 0 if peer.claims is None else peer.claims.until - EXPIRY_MARGIN_MS
        theirs = max(peer.inbound_until, 0 if link is None or link.peer_claims is None else link.peer_claims.until)
        if max(mine, theirs) <= now:
            if not peer.wanted:
                self.drop(peer, CloseCode.NOT_ADMITTED, EXPIRED_REASON)
                return
            if link is not None:
                link.close(CloseCode.NOT_ADMITTED, EXPIRED_REASON)
        if peer.wanted and peer.renew_at <= now:
            peer.renew_at = math.inf
            if peer.renewal is None:
                peer.renewal = asyncio.create_task(self._renew(peer), name=f"broker-direct-{peer}")
        if peer.timer is not None:
            peer.timer.cancel()
        dues = (mine, theirs, peer.renew_at if peer.wanted else math.inf)
        due = min((due for due in dues if due > now), default=math.inf)
        if due < math.inf:
            seconds = max(due - now, 1.0) / 1000
            peer.timer = self._link.clock.call_later(seconds, self.check_grants, peer)

    async def _renew(self, peer: DirectPeer) -> None:
        """Renew the permission to call a peer directly, restore the connection, and schedule the next renewal or a
        retry. Without a hub, redial with the existing permission."""
        try:
            async with asyncio.timeout(DIAL_TIMEOUT):
                if self._link.up or peer.claims is None:
                    await self.introduce(peer.node_id, DIAL_TIMEOUT)
                elif peer.link is None:
                    peer.failure = None
                    self._dial(peer)
                await self.wait_usable(peer)
            peer.attempt = 0
        except (AccessDenied, ValidationFailed) as error:
            log.warning("no direct connection with %s any more: %s", peer, error)
            peer.wanted = False
        except (CallError, Unreachable, Refused, Closed, FrameError, TimeoutError) as error:
            log.info("no direct connection with %s yet: %s", peer, error)
            peer.attempt += 1
        finally:
            peer.renewal = None
        if peer.attempt:
            self.renew_after_backoff(peer, peer.attempt)
        elif peer.wanted:
            self.keep_connected(peer)
