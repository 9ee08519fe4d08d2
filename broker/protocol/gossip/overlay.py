"""The hub's state machine for one topic's gossip swarm: who is invited, who has joined, and so no longer needs its own
copy of the events from the hub (its *stream*).

Rules:
1. A spoke is sent an `Invite` when it is admitted, when the generation, the allow lists or the mode change, and when it
   asks for bootstrap peers. The invitation names other spokes, preferably joined ones. It names the hub too while the
   swarm has at most `SMALL_SWARM_SIZE` members, or if the spoke is a legacy one. Otherwise the spoke can join only
   through another spoke, so that the hub's few neighbours are spokes that can forward.
2. A spoke that reports having joined the current generation keeps its stream for `STREAM_OVERLAP`, so that no event in
   flight is missed; then `StopStream` follows. Its stream resumes as soon as it reports that it is no longer joined.
3. A ban starts a new generation. Stopped streams stay stopped during the migration, for at most `MIGRATION_TIMEOUT`,
   and resume for members that have not joined by then. Meanwhile the hub is in both generations.
4. When the topic returns to streams (`EndSwarm`), every member is dismissed. Its stream resumes when it has left, or
   after `MIGRATION_TIMEOUT`.
5. A spoke that fails to join in `MAX_JOIN_ATTEMPTS`, or that lags (`MemberLagged`), is put *in reserve*: it is served
   by stream and joins only while it has no hub. It is invited again after a growing `REJOIN_BACKOFF`. A spoke that only
   publishes is in reserve unless the mode is "gossip". In the mode "standby" no stream is stopped.
6. A slow member's stream resumes when it reports that it has left, or after `MIGRATION_TIMEOUT`. It then subscribes
   from its position; newer events sent before that would fill its slow link ahead of those that it lacks.

Invariant: a spoke whose stream is stopped receives the current generation, or received a swarm a moment ago. Every
other spoke is served by stream. A ``peer`` is a connection, and a NodeId may have several.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from broker.protocol.messages import Mode

__all__ = [
    "Admit",
    "AllowListsChanged",
    "Banned",
    "BootstrapRequested",
    "Dismiss",
    "Effect",
    "EndSwarm",
    "Event",
    "InviteToSwarm",
    "JoinGeneration",
    "Joined",
    "LeaveGeneration",
    "Linked",
    "MemberDisconnected",
    "MemberLagged",
    "ModeChanged",
    "NotJoined",
    "Overlay",
    "OverlayTick",
    "ResumeStream",
    "Revoke",
    "StopStream",
    "SwarmFinished",
]

BOOTSTRAP_PEERS: Final = 2
"""The number of existing members, besides the hub, through which an invited spoke joins a gossip swarm. The hub itself
joins through as many.

Each one forwards the join to others, which all drop a neighbour for the newcomer. With more, spokes that arrive
together lose neighbours faster than they find them (docs/decisions/0006).
"""
CANDIDATE_PEERS: Final = 5
"""The number of spokes that an invitation to a gossip swarm offers as bootstrap peers if it does not offer the hub.

The spoke tries two, and the others if those fail.
"""
BOOTSTRAP_POOL_SIZE: Final = 64
"""The number of a gossip swarm's most recently joined members from which the hub draws bootstrap peers for
newcomers."""
STREAM_OVERLAP: Final = 0.5
"""Seconds for which the hub keeps sending a topic's events to a spoke that has just joined the topic's gossip swarm.

Its neighbours need some round trips to add it to their broadcast trees.
"""
MIGRATION_TIMEOUT: Final = 10.0
"""Seconds that the hub gives a gossip swarm's members to move to a replacement swarm, or back to delivery by the hub.

A spoke dials new neighbours within 5 s.
"""
CONVERGENCE_TIMEOUT: Final = 10.0
"""Seconds within which a spoke invited to a gossip swarm is expected to have joined, if it can join at all."""
MIN_INVITATION_INTERVAL: Final = 1.0
"""The minimum seconds between the hub's answers to one spoke's requests for gossip bootstrap peers.

A correct spoke asks every two; this bounds the work that a faulty one can cause.
"""
SMALL_SWARM_SIZE: Final = 3
"""The largest size of a gossip swarm at which all members can be the hub's direct neighbours
(gossip_ext/src/gossip/protocol.rs)."""
MAX_JOIN_ATTEMPTS: Final = 3
"""The number of failed attempts to join a gossip swarm after which a spoke must back off, and is served by the hub
meanwhile.

