"""A spoke's machine for the swarm of one topic: whether it is in it, whether it hears it, and what the hub is told.

Rules:
1. A spoke hears a swarm when it has a neighbour there, and has heard a hub's heartbeat `SETTLED` times since the last
   neighbour came: the tree around it has settled then, and brings what is published at once. Only then it says
   `joined`, upon which the hub stops feeding it by stream, and only then it publishes there.
2. It takes that back when it has heard nothing for `SILENT`, no hub for `UNBEATEN` (what others send does not prove
   that the hub's half of the swarm is heard), or had no neighbour for `ALONE`. It says so first and then subscribes
   again with its positions, so that the stream begins where the swarm ended. Then it asks for fresh bootstrap.
3. Another id is another generation. The old one is kept until the new one is heard, for `MOVE` at most.
4. That it was overrun it says with its membership, once in `LAG_EVERY`: the hub narrows the authors' windows.
5. While the hub is away nobody can be asked: the swarm goes on among whoever is there and is heard with the first word,
   and peers heard of before are the bootstrap.
6. Who hears the swarm and is told of it again (other authors, say) joins no more peers: each join moves the neighbours
   of others, and what is sent meanwhile comes late. A hub that was away is joined, since nobody is its neighbour.
7. A hub that names a `Told.mode` watches its members' progress, and sends no heartbeats in an idle swarm: silence means
   nothing then. Unless such a hub is among the bootstrap, only other spokes count as neighbours.
8. A spoke that is told to stay in reserve leaves the swarm, says so, and joins it only while the hub is away.

Not here: the wire, addresses, what is sent in a swarm, and clocks. ``jitter`` draws from 0 to 1.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from broker.protocol.messages import Mode

__all__ = [
    "Dismissed",
    "Effect",
    "Event",
    "GossipRequested",
    "HeartbeatReceived",
    "HubDown",
    "HubUp",
    "Invited",
    "JoinPeers",
    "JoinSwarm",
    "LeaveSwarm",
    "Membership",
    "MembershipTick",
    "MessageReceived",
    "NeighbourChanged",
    "Overrun",
    "Resubscribe",
    "SendState",
    "SwarmRefused",
]

HEARTBEATS_TO_JOIN: Final = 2
"""Heartbeats after the last neighbour: plumtree sends by all new neighbours and drops those that bring a thing for the
second time. A flood in that moment drops too many, and then what comes is half a second late (docs/decisions/0006)."""
NEIGHBOUR_RESET_PERIOD: Final = 5.0
"""Seconds of a swarm in which a new neighbour counts. A swarm that many join has never done with neighbours."""
SILENCE_TIMEOUT: Final = 5.0
"""Seconds without a word; the hub sends a heartbeat every two, and more while spokes join."""
HEARTBEAT_TIMEOUT: Final = 7.0
"""Seconds without a heartbeat, while others are heard: three of them."""
ISOLATION_TIMEOUT: Final = 1.0
"""Seconds without a neighbour: one that was lost is replaced in less."""
MIGRATION_TIMEOUT: Final = 3.0
"""Seconds for a new generation to be heard, before the stream takes over."""
BOOTSTRAP_REQUEST_INTERVAL: Final = 2.0
"""Seconds between questions for bootstrap; up to a half more by jitter, since all are silent at once."""
OVERRUN_REPORT_INTERVAL: Final = 0.2
"""Seconds between words that it was overrun: one wave counts as one (protocol/gossip/pacing.py)."""
MAX_RETRY_CONTACTS: Final = 2
"""The number of the hub's contacts that a spoke uses when it retries a join. Each join moves five neighbours."""
MAX_KNOWN_PEERS: Final = 32
"""Peers to join by way of while the hub is away."""


@dataclass(frozen=True, slots=True)
class Invited:
    """``topic.swarm`` with an id: to be joined, or by a known id fresh bootstrap. Peers and hubs are NodeIds."""

    id: str
    generation: int
    bootstrap: tuple[str, ...]
    hubs: tuple[str, ...]
    mode: Mode | None = None
    reserve: bool = False


