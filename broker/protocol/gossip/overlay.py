"""A hub's machine for the swarm of one topic: who belongs to it, who hears it, and so whom the stream leaves out.

Rules:
1. A spoke is told of the swarm (`Tell`) when it is admitted, when the generation rises, when the lists or the mode
   change, and when it wants fresh bootstrap. It is told of `BOOTSTRAP` other spokes, by preference of joined ones. It
   is told of the hub too while the swarm is `SMALL`, or if it is of a released version. Without the hub among its
   bootstrap it joins only by way of another spoke, so that the hub's few neighbours are spokes that can forward.
2. A spoke that says it hears the present generation goes on by stream for `OVERLAP` and is then taken out (`TakeOut`):
   what is under way on one of the two is on the other too. It is put back the moment it says that it does not hear it.
3. A ban raises the generation. Those taken out stay so while they move, for `MOVE` at most; who has not said by then
   that it hears the new one is put back. The hub is in both generations meanwhile.
4. When the topic goes back to streams (`Ended`) everybody is told to leave, and put back when it has, or after `MOVE`.
5. A spoke that does not join in `ATTEMPTS`, or that lags (`Lagged`), is *in reserve*: the stream feeds it, and it joins
   only while it has no hub. It is invited again after a `BACKOFF` that grows. A spoke that only publishes is in reserve
   unless the mode is "gossip". In the mode "standby" nobody is taken out.
6. A slow member is put back when it says that it has left, or after `MOVE`. It then subscribes from its position; newer
   events sent before that would fill its narrow link ahead of those that it lacks.

So a spoke that is taken out hears this generation, or heard a swarm a moment ago; every other is fed by stream.
Peers are connections; a NodeId may have several. Not here: ids and secrets, sending, and what is published.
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
    "Invite",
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
"""Members a spoke is told of besides the hub, and a hub comes in by. Each is asked to let it in, and has others let it
in, who all let one go for it: with more, those who come together lose their neighbours faster than they find some
(docs/decisions/0006)."""
CANDIDATE_PEERS: Final = 5
"""Spokes that a spoke is told of in place of the hub. It tries two, and the others when those fail."""
BOOTSTRAP_POOL_SIZE: Final = 64
"""The bootstrap is drawn from so many that said last that they hear the swarm."""
STREAM_OVERLAP: Final = 0.5
"""Seconds by both ways. A joiner's neighbours have it in their trees after some round trips."""
MIGRATION_TIMEOUT: Final = 10.0
"""Seconds for a move to another generation or back to the stream; a spoke dials its new neighbours within 5."""
CONVERGENCE_TIMEOUT: Final = 10.0
"""Seconds in which a spoke that was told of the swarm comes to hear it, if it can."""
MIN_INVITATION_INTERVAL: Final = 1.0
"""Seconds between answers to one spoke that wants bootstrap: it asks every two, and may not make the hub a mill."""
SMALL_SWARM_SIZE: Final = 3
"""Spokes that can all be the hub's neighbours (gossip_ext/src/gossip/node.rs)."""
MAX_JOIN_ATTEMPTS: Final = 3
"""Invitations in a row before a spoke is in reserve for the first time; later it gets one."""
JOIN_ATTEMPT_TIME: Final = 3.0
"""Seconds after an invitation in which a spoke is taken to be looking for neighbours."""
READY_RATIO: Final = 10
"""A swarm is ready when it has so many times as many members as are still joining."""
REJOIN_BACKOFF: Final = (4.0, 16.0, 64.0, 256.0, 600.0)
"""Seconds that a spoke waits on its stream before each attempt to rejoin. A slow member starts at the second value.
A spoke that has been a member for as long as the last value starts again at the first."""
MAX_INFORMED_NODES: Final = 20_000
"""NodeIds remembered as knowing this generation's id. Beyond it everybody counts as knowing it."""