After each backoff it gets one more attempt.
"""
JOIN_ATTEMPT_TIME: Final = 3.0
"""Seconds after its invitation to a gossip swarm in which a spoke is assumed to be still looking for neighbours."""
READY_RATIO: Final = 10
"""The ratio of joined subscribers to those still joining at which the hub considers a gossip swarm ready for use."""
REJOIN_BACKOFF: Final = (4.0, 16.0, 64.0, 256.0, 600.0)
"""Seconds before each new invitation to a gossip swarm, for a spoke that lagged in it or failed to join.

A slow member starts at the second value. A spoke that has been a member for as long as the last value starts again at
the first.
"""
MAX_INFORMED_NODES: Final = 20_000
"""The most NodeIds that the hub remembers as having been told a gossip swarm's secret id. Beyond that, every NodeId is
assumed to know it."""


@dataclass(frozen=True, slots=True)
class Admit:
    """An input to `Overlay`: a connection supports gossip and may read the topic, so it should be invited to the gossip
    swarm.

    ``subscribes`` is false if it only publishes. ``kind`` is "released" for a legacy spoke (without the capability
    ``gossip/2``), "spoke" for a current one, or "hub".
    """

    peer: int
    node_id: str
    subscribes: bool
    kind: Literal["released", "spoke", "hub"] = "released"


@dataclass(frozen=True, slots=True)
class Linked:
    """An input to `Overlay`: a spoke reports that it has another spoke as a gossip neighbour."""

    peer: int


@dataclass(frozen=True, slots=True)
class MemberLagged:
    """A notification that a member of a gossip swarm has fallen behind the topic's events.

    ``slow`` is True if the member receives events too slowly, and False if it receives none. progress.py detects both.
    """

    peer: int
    slow: bool


@dataclass(frozen=True, slots=True)
class ModeChanged:
    """An input to `Overlay`: the source of the gossip swarm's events has changed to nobody ("standby"), the hub ("hub")
    or the publishers ("gossip")."""

    mode: Mode


@dataclass(frozen=True, slots=True)
class Joined:
    """An input to `Overlay`: a peer reports that it has joined the gossip swarm numbered ``generation`` and receives
    its messages."""

    peer: int
    generation: int


@dataclass(frozen=True, slots=True)
class NotJoined:
    """An input to `Overlay`: a peer reports that the gossip swarm's messages do not reach it."""

    peer: int


@dataclass(frozen=True, slots=True)
class BootstrapRequested:
    """An input to `Overlay`: a connection asks for new peers through which to join the gossip swarm."""

    peer: int


@dataclass(frozen=True, slots=True)
class Revoke:
    """An input to `Overlay`: a connection has unsubscribed from the topic, and should leave its gossip swarm."""

    peer: int


@dataclass(frozen=True, slots=True)
class MemberDisconnected:
    """An input to `Overlay`: a gossip swarm member's connection to the hub has closed. The spoke may still be in the
    swarm."""

    peer: int


@dataclass(frozen=True, slots=True)
class Banned:
    """An input to `Overlay`: these NodeIds are banned, and must no longer receive the topic by gossip."""

    node_ids: frozenset[str]
    generation: int
    """The serial number for the new gossip swarm that shuts out the banned NodeIds.

    Unless the cluster has ``agreed`` on it, the hub starts that swarm only if a banned NodeId may know the current
    one's secret id.
    """
    agreed: bool = False
    """Whether the cluster has already replaced the topic's gossip swarm because of this ban.

    The hub must then replace it too, even if it told no banned NodeId about the current one.
    """


@dataclass(frozen=True, slots=True)
class AllowListsChanged:
    """An input to `Overlay`: the list of publishers allowed in the gossip swarm, or of the hubs that may sign for
    others, has changed."""


@dataclass(frozen=True, slots=True)
class EndSwarm:
    """An input to `Overlay`: the topic returns to stream delivery by the hub, so all members should leave its gossip
    swarm."""


@dataclass(frozen=True, slots=True)
class OverlayTick:
    """A timer input to the hub's gossip swarm state machine: the time returned by `Overlay.next_due` has come."""