@dataclass(frozen=True, slots=True)
class Dismissed:
    """``topic.swarm`` without an id; or the program wants the topic by stream alone."""


@dataclass(frozen=True, slots=True)
class GossipRequested:
    """The program wants this topic to have a swarm."""


@dataclass(frozen=True, slots=True)
class SwarmRefused:
    """The hub will have none for this topic."""


@dataclass(frozen=True, slots=True)
class NeighbourChanged:
    """A neighbour has come or gone."""

    id: str
    node_id: str
    up: bool


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """Anything checked came from the swarm."""

    id: str


@dataclass(frozen=True, slots=True)
class HeartbeatReceived:
    """A hub's heartbeat came."""

    id: str


@dataclass(frozen=True, slots=True)
class Overrun:
    """Gossip overran this program."""

    id: str


@dataclass(frozen=True, slots=True)
class HubUp:
    """The connection to the hub is there, and the subscriptions are made."""


@dataclass(frozen=True, slots=True)
class HubDown:
    """It is gone."""


@dataclass(frozen=True, slots=True)
class MembershipTick:
    """Time has passed."""


Event = (
    Invited
    | Dismissed
    | GossipRequested
    | SwarmRefused
    | NeighbourChanged
    | MessageReceived
    | HeartbeatReceived
    | Overrun
    | HubUp
    | HubDown
    | MembershipTick
)


@dataclass(frozen=True, slots=True)
class JoinSwarm:
    """Join the swarm ``id`` by way of these peers."""

    id: str
    bootstrap: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class JoinPeers:
    """More peers of a swarm that was joined."""

    id: str
    bootstrap: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LeaveSwarm:
    """Leave it."""

    id: str


@dataclass(frozen=True, slots=True)
class SendState:
    """``topic.swarm`` to the hub."""

    generation: int
    joined: bool
    neighbours: int
    want: bool = False
    lagged: bool = False
    linked: bool = False
    pin: bool = False


@dataclass(frozen=True, slots=True)
class Resubscribe:
    """Subscribe again with positions: from here on the stream counts."""


Effect = JoinSwarm | JoinPeers | LeaveSwarm | SendState | Resubscribe


class _Generation:
    """One generation."""

    __slots__ = (
        "bootstrap",
        "generation",
        "heartbeat_at",
        "heartbeats",
        "hubs",
        "id",
        "isolated_since",
        "managed",
        "needs_spoke",
        "neighbours",
        "received_at",
        "since",
    )  # fmt: skip

    def __init__(self, invitation: Invited, now: float) -> None:
        self.id, self.generation = invitation.id, invitation.generation
        self.bootstrap: tuple[str, ...] = ()
        self.hubs = invitation.hubs
        self.managed = self.needs_spoke = False
        """Whether the hub watches its members, and whether it alone is no neighbour that counts (rule 7)."""
        self.neighbours: dict[str, None] = {}
        self.since = now
        self.isolated_since: float | None = now
        self.received_at: float | None = None
        self.heartbeat_at = now
        self.heartbeats = 0
        """Heartbeats since the last neighbour came."""
        self.on_invitation(invitation, now)

    @property
    def linked(self) -> bool:
        """Whether a neighbour is another spoke."""
        return any(node_id not in self.hubs for node_id in self.neighbours)

    @property
    def is_isolated(self) -> bool:
        """Whether it has no neighbour that counts."""
        return not (self.linked if self.needs_spoke else self.neighbours)

    def is_receiving(self, *, hub_connected: bool) -> bool:
        """``hub``: whether it is there to send heartbeats."""
        heard = self.heartbeats >= HEARTBEATS_TO_JOIN if hub_connected else self.received_at is not None
        return heard and not self.is_isolated

    def on_heartbeat(self, now: float) -> None:
        self.heartbeat_at = now
        self.heartbeats += 1

    def on_neighbour(self, node_id: str, up: bool, now: float) -> None:
        if up:
            self.neighbours[node_id] = None
            if now < self.since + NEIGHBOUR_RESET_PERIOD:
                self.heartbeats = 0
            others = [peer for peer in self.bootstrap if peer != node_id]
            self.bootstrap = (*others, node_id)[-MAX_KNOWN_PEERS:]
        else:
            self.neighbours.pop(node_id, None)
        self._update_isolation(now)

    def on_invitation(self, invitation: Invited, now: float) -> None:
        fresh = [peer for peer in invitation.bootstrap if peer not in self.bootstrap]
        self.bootstrap, self.hubs = (*self.bootstrap, *fresh)[-MAX_KNOWN_PEERS:], invitation.hubs
        self.managed = invitation.mode is not None
        self.needs_spoke = self.managed and not any(peer in invitation.hubs for peer in invitation.bootstrap)
        self._update_isolation(now)

    def _update_isolation(self, now: float) -> None:
        if not self.is_isolated:
            self.isolated_since = None
        elif self.isolated_since is None:
            self.isolated_since = now

    def expires_at(self) -> float | None:
        """When it counts as not heard any more, if nothing happens."""
        dues = [] if self.isolated_since is None else [self.isolated_since + ISOLATION_TIMEOUT]
        if not self.managed:
            heard = self.since if self.received_at is None else self.received_at
            dues += [heard + SILENCE_TIMEOUT, self.heartbeat_at + HEARTBEAT_TIMEOUT]
        return min(dues, default=None)