@dataclass(frozen=True, slots=True)
class Admit:
    """This connection may hear the topic, and can gossip. ``reads``: it subscribes; else it only publishes.
    ``kind``: a spoke without the capability ``gossip/2``, one with it, or another hub."""

    peer: int
    node_id: str
    subscribes: bool
    kind: Literal["released", "spoke", "hub"] = "released"


@dataclass(frozen=True, slots=True)
class Linked:
    """A spoke says that it has a neighbour that is no hub."""

    peer: int


@dataclass(frozen=True, slots=True)
class MemberLagged:
    """A member is ``slow``, or receives nothing (progress.py)."""

    peer: int
    slow: bool


@dataclass(frozen=True, slots=True)
class ModeChanged:
    """The swarm carries something else from now on."""

    mode: Mode


@dataclass(frozen=True, slots=True)
class Joined:
    """It says that it hears the swarm of this generation."""

    peer: int
    generation: int


@dataclass(frozen=True, slots=True)
class NotJoined:
    """It says that it does not hear the swarm."""

    peer: int


@dataclass(frozen=True, slots=True)
class BootstrapRequested:
    """It wants fresh bootstrap."""

    peer: int


@dataclass(frozen=True, slots=True)
class Revoke:
    """It has no more to do with the topic of its own will: it unsubscribed."""

    peer: int


@dataclass(frozen=True, slots=True)
class MemberDisconnected:
    """Its connection ended. It may still be in the swarm."""

    peer: int


@dataclass(frozen=True, slots=True)
class Banned:
    """These NodeIds must not hear the topic any more."""

    node_ids: frozenset[str]
    generation: int
    """The next one, used if one of them knew the present one."""
    agreed: bool = False
    """The realm is at that generation already: it is used whoever knew what."""


@dataclass(frozen=True, slots=True)
class AllowListsChanged:
    """Who may publish, or sign for others, is another list now."""


@dataclass(frozen=True, slots=True)
class EndSwarm:
    """The topic goes back to streams."""


@dataclass(frozen=True, slots=True)
class OverlayTick:
    """Time has passed."""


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
class Invite:
    """``topic.swarm`` with the present id, to be joined by way of ``bootstrap`` (NodeIds); if ``reserve``,
    only while the spoke has no hub."""

    peer: int
    bootstrap: tuple[str, ...]
    reserve: bool = False


@dataclass(frozen=True, slots=True)
class Dismiss:
    """``topic.swarm`` without an id: leave."""

    peer: int


@dataclass(frozen=True, slots=True)
class StopStream:
    """The stream leaves it out from now on."""

    peer: int


@dataclass(frozen=True, slots=True)
class ResumeStream:
    """The stream feeds it again."""

    peer: int


@dataclass(frozen=True, slots=True)
class JoinGeneration:
    """The hub joins the swarm of this generation."""

    generation: int


@dataclass(frozen=True, slots=True)
class LeaveGeneration:
    """The hub leaves it."""

    generation: int


@dataclass(frozen=True, slots=True)
class SwarmFinished:
    """Nobody is in it any more: the machine can be thrown away."""


Effect = Invite | Dismiss | StopStream | ResumeStream | JoinGeneration | LeaveGeneration | SwarmFinished


class _OverlayMember:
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
        """Whether it has said that it has a neighbour that is no hub."""
        self.hub_in_bootstrap = False
        """Whether the hub was among its last bootstrap."""
        self.attempts = self.strikes = 0
        """Invitations in vain since it last joined or was in reserve, and times that it was in reserve."""
        self.retry_at: float | None = None
        """When it is invited again, while it is in reserve for failing or lagging."""
        self.joined_generation = 0
        """The generation that it says it hears; 0: none."""
        self.joined_at = 0.0
        """When it last said so."""
        self.invited_at = float("-inf")
        self.invite_at: float | None = None
        """It has been told a moment ago and wants more: then it is told again."""
        self.converges_by: float | None = None
        """Set when it is first told of a swarm that it does not hear. One that never comes to hear it is told again and
        again, and may not keep the hub beating fast."""
        self.stream_stopped = False
        self.stop_stream_at: float | None = None
        self.resume_stream_at: float | None = None
        """When a slow member is put back at the latest."""


