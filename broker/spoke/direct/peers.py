"""Other spokes that the hub has introduced: who they are, what they and we are granted, and until when.

Whoever wants to call another one directly asks the hub (``hub.introduce``), which tells both where the other is. Grants
are renewed at half of their life while there is a hub. Without one they count to their end, and so does the connection.

Not here: connections (directs.py), and who is introduced to whom (hub/spokes/introductions.py).
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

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
from broker.protocol.registration import MAX_ADDRS, MAX_RELAYS, Registration
from broker.protocol.wire import DIRECT, CloseCode
from broker.runtime.clock import Timer
from broker.spoke.calls.client import CallClient
from broker.spoke.direct.connection import DirectLink
from broker.spoke.direct.introductions import Introduction, parse_introduction
from broker.spoke.link.link import Link

__all__ = ["DIAL_TIMEOUT", "DirectPeer", "DirectPeers"]

log = logging.getLogger("broker.spoke")

MAX_PEERS: Final = 64
"""Other spokes at a time, in both directions together."""
MAX_SHORTCUTS: Final = 32
"""With so many there is no further shortcut: the rest is for those that programs ask for."""
HEAD_START: Final = 0.15
"""Seconds that the asking side has before the other dials too: where nothing is in the way, one dial is enough."""
DIAL_TIMEOUT: Final = 10.0
EXPIRY_MARGIN_MS: Final = 1_000
"""Milliseconds before its grant's end in which nothing new is asked on a connection."""
INITIAL_BACKOFF, MAX_BACKOFF = 0.5, 30.0
"""Seconds between attempts to have a lost connection again, with full jitter."""
RENEWAL_SPREAD: Final = 1.0
"""Seconds over which spokes that have a hub again renew their grants."""
MAX_REVOKED: Final = 1_024
"""NodeIds whose grants were taken back, those that count longest. They are here for minutes."""
CLOSE_LINGER: Final = 1.5
"""Seconds that the extension takes to end a connection at most, with what was still to be said."""
EXPIRED_REASON: Final = "not admitted: the grant has ended"


class DirectPeer:
    """One that was introduced."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.name: str | None = None
        self.addrs: tuple[str, ...] = ()
        self.relays: tuple[str, ...] = ()
        self.grant: dict[str, Any] | None = None
        self.claims: Claims | None = None
        """What we may ask it, as the hub signed it and as it is read."""
        self.inbound_until = 0.0
        """Until when it may ask us, as the hub has said: the door is open for it so long."""
        self.link: DirectLink | None = None
        self.token = 0
        """Of a dial that is under way."""
        self.wanted = False
        """The program wants a connection."""
        self.explicit = False
        """It has ever said so: all that the grant covers goes there."""
        self.shortcut_allowed = self.shortcut_active = frozenset[str]()
        """Else, of a shortcut there: what the hub lets go that way, and what of it does."""
        self.calls_by_shortcut = self.left_hub = False
        """It calls here by a shortcut; the hub has lost it since."""
        self.attempt = 0
        self.renew_at = math.inf
        """When the hub is asked again."""
        self.failure: BaseException | None = None
        self.change = asyncio.Event()
        self.timer: Timer | None = None
        self.renewal: asyncio.Task[None] | None = None

    def __str__(self) -> str:
        return self.name or self.node_id[:10]

    def signal(self) -> None:
        self.change.set()
        self.change = asyncio.Event()

    def stop(self) -> None:
        for timer in (self.timer, self.renewal):
            if timer is not None:
                timer.cancel()

    @property
    def usable(self) -> bool:
        """Whether it can be asked something."""
        return self.link is not None and self.link.accepted and self.claims is not None

    @property
    def operations(self) -> tuple[str, ...]:
        """What it can be asked: what it says, as far as the hub's grant goes, since it may say anything."""
        if self.link is None or self.claims is None:
            return ()
        return tuple(id for id in self.link.operations if id in self.claims.operations)