class Membership:
    """See the module."""

    def __init__(self, jitter: Callable[[], float]) -> None:
        self._jitter = jitter
        self._current: _Generation | None = None
        self._next: _Generation | None = None
        self._hub_connected = False
        self._request_at = 0.0
        self._overrun_at = float("-inf")
        self._hub_returned = False
        """The hub was away, and has not told of the swarm since."""
        self.joined = False
        """The hub was told that the swarm is heard, and it is."""
        self.wanted = False
        """A program asked for a swarm."""
        self.mode: Mode | None = None
        """The swarm's mode, as the hub last announced it."""
        self._reserve: Invited | None = None

    # -- what is known

    @property
    def idle(self) -> bool:
        """Nothing is left to do: the machine can be thrown away."""
        return self._current is None and not self.wanted and self._reserve is None

    @property
    def in_reserve(self) -> bool:
        """Whether the hub has told this spoke to stay on the stream."""
        return self._reserve is not None

    @property
    def ids(self) -> tuple[str, ...]:
        """The swarms to publish in: the one that is heard, and the next generation if somebody is there already. While
        the hub is away a neighbour is enough: there is no better way, and silence may have come from the hub's end."""
        if self._current is None or not self._current.neighbours or (self._hub_connected and not self.joined):
            return ()
        moving = self._next
        return (self._current.id,) if moving is None or not moving.neighbours else (self._current.id, moving.id)

    @property
    def neighbours(self) -> int:
        return len(self._current.neighbours) if self._current is not None else 0

    @property
    def _needs_bootstrap(self) -> bool:
        """Whether the hub is asked for bootstrap from time to time."""
        return not self.joined and self._reserve is None and (self._current is not None or self.wanted)

    def next_due(self) -> float | None:
        """When a `Tick` has something to do."""
        if self._hub_connected:
            dues = [self._next.since + MIGRATION_TIMEOUT] if self._next is not None else []
            if self.joined and self._current is not None:
                dues += [] if (lost_at := self._current.expires_at()) is None else [lost_at]
            elif self._needs_bootstrap:
                dues.append(self._request_at)
            return min(dues, default=None)
        if self._current is None or self._current.isolated_since is None:
            return None
        return max(self._request_at, self._current.isolated_since + ISOLATION_TIMEOUT)

    # -- what happens

    def handle(self, event: Event, now: float) -> list[Effect]:
        match event:
            case MessageReceived(id):
                return self._on_message(id, now, is_heartbeat=False)
            case HeartbeatReceived(id):
                return self._on_message(id, now, is_heartbeat=True)
            case Overrun(id):
                return self._on_overrun(id, now)
            case NeighbourChanged(id, node_id, up):
                return self._on_neighbour(id, node_id, up, now)
            case Invited():
                return self._on_invitation(event, now)
            case Dismissed():
                return self._on_dismissed()
            case GossipRequested():
                return self._on_gossip_requested(now)
            case SwarmRefused():
                self.wanted = False
                return []
            case HubUp():
                return self._on_hub_up(now)
            case HubDown():
                return self._on_hub_down(now)
            case MembershipTick():
                return self._on_tick(now)

    def _on_message(self, id: str, now: float, *, is_heartbeat: bool) -> list[Effect]:
        for swarm in (self._current, self._next):
            if swarm is not None and swarm.id == id:
                swarm.received_at = now
                if is_heartbeat:
                    swarm.on_heartbeat(now)
        return self._check_joined(now)

    def _on_overrun(self, id: str, now: float) -> list[Effect]:
        """Of a swarm that is not heard there is nothing to say: its events come by stream."""
        known = self._current is not None and self._current.id == id
        if not (self._hub_connected and self.joined and known) or now < self._overrun_at + OVERRUN_REPORT_INTERVAL:
            return []
        self._overrun_at = now
        return [self._state_message(lagged=True)]

    def _on_neighbour(self, id: str, node_id: str, up: bool, now: float) -> list[Effect]:
        linked = self._linked
        for swarm in (self._current, self._next):
            if swarm is not None and swarm.id == id:
                swarm.on_neighbour(node_id, up, now)
        return self._check_joined(now) or (
            [self._state_message()] if self._hub_connected and self._linked and not linked else []
        )

    @property
    def _linked(self) -> bool:
        """Whether the newest generation has another spoke as a neighbour, for a hub that wants to know."""
        swarm = self._next or self._current
        return swarm is not None and swarm.managed and swarm.linked

    def _check_joined(self, now: float) -> list[Effect]:
        """Whether a swarm is heard now that was not."""
        if self._next is not None and self._next.is_receiving(hub_connected=self._hub_connected):
            assert self._current is not None
            old, self._current, self._next = self._current, self._next, None
            return [*self._report_joined(now), LeaveSwarm(old.id)]
        if (
            self._current is not None
            and self._current.is_receiving(hub_connected=self._hub_connected)
            and not self.joined
        ):
            return self._report_joined(now)
        return []

    def _report_joined(self, now: float) -> list[Effect]:
        assert self._current is not None
        self.joined = True
        self._current.heartbeat_at = max(self._current.heartbeat_at, now)  # from here on heartbeats are due
        return [self._state_message()] if self._hub_connected else []

    def _state_message(self, *, want: bool = False, lagged: bool = False) -> SendState:
        swarm = self._current or self._reserve
        generation, pin = 0 if swarm is None else swarm.generation, self.wanted and self.mode is not None
        return SendState(generation, self.joined, self.neighbours, want, lagged, self._linked, pin)

    def _on_invitation(self, invitation: Invited, now: float) -> list[Effect]:
        returned, self._hub_returned = (
            self._hub_returned and invitation.mode is None,
            False,
        )  # a managing hub joins by itself
        self.mode, self._reserve = invitation.mode, invitation if invitation.reserve else None
        if invitation.reserve:
            left = (
                [replace(self._state_message(), joined=False, linked=False)]
                if self.joined and self._hub_connected
                else []
            )
            return [*left, *self._drop_swarms()]
        for swarm in (self._current, self._next):
            if swarm is not None and swarm.id == invitation.id:
                swarm.on_invitation(invitation, now)
                swarm.generation = invitation.generation
                there = self.joined and swarm is self._current and not swarm.is_isolated and not returned
                peers: list[Effect] = (
                    []
                    if there
                    else [
                        JoinPeers(
                            invitation.id,
                            invitation.bootstrap[:MAX_RETRY_CONTACTS] if swarm.needs_spoke else invitation.bootstrap,
                        )
                    ]
                )
                return peers + self._cancel_migration(swarm)
        found: list[Effect] = []
        fresh = _Generation(invitation, now)
        if self.joined:
            found += [LeaveSwarm(self._next.id)] if self._next is not None else []
            self._next = fresh
        else:
            found += [LeaveSwarm(swarm.id) for swarm in (self._current, self._next) if swarm is not None]
            self._current, self._next = fresh, None
            self._schedule_request(now)
        return [*found, JoinSwarm(invitation.id, invitation.bootstrap)]

    def _cancel_migration(self, swarm: _Generation) -> list[Effect]:
        """The hub names the generation that is heard, so there is none to move to."""
        if swarm is self._current and self._next is not None:
            other, self._next = self._next, None
            return [LeaveSwarm(other.id)]
        return []

    def _drop_swarms(self) -> list[Effect]:
        """Leaves every generation; the stream goes on where the swarm ended."""
        again: list[Effect] = [Resubscribe()] if self.joined and self._hub_connected else []
        left = [LeaveSwarm(swarm.id) for swarm in (self._current, self._next) if swarm is not None]
        self.joined, self._current, self._next = False, None, None
        return [*again, *left]

    def _on_dismissed(self) -> list[Effect]:
        told = replace(self._state_message(), joined=False, linked=False, pin=False)
        self.mode = self._reserve = None
        return [told, *self._drop_swarms()] if self._hub_connected else self._drop_swarms()

    def _on_gossip_requested(self, now: float) -> list[Effect]:
        self.wanted = True
        if self._hub_connected and self.mode in ("hub", "standby"):
            return [self._state_message(want=not self.joined)]
        if not self._hub_connected or not self._needs_bootstrap or now < self._request_at:
            return []
        return self._request_bootstrap(now)

    def _request_bootstrap(self, now: float) -> list[Effect]:
        self._schedule_request(now)
        return [self._state_message(want=True)]

    def _schedule_request(self, now: float) -> None:
        self._request_at = now + BOOTSTRAP_REQUEST_INTERVAL * (1.0 + self._jitter() / 2)

    def _on_hub_down(self, now: float) -> list[Effect]:
        self._hub_connected = False
        reserve, self._reserve = self._reserve, None
        if reserve is None or reserve.mode == "standby":
            return []
        self._current = _Generation(reserve, now)
        self._schedule_request(now)
        return [JoinSwarm(reserve.id, reserve.bootstrap)]

    def _on_hub_up(self, now: float) -> list[Effect]:
        self._hub_connected = self._hub_returned = True
        if self._current is None:
            return self._request_bootstrap(now) if self.wanted else []
        self.joined = self.joined and not self._current.is_isolated
        if not self.joined:
            return self._request_bootstrap(now)
        self._current.heartbeat_at, self._current.received_at = now, now  # it was not there to be heard
        return [self._state_message()]

    def _on_tick(self, now: float) -> list[Effect]:
        if not self._hub_connected:
            return self._rejoin_without_hub(now)
        if self._next is not None and now >= self._next.since + MIGRATION_TIMEOUT:
            assert self._current is not None
            old, self._current, self._next = self._current, self._next, None
            return [*self._fall_back_to_stream(now), LeaveSwarm(old.id)]
        lost_at = self._current.expires_at() if self.joined and self._current is not None else None
        if lost_at is not None and now >= lost_at:
            return self._fall_back_to_stream(now)
        if self._needs_bootstrap and now >= self._request_at:
            return self._request_bootstrap(now)
        return []

    def _fall_back_to_stream(self, now: float) -> list[Effect]:
        """The swarm is not heard any more."""
        assert self._current is not None
        was, self.joined = self.joined, False
        self._current.received_at, self._current.heartbeats = None, 0
        return [*self._request_bootstrap(now), Resubscribe()] if was else self._request_bootstrap(now)

    def _rejoin_without_hub(self, now: float) -> list[Effect]:
        swarm, due = self._current, self.next_due()
        if swarm is None or due is None or now < due:
            return []
        self._schedule_request(now)
        return [JoinPeers(swarm.id, swarm.bootstrap)]