class Overlay:
    """See the module. ``choose(among, most)`` draws without repeating; generations begin at 1. ``unsure``: the first
    generation is from before this machine, and who knew it is not known."""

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
        """Generations whose swarm the hub is in, the present one last."""
        self.ending = False
        self._members: dict[int, _OverlayMember] = {}
        self._informed: set[str] = set()
        self._all_informed = inherited
        self._migration_deadline: float | None = None
        """When the last move has to be over."""

    def __len__(self) -> int:
        return len(self._members)

    def __contains__(self, peer: object) -> bool:
        return peer in self._members

    # -- what is known

    def may_know_id(self, node_id: str) -> bool:
        """Whether it may know the present id."""
        return self._all_informed or node_id in self._informed

    def is_stream_stopped(self, peer: int) -> bool:
        """Whether the stream leaves it out."""
        return (member := self._members.get(peer)) is not None and member.stream_stopped

    def members(self) -> list[int]:
        return list(self._members)

    def joined(self) -> list[int]:
        """Those that hear the present generation."""
        return [peer for peer, one in self._members.items() if one.joined_generation == self.generation]

    @property
    def has_receivers(self) -> bool:
        """Whether anybody hears a swarm of this topic: else what is put into it is in the way of heartbeats."""
        return any(one.joined_generation or one.stream_stopped for one in self._members.values())

    def kind(self, peer: int) -> str | None:
        """The `Admit.kind` of a member; None for any other peer."""
        return None if (member := self._members.get(peer)) is None else member.kind

    def contacts(self) -> list[int]:
        """The members that the hub should have a neighbour among: those that forward to other spokes, if any do."""
        return [peer for peer, one in self._members.items() if one.linked] or self.joined()

    @property
    def has_legacy_members(self) -> bool:
        """Whether a spoke of a released version has joined. It leaves again unless it hears heartbeats."""
        return any(one.kind == "released" and one.joined_generation for one in self._members.values())

    def is_forming(self, now: float) -> bool:
        """Whether enough subscribers are about to join that it is worth waiting for them: more than one in `FEW`."""
        readers = [one for one in self._members.values() if one.subscribes]
        waiting = (one for one in readers if not one.joined_generation and (one.linked or not one.attempts))
        coming = sum(one.converges_by is not None and now < one.converges_by for one in waiting)
        return coming * READY_RATIO > sum(bool(one.joined_generation) for one in readers)

    def is_converging(self, now: float) -> bool:
        """Whether somebody who was told a moment ago, and can hear them, waits for heartbeats."""
        waiting = (
            one
            for one in self._members.values()
            if one.joined_generation != self.generation and (one.linked or one.hub_in_bootstrap)
        )
        return any(one.converges_by is not None and now < one.converges_by for one in waiting)

    @property
    def subscriber_count(self) -> int:
        """Members that subscribe: what the hub would have to send to by stream."""
        return sum(one.subscribes for one in self._members.values())

    def next_due(self) -> float | None:
        """When a `Tick` has something to do."""
        times = (
            at
            for one in self._members.values()
            for at in (one.stop_stream_at, one.resume_stream_at, one.invite_at, one.retry_at)
        )
        dues = [at for at in times if at is not None]
        if self._migration_deadline is not None:
            dues.append(self._migration_deadline)
        return min(dues, default=None)

    # -- what happens

    def begin(self) -> list[Effect]:
        """The hub enters the swarm."""
        self.entered.append(self.generation)
        return [JoinGeneration(self.generation)]

    def handle(self, event: Event, now: float) -> list[Effect]:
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
        """Admits several at once, so that each can be the bootstrap of any other."""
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
        if (
            small and len(self._members) > SMALL_SWARM_SIZE
        ):  # they give up their place beside the hub unless they can forward
            new += [peer for peer, one in self._members.items() if one.hub_in_bootstrap and one.kind == "spoke"]
        return self._invite_all(new, now)

    def _on_joined(self, peer: int, generation: int, now: float) -> list[Effect]:
        member = self._members.get(peer)
        if member is None:
            return []
        if generation != self.generation or self.ending:
            return [Dismiss(peer)] if self.ending else [self._invite(peer, now)]
        if not self.may_know_id(member.node_id):
            return [self._invite(peer, now)]  # it cannot have learnt of it from us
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
        found = self._resume_stream(peer, member)
        if self.ending:
            del self._members[peer]
            found += self._finish_if_empty()
        return found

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
            # Its first candidates may still be answering. More that are as untried would only load the relay.
            return [self._invitation(peer, self._bootstrap_pools(now)[:2], now)]
        return [self._invite(peer, now)]

    def _suspend(self, peer: int, now: float, *, slow: bool) -> list[Effect]:
        """Puts a spoke in reserve. One of a released version knows no reserve, and is only left without an answer."""
        member = self._members[peer]
        if member.joined_generation and now > member.joined_at + REJOIN_BACKOFF[-1]:
            member.strikes = 0
        member.strikes = min(max(member.strikes, slow) + 1, len(REJOIN_BACKOFF))
        member.retry_at = now + REJOIN_BACKOFF[member.strikes - 1]
        member.attempts, member.invite_at = MAX_JOIN_ATTEMPTS - 1, None
        if slow and member.stream_stopped and member.kind == "spoke":
            member.joined_generation, member.linked, member.resume_stream_at = 0, False, now + MIGRATION_TIMEOUT
        found = self._on_not_joined(peer) if member.resume_stream_at is None else []
        return [*found, *([self._invite(peer, now)] if member.kind == "spoke" else []), *self._check_migration()]

    def _change_mode(self, mode: Mode, now: float) -> list[Effect]:
        was_standby, self.mode = self.mode == "standby", mode
        found: list[Effect] = []
        if self.ending:
            return found
        for peer, member in self._members.items():
            if mode == "standby":
                found += self._resume_stream(peer, member)
            elif was_standby and member.subscribes and member.joined_generation == self.generation:
                member.stop_stream_at, member.stream_stopped = None, True
                found.append(StopStream(peer))
            if self._in_reserve(member):
                member.joined_generation, member.linked = 0, False
        return found + self._invite_all([peer for peer, one in self._members.items() if one.kind == "spoke"], now)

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
        found: list[Effect] = []
        for peer in [peer for peer, one in self._members.items() if one.node_id in node_ids]:
            member = self._members.pop(peer)
            found += [*self._resume_stream(peer, member), Dismiss(peer)]
        if self.ending or not (agreed or any(map(self.may_know_id, node_ids))):
            return [*found, *self._check_migration()]
        self.generation = generation
        self._informed, self._all_informed = set(), False
        self._migration_deadline = now + MIGRATION_TIMEOUT
        self.entered.append(generation)
        found.append(JoinGeneration(generation))
        for member in self._members.values():
            member.stop_stream_at = member.converges_by = None
            member.invited_at, member.linked = now, False
        found += self._invite_all(list(self._members), now)
        while len(self.entered) > 2:
            found.append(LeaveGeneration(self.entered.pop(0)))
        return [*found, *self._check_migration()]

    def _end(self, now: float) -> list[Effect]:
        if self.ending:
            return []
        self.ending, self._migration_deadline = True, now + MIGRATION_TIMEOUT
        for member in self._members.values():
            member.stop_stream_at = member.invite_at = member.retry_at = None
        return [*(Dismiss(peer) for peer in self._members), *self._finish_if_empty()]

    def _on_tick(self, now: float) -> list[Effect]:
        found: list[Effect] = []
        due: list[int] = []
        for peer, member in self._members.items():
            if member.stop_stream_at is not None and member.stop_stream_at <= now:
                member.stop_stream_at, member.stream_stopped = None, self.mode != "standby"
                found += [StopStream(peer)] if member.stream_stopped else []
            if member.resume_stream_at is not None and member.resume_stream_at <= now:
                found += self._resume_stream(peer, member)
            if member.retry_at is not None and member.retry_at <= now:
                member.retry_at = member.converges_by = None
                member.invited_at = member.invite_at = now
            if member.invite_at is not None and member.invite_at <= now:
                due.append(peer)
        found += self._invite_all(due, now)
        if self._migration_deadline is not None and self._migration_deadline <= now:
            found += self._finish_migration()
        return found

    # -- inside

    def _in_reserve(self, member: _OverlayMember) -> bool:
        only_publishes = not member.subscribes and self.mode != "gossip"
        return member.kind == "spoke" and (member.retry_at is not None or only_publishes)

    def _invite(self, peer: int, now: float) -> Effect:
        return self._invite_all([peer], now)[0]

    def _invite_all(self, peers: Sequence[int], now: float) -> list[Effect]:
        pools = self._bootstrap_pools(now) if peers else ()
        return [self._invitation(peer, pools, now) for peer in peers]

    def _bootstrap_pools(self, now: float) -> tuple[list[str], ...]:
        """NodeIds to draw a bootstrap from, the best first: the members that joined last, spokes that have found each
        other, and spokes that are looking for neighbours."""
        spokes = [one for one in self._members.values() if one.kind != "hub" and not self._in_reserve(one)]
        joined = [
            one
            for one in spokes
            if one.joined_generation == self.generation and (one.linked or len(self) <= SMALL_SWARM_SIZE)
        ]
        joined.sort(key=lambda one: (-one.joined_at, one.node_id))
        linked = [one for one in spokes if one.linked and one.joined_generation != self.generation]
        looking = [
            one for one in spokes if one.kind == "spoke" and not one.linked and now < one.invited_at + JOIN_ATTEMPT_TIME
        ]
        return tuple(
            list(dict.fromkeys(one.node_id for one in pool)) for pool in (joined[:BOOTSTRAP_POOL_SIZE], linked, looking)
        )

    def _invitation(self, peer: int, pools: Sequence[list[str]], now: float) -> Invite:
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
        settled = member.joined_generation == self.generation and member.linked and member.kind == "spoke"
        for pool in () if settled else pools[:1] if member.hub_in_bootstrap else pools:
            if len(others) < count:
                drawn = self._choose(pool, count + 1)
                others += [one for one in drawn if one != member.node_id and one not in others]
        return Invite(peer, (*([self._hub] if member.hub_in_bootstrap else []), *others[:count]), reserve)

    def _resume_stream(self, peer: int, member: _OverlayMember) -> list[Effect]:
        if not member.stream_stopped:
            return []
        member.stream_stopped, member.resume_stream_at = False, None
        return [ResumeStream(peer)]

    def _check_migration(self) -> list[Effect]:
        """Whether the move to the present generation, or the end, is over before its time."""
        if self.ending:
            return self._finish_if_empty()
        moving = (one for one in self._members.values() if not self._in_reserve(one))
        if self._migration_deadline is None or any(one.joined_generation != self.generation for one in moving):
            return []
        return self._finish_migration()

    def _finish_migration(self) -> list[Effect]:
        self._migration_deadline = None
        found: list[Effect] = []
        for peer, member in self._members.items():
            if member.joined_generation != self.generation or self.ending:
                member.joined_generation = 0
                found += self._resume_stream(peer, member)
        if self.ending:
            self._members.clear()
            return [*found, *self._finish_if_empty()]
        found += [LeaveGeneration(generation) for generation in self.entered[:-1]]
        del self.entered[:-1]
        return found

    def _finish_if_empty(self) -> list[Effect]:
        if self._members or not self.entered:
            return []
        self._migration_deadline = None
        left: list[Effect] = [LeaveGeneration(generation) for generation in self.entered]
        self.entered.clear()
        return [*left, SwarmFinished()]