class DirectPeers:
    """All of them. ``dial`` makes a connection, ``changed`` is told when something else can be called than before."""

    def __init__(
        self,
        link: Link,
        calls: CallClient,
        *,
        dial: Callable[[DirectPeer], None],
        on_change: Callable[[], None],
    ) -> None:
        self._link, self._calls = link, calls
        self._dial, self._on_change = dial, on_change
        self.counts: Counter[str] = Counter()
        """Grants ``refused_...`` by their reason, and connections that the hub has ended (``cut``)."""
        self.stopping = False
        self.hub_introduces = False
        """Whether the hub makes introductions, and knows ``again``."""
        self.by_id: dict[str, DirectPeer] = {}
        self._revoked: dict[str, float] = {}
        """Whom the hub took back, and when the last of its grants ends."""
        self._hubs: tuple[str, ...] = ()
        self._hub_time, self._hub_time_at = 0.0, 0.0

    @property
    def own_node_id(self) -> str:
        return self._link.endpoint.node_id if self._link.endpoint is not None else ""

    def find(self, spoke: str) -> list[DirectPeer]:
        """By name or NodeId."""
        return [one for one in self.by_id.values() if spoke in (one.node_id, one.name)]

    def is_current(self, peer: DirectPeer) -> bool:
        """Whether it is still one of them."""
        return self.by_id.get(peer.node_id) is peer

    def has_capacity(self, node_id: str, *, shortcut: bool) -> bool:
        return node_id in self.by_id or len(self.by_id) < (MAX_SHORTCUTS if shortcut else MAX_PEERS)

    # The hub.

    def on_hub_up(self, hub: Registration, node_id: str) -> None:
        """It is told with whom there are connections, so that it can say who of them must not be."""
        self._hubs = tuple(dict.fromkeys((node_id, *hub.hubs)))
        self.hub_introduces = DIRECT in hub.capabilities
        if self.hub_introduces and self.by_id:
            self._link.control("hub.introduced", {"with": list(self.by_id)})
        for peer in list(self.by_id.values()):
            if peer.wanted:
                self._renew_in(peer, self._link.rng.uniform(0, RENEWAL_SPREAD))

    def on_introduce(self, detail: Any) -> None:
        """Somebody may call us directly, or must not any more."""
        said = parse_introduction(detail)
        if said.grant is None:
            self.revoke(said.node_id, f"the hub says that this is over: {said.reason}")
            return
        self._set_hub_time(said.now)
        try:
            until = self._check_introduction(said)
        except BadGrant as error:
            self.counts[f"refused_{error.reason}"] += 1
            self._link.control("hub.introduced", {"ref": said.ref, "refused": str(error)})
            return
        self._revoked.pop(said.node_id, None)
        peer = self._add_or_update(said)
        peer.inbound_until, peer.calls_by_shortcut, peer.left_hub = max(peer.inbound_until, until), said.shortcut, False
        self._update_allow_list()
        self._link.control("hub.introduced", {"ref": said.ref, **self.own_addresses()})
        self.check_grants(peer)
        self._link.clock.call_later(HEAD_START, self._dial, peer)

    def _check_introduction(self, said: Introduction) -> int:
        """Until when its grant counts. BadGrant says why this introduction is not taken."""
        if not self._link.options.introduced:
            raise BadGrant("takes_none", "it takes no introductions (SpokeOptions.direct)")
        if self.stopping:
            raise BadGrant("stopping", "it is about to stop")
        if not self.has_capacity(said.node_id, shortcut=said.shortcut):
            raise BadGrant("limit", f"it has {len(self.by_id)} direct connections, which is the limit")
        return self.verify_grant(said.grant, caller=said.node_id).until

    async def introduce(self, spoke: str, timeout: float) -> DirectPeer:
        """Asks the hub. CallError is its refusal, or the other spoke's."""
        if self._link.transport is None:
            raise Closed("the spoke was closed, or has not started")
        if self._link.endpoint is None:
            raise Unreachable("direct connections need iroh; calls go by way of the hub")
        if not self._link.up or not self.hub_introduces:
            raise ExecutionFailed("there is no hub now that makes introductions", retryable=not self._link.up)
        if len(self.by_id) >= MAX_PEERS and not self.find(spoke):
            raise ExecutionFailed(f"{MAX_PEERS} direct connections are the limit", retryable=True)
        input = {"spoke": spoke, **self.own_addresses()}
        said = parse_introduction(await self._calls.call("hub.introduce", input, timeout=timeout, parent=None))
        return self.accept_grant(said, explicit=True)

    def accept_grant(self, said: Introduction, *, explicit: bool = False) -> DirectPeer:
        """The hub lets this spoke call another, which is dialled if need be. ExecutionFailed."""
        self._set_hub_time(said.now)
        try:
            claims = read(said.grant, self._hubs, ext.verify)
            check(claims, caller=self.own_node_id, callee=said.node_id, now=self.hub_time())
        except BadGrant as error:
            raise ExecutionFailed(f"the hub gave a grant that does not count: {error}") from None
        peer = self._add_or_update(said)
        peer.grant, peer.claims, peer.failure = said.grant, claims, None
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
        """Returns when it can be asked something. Raises what stands in the way: Refused, Unreachable."""
        while not peer.usable:
            if not self.is_current(peer):
                raise peer.failure or Refused(f"{peer} is not to be connected with any more")
            if peer.failure is not None and not peer.token and peer.link is None:
                raise peer.failure
            await peer.change.wait()

    def own_addresses(self) -> dict[str, Any]:
        endpoint = self._link.endpoint
        assert endpoint is not None
        return {"addrs": endpoint.addrs()[:MAX_ADDRS], "relays": endpoint.relay_urls()[:MAX_RELAYS]}

    # Grants.

    def verify_grant(self, grant: Any, *, caller: str) -> Claims:
        """What a grant says, if ``caller`` may show it here now. BadGrant."""
        claims = read(grant, self._hubs, ext.verify)
        check(claims, caller=caller, callee=self.own_node_id, now=self.hub_time())
        return claims

    def _set_hub_time(self, now: float) -> None:
        self._hub_time, self._hub_time_at = now, self._link.clock.monotonic()

    def hub_time(self) -> float:
        """The hub's clock in milliseconds, as it was last told: grants are by that."""
        if not self._hub_time:
            return self._link.clock.time() * 1000
        return self._hub_time + (self._link.clock.monotonic() - self._hub_time_at) * 1000

    # Who is one of them.

    def _add_or_update(self, said: Introduction) -> DirectPeer:
        peer = self.by_id.get(said.node_id) or self.by_id.setdefault(said.node_id, DirectPeer(said.node_id))
        peer.name, peer.addrs, peer.relays = said.name or peer.name, said.addrs, said.relays
        return peer

    def add_from_grant(self, node_id: str, claims: Claims) -> bool:
        """One that brings a grant, of which the hub has not told us. False: there is no room, or it was cut."""
        if len(self.by_id) >= MAX_PEERS or claims.until <= self._revoked.get(node_id, 0):
            return False
        peer = self.by_id[node_id] = DirectPeer(node_id)
        peer.inbound_until = claims.until
        self.check_grants(peer)
        return True

    def _update_allow_list(self) -> None:
        """Lets those in that were introduced, and whoever may be let in anyway."""
        if (endpoint := self._link.endpoint) is not None:
            endpoint.admit(open=self._link.options.accept, allow=list(self.by_id), deny=[])

    def drop(self, peer: DirectPeer, code: int, reason: str) -> None:
        """It is none any more, and has no connection."""
        self.by_id.pop(peer.node_id, None)
        peer.wanted, peer.grant, peer.claims = False, None, None
        peer.failure = peer.failure or Refused(reason, close_code=code, reason=reason)
        peer.stop()
        if peer.link is not None:
            peer.link.close(code, reason)
        # Not at once: that would end the connection before the other side has heard why.
        self._link.clock.call_later(CLOSE_LINGER, self._update_allow_list)
        peer.signal()

    def revoke(self, node_id: str, reason: str) -> None:
        """It must not call here any more, whatever grant it shows, unless the hub introduces it anew."""
        if (peer := self.by_id.get(node_id)) is not None:
            theirs = peer.link.peer_claims if peer.link is not None else None
            self._revoked[node_id] = max(peer.inbound_until, theirs.until if theirs is not None else 0)
            self.counts["cut"] += 1
            self.drop(peer, CloseCode.BANNED, reason)
        if len(self._revoked) > MAX_REVOKED:
            del self._revoked[min(self._revoked, key=self._revoked.__getitem__)]

    # Time.

    def keep_connected(self, peer: DirectPeer) -> None:
        """Its grant is to be renewed, and its connection made again, until it is dropped."""
        peer.wanted, peer.attempt = True, 0
        if peer.claims is not None:
            peer.renew_at = peer.claims.until - peer.claims.lifetime_ms / 2
        self.check_grants(peer)

    def renew_after_backoff(self, peer: DirectPeer, attempt: int = 0) -> None:
        """Schedule a new introduction to ``peer`` after the backoff for ``attempt`` earlier retries."""
        self._renew_in(peer, backoff_delay(self._link.rng.uniform, attempt, INITIAL_BACKOFF, MAX_BACKOFF))

    def _renew_in(self, peer: DirectPeer, seconds: float) -> None:
        peer.renew_at = self.hub_time() + seconds * 1000
        self.check_grants(peer)

    def check_grants(self, peer: DirectPeer) -> None:
        """What is over ends, what will be soon is renewed. Comes again when there is something to do."""
        if not self.is_current(peer):
            return
        now, link = self.hub_time(), peer.link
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
            self._start_renewal(peer)
        if peer.timer is not None:
            peer.timer.cancel()
        dues = (mine, theirs, peer.renew_at if peer.wanted else math.inf)
        due = min((due for due in dues if due > now), default=math.inf)
        if due < math.inf:
            seconds = max(due - now, 1.0) / 1000
            peer.timer = self._link.clock.call_later(seconds, self.check_grants, peer)

    def _start_renewal(self, peer: DirectPeer) -> None:
        """For a new grant, and for a connection if there is none."""
        peer.renew_at = math.inf
        if peer.renewal is None:
            peer.renewal = asyncio.create_task(self._renew(peer), name=f"broker-direct-{peer}")

    async def _renew(self, peer: DirectPeer) -> None:
        """The last grant counts to its end, also while there is no hub to ask."""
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