Event = (
    Admit
    | Joined
    | NotJoined
    | Linked
    | MemberLagged
    | BootstrapRequested
    | Revoke
    | MemberDisconnected
    | Banned
    | AllowListsChanged
    | ModeChanged
    | EndSwarm
    | OverlayTick
)


@dataclass(frozen=True, slots=True)
class InviteToSwarm:
    """An instruction from `Overlay` to invite a peer to the topic's gossip swarm, through the ``bootstrap`` NodeIds
    (``topic.swarm``).

    With ``reserve`` the spoke joins only while it has no hub.
    """

    peer: int
    bootstrap: tuple[str, ...]
    reserve: bool = False


@dataclass(frozen=True, slots=True)
class Dismiss:
    """An instruction from `Overlay` to tell a peer to leave the gossip swarm (``topic.swarm`` without an id)."""

    peer: int


@dataclass(frozen=True, slots=True)
class StopStream:
    """An instruction from `Overlay` to stop sending the topic to this connection by stream, since gossip now reaches
    it."""

    peer: int


@dataclass(frozen=True, slots=True)
class ResumeStream:
    """An instruction from `Overlay` that the hub send the topic's events to this peer itself again, instead of relying
    on gossip."""

    peer: int


@dataclass(frozen=True, slots=True)
class JoinGeneration:
    """An instruction from `Overlay` that the hub join the topic's gossip swarm numbered ``generation``."""

    generation: int


@dataclass(frozen=True, slots=True)
class LeaveGeneration:
    """An instruction from `Overlay` that the hub leave the topic's gossip swarm numbered ``generation``."""

    generation: int


@dataclass(frozen=True, slots=True)
class SwarmFinished:
    """A notice from `Overlay` that the gossip swarm has ended and all members have left, so the state machine can be
    discarded."""


Effect = InviteToSwarm | Dismiss | StopStream | ResumeStream | JoinGeneration | LeaveGeneration | SwarmFinished


class _OverlayMember:
    """The hub's record of one connection that has been admitted to a gossip swarm."""

    __slots__ = (
        "attempts",
        "converges_by",
        "hub_in_bootstrap",
        "invite_at",
        "invited_at",
        "joined_at",
        "joined_generation",
        "kind",
        "linked",
        "node_id",
        "resume_stream_at",
        "retry_at",
        "stop_stream_at",
        "stream_stopped",
        "strikes",
        "subscribes",
    )  # fmt: skip

    def __init__(self, admit: Admit) -> None:
        self.node_id, self.subscribes, self.kind = admit.node_id, admit.subscribes, admit.kind
        self.linked = False
        """Whether the gossip swarm member has reported another spoke as its neighbour."""
        self.hub_in_bootstrap = False
        """Whether the member's last invitation to the gossip swarm named the hub as a bootstrap peer."""
        self.attempts = self.strikes = 0
        """The member's failed attempts to join the gossip swarm since it last joined.

        ``strikes`` counts the times that it was suspended from the swarm, and selects its backoff.
        """
        self.retry_at: float | None = None
        """The time at which a spoke that was suspended from the gossip swarm, for lagging or failing to join, is
        invited again."""
        self.joined_generation = 0
        """The number of the gossip swarm (its generation) that the member reports having joined, or 0."""
        self.joined_at = 0.0
        """The time at which the member last reported having joined the gossip swarm."""
        self.invited_at = float("-inf")
        self.invite_at: float | None = None
        """The time of a deferred invitation to the gossip swarm, for a member that asked again too soon after the last
        one."""
        self.converges_by: float | None = None
        """The time by which the invited member should have joined the gossip swarm.

        Repeated invitations do not extend it, so a spoke that can never join does not keep the heartbeats fast.
        """
        self.stream_stopped = False
        self.stop_stream_at: float | None = None
        self.resume_stream_at: float | None = None
        """The latest time at which the hub resumes sending the topic itself to a member that was too slow for the
        gossip swarm."""


