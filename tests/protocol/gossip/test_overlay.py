"""The hub's state machine for a swarm: every subscriber is always served, and no banned node learns the swarm's id."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from broker.protocol.gossip import overlay
from broker.protocol.gossip.overlay import (
    CANDIDATE_PEERS,
    CONVERGENCE_TIMEOUT,
    MAX_JOIN_ATTEMPTS,
    MIGRATION_TIMEOUT,
    MIN_INVITATION_INTERVAL,
    REJOIN_BACKOFF,
    SMALL_SWARM_SIZE,
    STREAM_OVERLAP,
    Admit,
    AllowListsChanged,
    Banned,
    BootstrapRequested,
    Dismiss,
    Effect,
    EndSwarm,
    InviteToSwarm,
    Joined,
    JoinGeneration,
    LeaveGeneration,
    Linked,
    MemberDisconnected,
    MemberLagged,
    ModeChanged,
    NotJoined,
    Overlay,
    OverlayTick,
    ResumeStream,
    Revoke,
    StopStream,
    SwarmFinished,
)
from broker.protocol.messages import Mode

HUB = "hub"


def first(among: Sequence[str], most: int) -> list[str]:
    return list(among[:most])


def swarm(*members: int, joined: bool = True) -> Overlay:
    one = Overlay(HUB, 1, first)
    assert one.begin() == [JoinGeneration(1)]
    for peer in members:
        one.handle(Admit(peer, f"n{peer}", True), 0.0)
        if joined:
            assert one.handle(Joined(peer, 1), 0.0) == []
    return one


def test_a_swarm_is_converging_from_an_invitation_until_the_spoke_has_joined() -> None:
    one = swarm(1)
    assert (one.is_converging(0.0), one.has_receivers) == (False, True)
    one.handle(Admit(2, "n2", True), 1.0)
    assert one.is_converging(1.0)
    one.handle(Joined(2, 1), 2.0)
    assert not one.is_converging(2.0)
    one.handle(NotJoined(2), 50.0)
    one.handle(BootstrapRequested(2), 50.0)
    assert one.is_converging(50.0), "it has lost the swarm and must rejoin"
    one.handle(Joined(2, 1), 51.0)
    one.handle(Banned(frozenset({"n1"}), 2), 60.0)
    assert one.is_converging(60.0), "another generation is another swarm"


def test_a_spoke_that_never_joins_does_not_keep_the_swarm_converging() -> None:
    one = swarm(1, joined=False)
    assert not one.has_receivers
    now = 0.0
    while one.is_converging(now):
        now += MIN_INVITATION_INTERVAL
        one.handle(BootstrapRequested(1), now)
        assert now < CONVERGENCE_TIMEOUT + MIN_INVITATION_INTERVAL
    assert now >= CONVERGENCE_TIMEOUT
    one.handle(BootstrapRequested(1), now + 100.0)
    assert not one.is_converging(now + 100.0)


def test_an_invitation_lists_the_hub_first_and_a_few_joined_members() -> None:
    one = swarm(1, 2, 3, 4, 5, 6)
    one.handle(Admit(7, "n7", True), 1.0)
    (told,) = one.handle(Admit(8, "n8", False), 1.0)
    assert told == InviteToSwarm(8, (HUB, "n1", "n2"))


def test_recent_members_are_preferred_and_a_spoke_is_never_its_own_bootstrap() -> None:
    one = swarm(1, 2, 3)
    one.handle(Joined(3, 1), 5.0)
    assert one.handle(BootstrapRequested(1), 9.0) == [InviteToSwarm(1, (HUB, "n3", "n2"))]
    for moment in (0.2, 0.4):
        assert one.handle(BootstrapRequested(1), 9.0 + moment) == [], "not at any rate that it likes"
    one.handle(OverlayTick(), 9.9)
    assert one.next_due() == 9.0 + MIN_INVITATION_INTERVAL
    assert one.handle(OverlayTick(), 9.0 + MIN_INVITATION_INTERVAL) == [InviteToSwarm(1, (HUB, "n3", "n2"))]


def test_the_stream_goes_on_for_a_moment_after_a_spoke_has_joined() -> None:
    one = swarm(1)
    assert one.next_due() == STREAM_OVERLAP
    assert one.handle(OverlayTick(), STREAM_OVERLAP - 0.01) == []
    assert one.handle(OverlayTick(), STREAM_OVERLAP) == [StopStream(1)]
    assert one.is_stream_stopped(1)
    assert one.handle(NotJoined(1), 1.0) == [ResumeStream(1)]
    assert not one.is_stream_stopped(1)
    assert one.handle(NotJoined(1), 1.0) == []


def test_a_member_that_only_publishes_has_no_stream_to_stop() -> None:
    one = swarm()
    one.handle(Admit(1, "n1", False), 0.0)
    one.handle(Joined(1, 1), 0.0)
    assert one.handle(OverlayTick(), 99.0) == []
    assert one.subscriber_count == 0
    one.handle(Admit(1, "n1", True), 99.0)
    assert one.handle(OverlayTick(), 99.0 + STREAM_OVERLAP) == [StopStream(1)], "until it subscribes"


def test_a_spoke_not_invited_to_this_generation_cannot_have_joined_it() -> None:
    one = swarm(1)
    assert one.handle(Joined(9, 1), 0.0) == [], "a stranger"
    assert one.handle(Joined(1, 7), 2.0) == [InviteToSwarm(1, (HUB,))], "one that is elsewhere is told again"


def test_a_ban_raises_the_generation_and_the_others_move() -> None:
    one = swarm(1, 2, 3)
    one.handle(OverlayTick(), STREAM_OVERLAP)
    effects = one.handle(Banned(frozenset({"n2"}), 4), 1.0)
    assert effects[:2] == [ResumeStream(2), Dismiss(2)]
    assert JoinGeneration(4) in effects
    assert {effect.peer for effect in effects if isinstance(effect, InviteToSwarm)} == {1, 3}
    assert not one.may_know_id("n2")
    assert [one.is_stream_stopped(1), one.is_stream_stopped(3)] == [True, True], (
        "they hear the old one until they hear the new one"
    )
    assert one.handle(Joined(1, 4), 1.1) == []
    assert one.handle(Joined(3, 4), 1.2) == [LeaveGeneration(1)], "all have moved"


def test_a_member_that_does_not_migrate_returns_to_the_stream() -> None:
    one = swarm(1, 2, 3)
    one.handle(OverlayTick(), STREAM_OVERLAP)
    one.handle(Banned(frozenset({"n3"}), 2), 1.0)
    one.handle(Joined(1, 2), 1.1)
    assert one.handle(OverlayTick(), 1.0 + MIGRATION_TIMEOUT) == [ResumeStream(2), LeaveGeneration(1)]
    assert one.is_stream_stopped(1)


def test_banning_a_node_that_never_knew_the_id_keeps_the_generation() -> None:
    one = swarm(1, 2)
    assert one.handle(Banned(frozenset({"n9"}), 2), 1.0) == []
    assert one.generation == 1


def test_beyond_the_limit_every_node_counts_as_knowing_the_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overlay, "MAX_INFORMED_NODES", 1)
    one = swarm(1, 2)
    assert one.may_know_id("n9")
    assert JoinGeneration(2) in one.handle(Banned(frozenset({"n9"}), 2), 1.0)


def test_several_are_banned_at_once() -> None:
    one = swarm(1, 2, 3)
    effects = one.handle(Banned(frozenset({"n1", "n2"}), 2), 1.0)
    assert [effect for effect in effects if isinstance(effect, JoinGeneration)] == [JoinGeneration(2)]
    assert one.members() == [3]


def test_any_node_may_know_an_inherited_generation() -> None:
    one = Overlay(HUB, 3, first, inherited=True)
    one.begin()
    assert JoinGeneration(4) in one.handle(Banned(frozenset({"n9"}), 4), 1.0)
    assert one.handle(Banned(frozenset({"n8"}), 5), 1.0) == []


def test_an_ending_swarm_waits_for_its_members_to_leave() -> None:
    one = swarm(1, 2)
    one.handle(OverlayTick(), STREAM_OVERLAP)
    assert one.handle(EndSwarm(), 1.0) == [Dismiss(1), Dismiss(2)]
    assert one.handle(Admit(3, "n3", True), 1.0) == [], "nobody joins what ends"
    assert one.handle(NotJoined(1), 1.1) == [ResumeStream(1)]
    assert one.handle(OverlayTick(), 1.0 + MIGRATION_TIMEOUT) == [ResumeStream(2), LeaveGeneration(1), SwarmFinished()]
    assert len(one) == 0


def test_a_node_that_knew_the_id_is_remembered_after_it_disconnects() -> None:
    one = swarm(1, 2)
    assert one.handle(MemberDisconnected(2), 1.0) == []
    assert JoinGeneration(2) in one.handle(Banned(frozenset({"n2"}), 2), 2.0)


def test_new_allow_lists_are_sent_to_all_members() -> None:
    one = swarm(1, 2)
    assert one.handle(AllowListsChanged(), 1.0) == [InviteToSwarm(1, (HUB, "n2")), InviteToSwarm(2, (HUB, "n1"))]


def managed(members: int, mode: Mode = "hub") -> Overlay:
    """Return an overlay whose spokes 1 to ``members`` have ``gossip/2``, are linked, and joined
    `STREAM_OVERLAP` ago."""
    one = Overlay(HUB, 1, first, mode=mode)
    one.begin()
    one.admit([Admit(peer, f"n{peer}", True, "spoke") for peer in range(1, members + 1)], 0.0)
    for peer in one.members():
        one.handle(Linked(peer), 0.0)
        one.handle(Joined(peer, 1), 0.0)
    one.handle(OverlayTick(), STREAM_OVERLAP)
    return one


def tells(effects: list[Effect]) -> dict[int, InviteToSwarm]:
    return {effect.peer: effect for effect in effects if isinstance(effect, InviteToSwarm)}


def test_only_legacy_spokes_and_small_swarms_get_the_hub_as_bootstrap() -> None:
    one = managed(SMALL_SWARM_SIZE - 1)
    assert tells(one.handle(Admit(3, "n3", True, "spoke"), 1.0))[3].bootstrap[0] == HUB
    told = tells(one.handle(Admit(4, "n4", True, "spoke"), 1.0))
    assert sorted(told) == [1, 2, 3, 4], "the first ones give up their place beside the hub"
    assert not any(HUB in tell.bootstrap for tell in told.values())
    assert one.handle(Admit(5, "n5", True, "released"), 1.0) == [InviteToSwarm(5, (HUB, "n1", "n2"))]


def test_spokes_that_are_invited_together_are_each_others_bootstrap() -> None:
    one = Overlay(HUB, 1, first, mode="standby")
    told = tells(one.admit([Admit(peer, f"n{peer}", True, "spoke") for peer in range(20)], 0.0))
    assert len(told) == 20
    for peer, tell in told.items():
        assert len(set(tell.bootstrap) - {HUB, f"n{peer}"}) == CANDIDATE_PEERS
    assert one.is_forming(0.0)
    assert not one.is_forming(CONVERGENCE_TIMEOUT)


def test_a_spoke_that_cannot_join_is_in_reserve_for_longer_each_time() -> None:
    one, now = managed(5), 0.0
    one.handle(Admit(9, "n9", True, "spoke"), now)
    for _ in range(MAX_JOIN_ATTEMPTS - 1):
        now += 2.0
        assert not tells(one.handle(BootstrapRequested(9), now))[9].reserve
    for backoff in (*REJOIN_BACKOFF, REJOIN_BACKOFF[-1]):
        now += 2.0
        assert tells(one.handle(BootstrapRequested(9), now))[9].reserve
        now += backoff
        assert one.next_due() == now
        assert not tells(one.handle(OverlayTick(), now))[9].reserve


@pytest.mark.parametrize(("slow", "backoff"), [(False, REJOIN_BACKOFF[0]), (True, REJOIN_BACKOFF[1])])
def test_a_lagging_member_returns_to_the_stream_and_cannot_join_from_reserve(slow: bool, backoff: float) -> None:
    one = managed(5)
    effects = one.handle(MemberLagged(1, slow), 1.0)
    assert tells(effects)[1].reserve
    assert (ResumeStream(1) in effects, ResumeStream(1) in one.handle(NotJoined(1), 1.0)) == (not slow, slow)
    one.handle(Linked(1), 1.0)
    one.handle(Joined(1, 1), 1.0)
    assert one.handle(OverlayTick(), 1.0 + STREAM_OVERLAP) == []
    assert "n1" not in tells(one.handle(Admit(9, "n9", True, "spoke"), 2.0))[9].bootstrap
    assert one.next_due() == 1.0 + backoff


def test_a_slow_member_that_does_not_respond_still_returns_to_the_stream() -> None:
    one = managed(5)
    one.handle(MemberLagged(1, True), 1.0)
    assert one.next_due() == 1.0 + MIGRATION_TIMEOUT
    assert one.handle(OverlayTick(), 1.0 + MIGRATION_TIMEOUT) == [ResumeStream(1)]


def test_a_legacy_spoke_that_cannot_join_is_left_without_an_answer_for_a_while() -> None:
    one = swarm(1, joined=False)
    answers = [bool(one.handle(BootstrapRequested(1), 1.0 + attempt)) for attempt in range(MAX_JOIN_ATTEMPTS + 1)]
    assert answers == [True] * (MAX_JOIN_ATTEMPTS - 1) + [False, False]
    assert one.handle(OverlayTick(), MAX_JOIN_ATTEMPTS + REJOIN_BACKOFF[0]) == [InviteToSwarm(1, (HUB,))]


def test_members_leave_the_stream_only_while_the_swarm_is_not_on_standby() -> None:
    one, peers = managed(5, "standby"), range(1, 6)
    assert not any(map(one.is_stream_stopped, peers))
    effects = one.handle(ModeChanged("hub"), 1.0)
    assert effects[:5] == [StopStream(peer) for peer in peers]
    assert list(tells(effects)) == list(peers)
    assert one.handle(ModeChanged("standby"), 2.0)[:5] == [ResumeStream(peer) for peer in peers]


def test_a_spoke_that_only_publishes_is_in_reserve_until_gossip_is_asked_for() -> None:
    one = managed(5)
    assert tells(one.handle(Admit(9, "n9", False, "spoke"), 1.0))[9].reserve
    assert not tells(one.handle(ModeChanged("gossip"), 2.0))[9].reserve


@pytest.mark.parametrize("slow", [False, True])
def test_a_new_generation_does_not_wait_for_spokes_in_reserve(slow: bool) -> None:
    one = managed(3)
    one.handle(MemberLagged(1, slow), 1.0)
    one.handle(NotJoined(1), 1.1)
    assert tells(one.handle(Banned(frozenset({"n3"}), 2), 2.0))[1].reserve, "it needs the new id if the hub goes"
    assert one.handle(Joined(2, 2), 2.1) == [LeaveGeneration(1)]


class Swarms(RuleBasedStateMachine):
    """Applies inputs in any order, and checks that the effects obey the overlay's rules."""

    peers = st.integers(1, 6)

    @initialize(seed=st.randoms(use_true_random=False))
    def begin(self, seed: object) -> None:
        self.now = 0.0
        self.one = Overlay(HUB, 1, lambda among, most: seed.sample(among, min(most, len(among))))  # type: ignore[attr-defined]
        self.entered: set[int] = set()
        self.out: set[int] = set()
        self.slow_until: dict[int, float] = {}
        self.said: dict[int, int] = {}
        self.told: dict[int, set[int]] = {}
        self.nodes: dict[int, str] = {}
        self.banned: set[str] = set()
        self.finished = False
        self.do(self.one.begin())

    def do(self, effects: list[Effect]) -> None:
        for effect in effects:
            assert not self.finished, "nothing comes after the end"
            match effect:
                case JoinGeneration(generation):
                    assert generation not in self.entered
                    self.entered.add(generation)
                case LeaveGeneration(generation):
                    self.entered.remove(generation)
                case InviteToSwarm(peer, bootstrap):
                    by_hub = self.one.kind(peer) != "spoke" or (
                        len(self.one) <= SMALL_SWARM_SIZE and not effect.reserve
                    )
                    assert (HUB in bootstrap) == by_hub
                    unserved = effect.reserve and peer in self.out and peer not in self.slow_until
                    assert not unserved, "the stream feeds a spoke in reserve"
                    assert len(set(bootstrap)) == len(bootstrap) <= 5
                    assert self.nodes[peer] not in bootstrap
                    assert not self.banned & {*bootstrap, self.nodes[peer]}
                    joined = {self.nodes[one] for one in self.one.joined()}
                    assert not by_hub or (bootstrap[0] == HUB and set(bootstrap[1:]) <= joined)
                    self.told.setdefault(self.one.generation, set()).add(peer)
                case StopStream(peer):
                    assert self.said.get(peer) == self.one.generation, "it reported having joined"
                    assert peer not in self.out
                    self.out.add(peer)
                    self.slow_until.pop(peer, None)
                case ResumeStream(peer):
                    self.out.remove(peer)
                case Dismiss(peer):
                    if peer not in self.one:
                        self.out.discard(peer)
                        self.said.pop(peer, None)
                case SwarmFinished():
                    assert not self.out
                    assert not self.entered
                    self.finished = True

    def step(self, event: overlay.Event) -> None:
        self.do(self.one.handle(event, self.now))

    @rule(peer=peers, reads=st.booleans(), node=st.integers(1, 5), kind=st.sampled_from(["released", "spoke"]))
    def admit(self, peer: int, reads: bool, node: int, kind: Literal["released", "spoke"]) -> None:
        name = self.nodes.get(peer, f"n{node}") if peer in self.one else f"n{node}"
        if name not in self.banned and not self.finished:
            self.nodes[peer] = name
            self.step(Admit(peer, name, reads, kind))

    @rule(peer=peers)
    def linked(self, peer: int) -> None:
        self.step(Linked(peer))

    @rule(peer=peers, slow=st.booleans())
    def lagged(self, peer: int, slow: bool) -> None:
        if slow and peer in self.out:
            self.slow_until[peer] = self.now + MIGRATION_TIMEOUT
        self.step(MemberLagged(peer, slow))
        assert self.one.ending or peer not in self.out or peer in self.slow_until

    @rule(mode=st.sampled_from(["gossip", "hub", "standby"]))
    def change_mode(self, mode: Mode) -> None:
        self.step(ModeChanged(mode))

    @rule(peer=peers, behind=st.integers(0, 2))
    def joined(self, peer: int, behind: int) -> None:
        generation = self.one.generation - behind
        if peer in self.one and generation > 0:
            if not behind and not self.one.ending:
                self.said[peer] = generation
            self.step(Joined(peer, generation))

    @rule(peer=peers)
    def not_joined(self, peer: int) -> None:
        self.said.pop(peer, None)
        self.step(NotJoined(peer))
        assert peer not in self.out

    @rule(peer=peers)
    def wanted(self, peer: int) -> None:
        self.step(BootstrapRequested(peer))

    @rule(peer=peers)
    def revoke(self, peer: int) -> None:
        self.step(Revoke(peer))
        assert peer not in self.out

    @rule(peer=peers)
    def gone(self, peer: int) -> None:
        self.out.discard(peer)  # its connection and all that was sent on it are gone
        self.said.pop(peer, None)
        self.step(MemberDisconnected(peer))

    @rule(node=st.integers(1, 5), seconds=st.sampled_from([0.0, 1.0]))
    def ban(self, node: int, seconds: float) -> None:
        self.now += seconds
        name = f"n{node}"
        knew, before = self.one.may_know_id(name), self.one.generation
        self.banned.add(name)
        self.step(Banned(frozenset({name}), before + 1))
        if not self.one.ending:
            assert self.one.generation == before + knew
        assert all(self.nodes[peer] != name for peer in self.one.members())

    @rule()
    def changed(self) -> None:
        self.step(AllowListsChanged())

    @rule(seconds=st.sampled_from([0.1, STREAM_OVERLAP, 3.0, MIGRATION_TIMEOUT]))
    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.step(OverlayTick())
        due = self.one.next_due()
        assert due is None or due > self.now
        assert all(self.now < until for peer, until in self.slow_until.items() if peer in self.out)

    @precondition(lambda self: not self.one.ending)
    @rule(really=st.integers(0, 5))
    def end(self, really: int) -> None:
        if not really:
            self.step(EndSwarm())

    @invariant()
    def agrees(self) -> None:
        if not hasattr(self, "one"):
            return
        assert self.out == {peer for peer in range(1, 7) if self.one.is_stream_stopped(peer)}
        assert len(self.entered) <= 2
        assert self.one.ending or self.one.mode != "standby" or not self.out
        if not self.one.ending:
            assert self.one.generation in self.entered
        if self.one.ending and self.one.next_due() is None:
            assert self.finished, "an end has a deadline"


TestSwarms = Swarms.TestCase
TestSwarms.settings = settings(max_examples=200, stateful_step_count=40, deadline=None)