class Overlay:
    """The hub's state machine for the membership of one topic's gossip swarm. Pass inputs to `handle` and carry out the
    effects that it returns.

    Args:
        hub: This hub's NodeId.
        generation: The generation to start with, from 1.
        choose: Draws up to a given number of NodeIds at random, without repetition.
        inherited: Whether that generation was in use before, so that any NodeId may know its id.
    """

    def __init__(
        self,
        hub: str,
        generation: int,
        choose: Callable[[Sequence[str], int], list[str]],
        *,
        inherited: bool = False,
        mode: Mode = "gossip",
    ) -> None:
        self.mode: Mode = mode
        self._hub, self._choose = hub, choose
        self.generation = generation
        self.entered: list[int] = []
        """The serial numbers of the topic's gossip swarms that the hub is in, with the current one last.

        A ban replaces the swarm, and the hub is in both while the members move.
        """
        self.ending = False
        self._members: dict[int, _OverlayMember] = {}
        self._informed: set[str] = set()
        self._all_informed = inherited
        self._migration_deadline: float | None = None
        """The time by which the members must have moved to the replacement gossip swarm, or have left one that is
        ending."""

    def __len__(self) -> int:
        return len(self._members)

    def __contains__(self, peer: object) -> bool:
        return peer in self._members

    # -- queries

    def may_know_id(self, node_id: str) -> bool:
        """Return whether a NodeId may have been told the secret id of the current gossip swarm."""
        return self._all_informed or node_id in self._informed

    def informed(self) -> frozenset[str]:
        """Return the NodeIds that were told the id of the current gossip swarm. If there may be others, the result
        includes the empty string, which stands for them."""
        return frozenset((*self._informed, "") if self._all_informed else self._informed)

    def is_stream_stopped(self, peer: int) -> bool:
        """Return whether a connection gets the topic by gossip only."""
        return (member := self._members.get(peer)) is not None and member.stream_stopped

    def members(self) -> list[int]:
        """Return all connections admitted to the gossip swarm, whether or not they have joined it."""
        return list(self._members)

    def joined(self) -> list[int]:
        """Return the connections that have joined the topic's current gossip swarm."""
        return [peer for peer, member in self._members.items() if member.joined_generation == self.generation]

    @property
    def has_receivers(self) -> bool:
        """Whether any member receives messages from the topic's current or previous gossip swarm. If none does, events
        sent into it only delay heartbeats."""
        return any(member.joined_generation or member.stream_stopped for member in self._members.values())

    def kind(self, peer: int) -> str | None:
        """Return the kind of a gossip swarm member: "released" (a spoke without ``gossip/2``), "spoke" or "hub"; None
        if it is no member."""
        return None if (member := self._members.get(peer)) is None else member.kind

    def contacts(self) -> list[int]:
        """Return the gossip swarm members from which the hub should pick its own neighbours.

        These are the members that have another spoke as a neighbour or, if there are none, all that have joined.
        """
        return [peer for peer, member in self._members.items() if member.linked] or self.joined()

    @property
    def has_legacy_members(self) -> bool:
        """Whether an older spoke, without the capability ``gossip/2``, has joined the gossip swarm. Such a spoke leaves
        unless it receives regular heartbeats."""
        return any(member.kind == "released" and member.joined_generation for member in self._members.values())

    def is_forming(self, now: float) -> bool:
        """Return whether the gossip swarm is still forming, so that the hub should wait for more subscribers to join.

        That is so while more than one subscriber is joining for every `READY_RATIO` that have joined.
        """
        subscribers = [member for member in self._members.values() if member.subscribes]
        waiting = (
            member for member in subscribers if not member.joined_generation and (member.linked or not member.attempts)
        )
        joining = sum(member.converges_by is not None and now < member.converges_by for member in waiting)
        return joining * READY_RATIO > sum(bool(member.joined_generation) for member in subscribers)

    def is_converging(self, now: float) -> bool:
        """Return whether some spoke still needs heartbeats from the hub to finish joining the gossip swarm.

        Only spokes that the heartbeats can reach count.
        """
        waiting = (
            member
            for member in self._members.values()
            if member.joined_generation != self.generation and (member.linked or member.hub_in_bootstrap)
        )
        return any(member.converges_by is not None and now < member.converges_by for member in waiting)

    @property
    def subscriber_count(self) -> int:
        """The number of gossip swarm members that subscribe to the topic, and that the hub would otherwise serve by
        stream."""
        return sum(member.subscribes for member in self._members.values())

    def next_due(self) -> float | None:
        """Return when the gossip swarm's next timeout or deferred invitation is due, so that `handle` needs an
        `OverlayTick`; or None."""
        times = (
            at
            for member in self._members.values()
            for at in (member.stop_stream_at, member.resume_stream_at, member.invite_at, member.retry_at)
        )
        dues = [at for at in times if at is not None]
        if self._migration_deadline is not None:
            dues.append(self._migration_deadline)
        return min(dues, default=None)

    # -- inputs

    def begin(self) -> list[Effect]:
        """Start the topic's gossip swarm, and return the instruction for the hub to join it."""
        self.entered.append(self.generation)
        return [JoinGeneration(self.generation)]

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Apply one input to the hub's view of the gossip swarm, and return the actions that the caller must carry out,
        in order."""
        match event:
            case Admit():
                return self.admit([event], now)
            case Linked(peer):
                if (member := self._members.get(peer)) is not None and not self._in_reserve(member):
                    member.linked = True
                return []
            case MemberLagged(peer, slow):
                return self._suspend(peer, now, slow=slow) if peer in self._members and not self.ending else []
            case ModeChanged(mode):
                return self._change_mode(mode, now)
            case Joined(peer, generation):
                return self._on_joined(peer, generation, now)
            case NotJoined(peer):
                return self._on_not_joined(peer)
            case BootstrapRequested(peer):
                return self._on_bootstrap_requested(peer, now)
            case Revoke(peer):
                return self._revoke(peer)
            case MemberDisconnected(peer):
                return self._on_disconnected(peer)
            case Banned(node_ids, generation, settled):
                return self._on_banned(node_ids, generation, now, agreed=settled)
            case AllowListsChanged():
                return [] if self.ending else self._invite_all(list(self._members), now)
            case EndSwarm():
                return self._end(now)
            case OverlayTick():
                return self._on_tick(now)

    def admit(self, admitted: Sequence[Admit], now: float) -> list[Effect]:
        """Admit several connections to the gossip swarm together, so that each can be a bootstrap peer of any other."""
        if self.ending:
            return []
        small, new = len(self._members) <= SMALL_SWARM_SIZE, list[int]()
        for admit in admitted:
            if (member := self._members.get(admit.peer)) is None:
                self._members[admit.peer] = member = _OverlayMember(admit)
                member.invited_at = now
                new.append(admit.peer)
            elif admit.subscribes and not member.subscribes:
                new += [admit.peer] if self._in_reserve(member) else []
                member.subscribes = True
                if member.joined_generation == self.generation:
                    member.stop_stream_at = now + STREAM_OVERLAP
        if small and len(self._members) > SMALL_SWARM_SIZE:  # only those that forward may stay beside the hub
            new += [
                peer for peer, member in self._members.items() if member.hub_in_bootstrap and member.kind == "spoke"
            ]
        return self._invite_all(new, now)

    def _on_joined(self, peer: int, generation: int, now: float) -> list[Effect]:
        member = self._members.get(peer)
        if member is None:
            return []
        if generation != self.generation or self.ending:
            return [Dismiss(peer)] if self.ending else [self._invite(peer, now)]
        if not self.may_know_id(member.node_id):
            return [self._invite(peer, now)]  # this hub has not told it the current id
        if self._in_reserve(member):
            return []
        fresh = member.joined_generation != generation
        member.joined_generation, member.joined_at, member.attempts = generation, now, 0
        member.linked |= member.kind == "released"
        if member.subscribes and not member.stream_stopped and member.stop_stream_at is None:
            member.stop_stream_at = now + STREAM_OVERLAP
        return self._check_migration() if fresh else []

    def _on_not_joined(self, peer: int) -> list[Effect]:
        member = self._members.get(peer)
        if member is None:
            return []
        if member.joined_generation:
            member.converges_by = None
        member.joined_generation, member.stop_stream_at, member.linked = 0, None, False
        effects = self._resume_stream(peer, member)
        if self.ending:
            del self._members[peer]
            effects += self._finish_if_empty()
        return effects

    def _on_bootstrap_requested(self, peer: int, now: float) -> list[Effect]:
        member = self._members.get(peer)
        if member is None or self.ending or (member.retry_at is not None and member.kind != "spoke"):
            return []
        if now < member.invited_at + MIN_INVITATION_INTERVAL:
            member.invite_at = member.invited_at + MIN_INVITATION_INTERVAL
            return []
        if not self._in_reserve(member):
            member.attempts += 1
            if member.attempts >= MAX_JOIN_ATTEMPTS:
                return self._suspend(peer, now, slow=False)
        if member.kind == "spoke" and member.attempts:
            # Its first candidates may still answer. More untested ones would only add load on the relay.
            return [self._invitation(peer, self._bootstrap_pools(now)[:2], now)]
        return [self._invite(peer, now)]

    def _suspend(self, peer: int, now: float, *, slow: bool) -> list[Effect]:
        """Suspend a spoke from the gossip swarm for a backoff period, in which the hub sends it the topic's events
        directly.

        The spoke is told to join only during a hub outage. An older spoke (without ``gossip/2``) cannot be told that,
        so its requests are just ignored.
        """
        member = self._members[peer]
        if member.joined_generation and now > member.joined_at + REJOIN_BACKOFF[-1]:
            member.strikes = 0
        member.strikes = min(max(member.strikes, slow) + 1, len(REJOIN_BACKOFF))
        member.retry_at = now + REJOIN_BACKOFF[member.strikes - 1]
        member.attempts, member.invite_at = MAX_JOIN_ATTEMPTS - 1, None
        if slow and member.stream_stopped and member.kind == "spoke":
            member.joined_generation, member.linked, member.resume_stream_at = 0, False, now + MIGRATION_TIMEOUT
        effects = self._on_not_joined(peer) if member.resume_stream_at is None else []
        return [*effects, *([self._invite(peer, now)] if member.kind == "spoke" else []), *self._check_migration()]

    def _change_mode(self, mode: Mode, now: float) -> list[Effect]:
        was_standby, self.mode = self.mode == "standby", mode
        effects: list[Effect] = []
        if self.ending:
            return effects
        for peer, member in self._members.items():
            if mode == "standby":
                effects += self._resume_stream(peer, member)
            elif was_standby and member.subscribes and member.joined_generation == self.generation:
                member.stop_stream_at, member.stream_stopped = None, True
                effects.append(StopStream(peer))
            if self._in_reserve(member):
                member.joined_generation, member.linked = 0, False
        return effects + self._invite_all(
            [peer for peer, member in self._members.items() if member.kind == "spoke"], now
        )

    def _revoke(self, peer: int) -> list[Effect]:
        member = self._members.pop(peer, None)
        if member is None:
            return []
        return [Dismiss(peer), *self._check_migration()]

    def _on_disconnected(self, peer: int) -> list[Effect]:
        if self._members.pop(peer, None) is None:
            return []
        return self._check_migration()

    def _on_banned(self, node_ids: frozenset[str], generation: int, now: float, *, agreed: bool) -> list[Effect]:
        effects: list[Effect] = []
        for peer in [peer for peer, member in self._members.items() if member.node_id in node_ids]:
            member = self._members.pop(peer)
            effects += [*self._resume_stream(peer, member), Dismiss(peer)]
        if self.ending or not (agreed or any(map(self.may_know_id, node_ids))):
            return [*effects, *self._check_migration()]
        self.generation = generation
        self._informed, self._all_informed = set(), False
        self._migration_deadline = now + MIGRATION_TIMEOUT
        self.entered.append(generation)
        effects.append(JoinGeneration(generation))
        for member in self._members.values():
            member.stop_stream_at = member.converges_by = None
            member.invited_at, member.linked = now, False
        effects += self._invite_all(list(self._members), now)
        while len(self.entered) > 2:
            effects.append(LeaveGeneration(self.entered.pop(0)))
        return [*effects, *self._check_migration()]

    def _end(self, now: float) -> list[Effect]:
        if self.ending:
            return []
        self.ending, self._migration_deadline = True, now + MIGRATION_TIMEOUT
        for member in self._members.values():
            member.stop_stream_at = member.invite_at = member.retry_at = None
        return [*(Dismiss(peer) for peer in self._members), *self._finish_if_empty()]

    def _on_tick(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        due: list[int] = []
        for peer, member in self._members.items():
            if member.stop_stream_at is not None and member.stop_stream_at <= now:
                member.stop_stream_at, member.stream_stopped = None, self.mode != "standby"
                effects += [StopStream(peer)] if member.stream_stopped else []
            if member.resume_stream_at is not None and member.resume_stream_at <= now:
                effects += self._resume_stream(peer, member)
            if member.retry_at is not None and member.retry_at <= now:
                member.retry_at = member.converges_by = None
                member.invited_at = member.invite_at = now
            if member.invite_at is not None and member.invite_at <= now:
                due.append(peer)
        effects += self._invite_all(due, now)
        if self._migration_deadline is not None and self._migration_deadline <= now:
            effects += self._finish_migration()
        return effects

    # -- internals

    def _in_reserve(self, member: _OverlayMember) -> bool:
        only_publishes = not member.subscribes and self.mode != "gossip"
        return member.kind == "spoke" and (member.retry_at is not None or only_publishes)

    def _invite(self, peer: int, now: float) -> Effect:
        return self._invite_all([peer], now)[0]

    def _invite_all(self, peers: Sequence[int], now: float) -> list[Effect]:
        pools = self._bootstrap_pools(now) if peers else ()
        return [self._invitation(peer, pools, now) for peer in peers]

    def _bootstrap_pools(self, now: float) -> tuple[list[str], ...]:
        """Return three lists of NodeIds through which a newcomer could join the gossip swarm, best first.

        They hold the members that joined most recently, the joining spokes that have another spoke as a neighbour, and
        the spokes that are still looking for one.
        """
        spokes = [member for member in self._members.values() if member.kind != "hub" and not self._in_reserve(member)]
        joined = [
            member
            for member in spokes
            if member.joined_generation == self.generation and (member.linked or len(self) <= SMALL_SWARM_SIZE)
        ]
        joined.sort(key=lambda member: (-member.joined_at, member.node_id))
        linked = [member for member in spokes if member.linked and member.joined_generation != self.generation]
        looking = [
            member
            for member in spokes
            if member.kind == "spoke" and not member.linked and now < member.invited_at + JOIN_ATTEMPT_TIME
        ]
        return tuple(
            list(dict.fromkeys(member.node_id for member in pool))
            for pool in (joined[:BOOTSTRAP_POOL_SIZE], linked, looking)
        )

    def _invitation(self, peer: int, pools: Sequence[list[str]], now: float) -> InviteToSwarm:
        member = self._members[peer]
        reserve = self._in_reserve(member)
        member.invited_at, member.invite_at = now, None
        if reserve:
            member.converges_by = None
        elif member.converges_by is None:
            member.converges_by = now + CONVERGENCE_TIMEOUT
        if len(self._informed) >= MAX_INFORMED_NODES:
            self._all_informed = True
        else:
            self._informed.add(member.node_id)
        member.hub_in_bootstrap = not reserve and (member.kind != "spoke" or len(self) <= SMALL_SWARM_SIZE)
        count, others = BOOTSTRAP_PEERS if member.hub_in_bootstrap else CANDIDATE_PEERS, list[str]()
        established = member.joined_generation == self.generation and member.linked and member.kind == "spoke"
        for pool in () if established else pools[:1] if member.hub_in_bootstrap else pools:
            if len(others) < count:
                drawn = self._choose(pool, count + 1)
                others += [node_id for node_id in drawn if node_id != member.node_id and node_id not in others]
        return InviteToSwarm(peer, (*([self._hub] if member.hub_in_bootstrap else []), *others[:count]), reserve)

    def _resume_stream(self, peer: int, member: _OverlayMember) -> list[Effect]:
        if not member.stream_stopped:
            return []
        member.stream_stopped, member.resume_stream_at = False, None
        return [ResumeStream(peer)]

    def _check_migration(self) -> list[Effect]:
        """Finish the move to a replacement gossip swarm, or the swarm's shutdown, early if no member is still to move
        or leave."""
        if self.ending:
            return self._finish_if_empty()
        moving = (member for member in self._members.values() if not self._in_reserve(member))
        if self._migration_deadline is None or any(member.joined_generation != self.generation for member in moving):
            return []
        return self._finish_migration()

    def _finish_migration(self) -> list[Effect]:
        self._migration_deadline = None
        effects: list[Effect] = []
        for peer, member in self._members.items():
            if member.joined_generation != self.generation or self.ending:
                member.joined_generation = 0
                effects += self._resume_stream(peer, member)
        if self.ending:
            self._members.clear()
            return [*effects, *self._finish_if_empty()]
        effects += [LeaveGeneration(generation) for generation in self.entered[:-1]]
        del self.entered[:-1]
        return effects

    def _finish_if_empty(self) -> list[Effect]:
        if self._members or not self.entered:
            return []
        self._migration_deadline = None
        left: list[Effect] = [LeaveGeneration(generation) for generation in self.entered]
        self.entered.clear()
        return [*left, SwarmFinished()]
