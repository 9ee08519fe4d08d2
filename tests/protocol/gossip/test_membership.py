"""A spoke's membership state machine: joining, falling back to the stream, and running without a hub."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from broker.protocol.gossip.heartbeat import HeadSchedule
from broker.protocol.gossip.membership import (
    BOOTSTRAP_REQUEST_INTERVAL,
    HEARTBEAT_TIMEOUT,
    HEARTBEATS_TO_JOIN,
    ISOLATION_TIMEOUT,
    MIGRATION_TIMEOUT,
    NEIGHBOUR_RESET_PERIOD,
    OVERRUN_REPORT_INTERVAL,
    SILENCE_TIMEOUT,
    Assign,
    Dismissed,
    Effect,
    GossipRequested,
    HeartbeatReceived,
    HubDown,
    HubUp,
    Invited,
    JoinPeers,
    JoinSwarm,
    LeaveSwarm,
    Membership,
    MembershipTick,
    MessageReceived,
    NeighbourChanged,
    Overrun,
    Resubscribe,
    SendState,
    SwarmRefused,
)
from broker.protocol.messages import Mode, Place

HUB = "hub"
PLACES = (Place(1, HUB, small=True), Place(1, HUB, ("a",)), Place(2, "a", (), ("b",)))


def told(id: str = "x", generation: int = 1, *bootstrap: str) -> Invited:
    return Invited(id, generation, bootstrap or (HUB, "a"), (HUB,))


def ids(machine: Membership) -> tuple[str, ...]:
    return machine.ids


def joined() -> Membership:
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(told(), 0.0)
    machine.handle(NeighbourChanged("x", HUB, True), 0.0)
    beats(machine, "x", 0.0)
    assert machine.joined
    return machine


def beats(machine: Membership, id: str, now: float) -> list[Effect]:
    """Deliver enough heartbeats to join, and return the effects of the last."""
    for _ in range(HEARTBEATS_TO_JOIN - 1):
        assert machine.handle(HeartbeatReceived(id), now) == []
    return machine.handle(HeartbeatReceived(id), now)


def test_an_invited_spoke_joins_and_reports_once_heartbeats_arrive() -> None:
    machine = Membership(lambda: 0.0)
    assert machine.handle(HubUp(), 0.0) == []
    assert machine.handle(told(), 0.0) == [JoinSwarm("x", (HUB, "a"))]
    assert machine.handle(NeighbourChanged("x", "a", True), 0.1) == [], "a neighbour that may be as alone as we are"
    assert ids(machine) == ()
    assert machine.handle(MessageReceived("x"), 0.2) == [], "other messages do not prove that the tree has formed"
    assert beats(machine, "x", 0.2) == [SendState(1, True, 1)]
    assert machine.handle(MessageReceived("x"), 0.3) == []
    assert ids(machine) == ("x",)


def test_a_new_neighbour_restarts_the_heartbeat_count() -> None:
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(told(), 0.0)
    for second in range(4):
        assert machine.handle(NeighbourChanged("x", f"n{second}", True), float(second)) == []
        for _ in range(HEARTBEATS_TO_JOIN - 1):
            assert machine.handle(HeartbeatReceived("x"), float(second)) == []
    assert machine.handle(HeartbeatReceived("x"), 3.5) == [SendState(1, True, 4)]
    assert machine.handle(NeighbourChanged("x", "late", True), 3.6) == [], "a joined spoke stays joined"
    assert machine.joined


def test_a_spoke_finishes_joining_a_swarm_that_many_are_joining() -> None:
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(told(), 0.0)
    for beat in range(HEARTBEATS_TO_JOIN):
        assert not machine.joined
        machine.handle(NeighbourChanged("x", f"n{beat}", True), NEIGHBOUR_RESET_PERIOD + beat)
        machine.handle(HeartbeatReceived("x"), NEIGHBOUR_RESET_PERIOD + beat)
    assert machine.joined


def test_an_overrun_is_reported_once_a_wave_and_only_when_joined() -> None:
    machine = joined()
    assert machine.handle(Overrun("x"), 1.0) == [SendState(1, True, 1, lagged=True)]
    assert machine.handle(Overrun("x"), 1.0 + OVERRUN_REPORT_INTERVAL / 2) == []
    assert machine.handle(Overrun("y"), 2.0) == []
    assert machine.handle(Overrun("x"), 2.0) == [SendState(1, True, 1, lagged=True)]
    machine.handle(HubDown(), 3.0)
    assert machine.handle(Overrun("x"), 4.0) == []
    deaf = Membership(lambda: 0.0)
    deaf.handle(HubUp(), 0.0)
    deaf.handle(told(), 0.0)
    assert deaf.handle(Overrun("x"), 1.0) == []


def test_silence_is_reported_before_resubscribing_and_heartbeats_end_it() -> None:
    machine = joined()
    assert machine.next_due() == SILENCE_TIMEOUT
    assert machine.handle(MembershipTick(), SILENCE_TIMEOUT - 0.01) == []
    assert machine.handle(MembershipTick(), SILENCE_TIMEOUT) == [SendState(1, False, 1, want=True), Resubscribe()]
    assert machine.handle(MembershipTick(), SILENCE_TIMEOUT + BOOTSTRAP_REQUEST_INTERVAL - 0.01) == []
    assert machine.handle(MembershipTick(), SILENCE_TIMEOUT + BOOTSTRAP_REQUEST_INTERVAL) == [
        SendState(1, False, 1, want=True)
    ]
    assert machine.handle(told(), 8.0) == [JoinPeers("x", (HUB, "a"))]
    assert beats(machine, "x", 8.1) == [SendState(1, True, 1)], "what it heard before does not count"


def test_a_joined_spoke_joins_no_more_peers_except_a_reconnected_hub() -> None:
    """Each join displaces others' neighbours, so every new publisher would otherwise disturb the whole swarm."""
    machine = joined()
    assert machine.handle(told(), 1.0) == []
    machine.handle(HubDown(), 2.0)
    machine.handle(HubUp(), 3.0)
    assert machine.handle(told(), 3.1) == [JoinPeers("x", (HUB, "a"))]
    assert machine.handle(told(), 3.2) == []
    machine.handle(NeighbourChanged("x", HUB, False), 4.0)
    assert machine.neighbours == 0
    assert machine.handle(told(), 4.1) == [JoinPeers("x", (HUB, "a"))]


def test_other_messages_do_not_replace_the_hubs_heartbeat() -> None:
    machine = joined()
    for second in range(1, 7):
        machine.handle(MessageReceived("x"), float(second))
        assert machine.handle(MembershipTick(), float(second)) == []
    assert machine.next_due() == HEARTBEAT_TIMEOUT
    assert machine.handle(MembershipTick(), HEARTBEAT_TIMEOUT) == [SendState(1, False, 1, want=True), Resubscribe()]


def test_a_spoke_without_neighbours_does_not_publish_and_soon_reports_it() -> None:
    machine = joined()
    assert machine.handle(NeighbourChanged("x", HUB, False), 1.0) == []
    assert ids(machine) == ()
    assert machine.next_due() == 1.0 + ISOLATION_TIMEOUT
    assert machine.handle(MembershipTick(), 1.0 + ISOLATION_TIMEOUT) == [
        SendState(1, False, 0, want=True),
        Resubscribe(),
    ]


def test_a_neighbour_that_is_replaced_in_time_is_not_missed() -> None:
    machine = joined()
    machine.handle(NeighbourChanged("x", HUB, False), 1.0)
    machine.handle(NeighbourChanged("x", "b", True), 1.5)
    assert machine.handle(MembershipTick(), 1.0 + ISOLATION_TIMEOUT) == []
    assert ids(machine) == ("x",)


def test_a_new_generation_is_joined_before_the_old_one_is_left() -> None:
    machine = joined()
    assert machine.handle(told("y", 2), 1.0) == [JoinSwarm("y", (HUB, "a"))]
    assert ids(machine) == ("x",)
    machine.handle(NeighbourChanged("y", "a", True), 1.1)
    assert ids(machine) == ("x", "y"), "members that have migrated do not receive the old generation"
    assert beats(machine, "y", 1.2) == [SendState(2, True, 1), LeaveSwarm("x")]
    assert ids(machine) == ("y",)


def test_a_spoke_that_misses_a_new_generation_returns_to_the_stream() -> None:
    machine = joined()
    machine.handle(told("y", 2), 1.0)
    machine.handle(HeartbeatReceived("x"), 1.0)
    assert machine.next_due() == 1.0 + MIGRATION_TIMEOUT
    assert machine.handle(MembershipTick(), 1.0 + MIGRATION_TIMEOUT) == [
        SendState(2, False, 0, want=True),
        Resubscribe(),
        LeaveSwarm("x"),
    ]
    machine.handle(NeighbourChanged("y", HUB, True), 5.0)
    assert beats(machine, "y", 5.1) == [SendState(2, True, 1)]
    assert ids(machine) == ("y",)


def test_a_spoke_already_on_the_stream_does_not_resubscribe() -> None:
    machine = joined()
    machine.handle(told("y", 2), SILENCE_TIMEOUT - 1)
    machine.handle(MembershipTick(), SILENCE_TIMEOUT)
    assert machine.handle(MembershipTick(), SILENCE_TIMEOUT - 1 + MIGRATION_TIMEOUT) == [
        SendState(2, False, 0, want=True),
        LeaveSwarm("x"),
    ]


def test_a_dismissed_spoke_reports_resubscribes_and_then_leaves() -> None:
    machine = joined()
    assert machine.handle(Dismissed(), 1.0) == [SendState(1, False, 1), Resubscribe(), LeaveSwarm("x")]
    assert machine.idle
    assert machine.next_due() is None
    assert machine.handle(Dismissed(), 1.0) == [SendState(0, False, 0)], "the hub may wait for the answer"


def test_a_spoke_that_wants_gossip_asks_until_it_is_invited() -> None:
    machine = Membership(lambda: 0.5)
    assert machine.handle(GossipRequested(), 0.0) == []
    assert machine.handle(HubUp(), 1.0) == [SendState(0, False, 0, want=True)]
    assert machine.handle(GossipRequested(), 1.1) == []
    assert machine.next_due() == 1.0 + BOOTSTRAP_REQUEST_INTERVAL * 1.25
    assert machine.handle(MembershipTick(), 1.0 + BOOTSTRAP_REQUEST_INTERVAL * 1.25) == [
        SendState(0, False, 0, want=True)
    ]
    machine.handle(SwarmRefused(), 4.0)
    assert (machine.idle, machine.next_due()) == (True, None)


def test_without_a_hub_the_swarm_continues_and_rejoins_known_peers() -> None:
    machine = joined()
    machine.handle(NeighbourChanged("x", "b", True), 0.5)
    machine.handle(HubDown(), 1.0)
    assert machine.handle(MembershipTick(), 100.0) == []
    assert ids(machine) == ("x",)
    machine.handle(NeighbourChanged("x", HUB, False), 101.0)
    machine.handle(NeighbourChanged("x", "b", False), 101.0)
    assert ids(machine) == ()
    due = machine.next_due()
    assert due == 101.0 + ISOLATION_TIMEOUT
    assert machine.handle(MembershipTick(), due) == [JoinPeers("x", ("a", HUB, "b"))]
    assert machine.next_due() == due + BOOTSTRAP_REQUEST_INTERVAL
    machine.handle(NeighbourChanged("x", "b", True), 103.0)
    assert ids(machine) == ("x",)
    assert machine.handle(HubUp(), 200.0) == [SendState(1, True, 1)]
    assert machine.next_due() == 200.0 + SILENCE_TIMEOUT


def test_silence_caused_by_a_dead_hub_does_not_end_the_swarm() -> None:
    """A hub that was killed is silent before its connection is known to be gone."""
    machine = joined()
    machine.handle(NeighbourChanged("x", "a", True), 1.0)
    machine.handle(MembershipTick(), SILENCE_TIMEOUT)
    assert ids(machine) == ()
    machine.handle(HubDown(), SILENCE_TIMEOUT + 1)
    assert ids(machine) == ("x",)
    machine.handle(MessageReceived("x"), SILENCE_TIMEOUT + 2)
    assert machine.handle(HubUp(), 20.0) == [SendState(1, True, 2)]


def test_an_isolated_spoke_asks_a_reconnected_hub_for_peers() -> None:
    machine = joined()
    machine.handle(HubDown(), 1.0)
    machine.handle(NeighbourChanged("x", HUB, False), 1.0)
    assert machine.handle(HubUp(), 9.0) == [SendState(1, False, 0, want=True)]


def test_heads_come_soon_and_then_rarely() -> None:
    schedule, told_at, now = HeadSchedule(), list[float](), 0.0
    assert not schedule.tick(1e9)
    schedule.on_publish(100.0)
    while now < 140.0:
        assert schedule.due is not None
        now = schedule.due
        assert not schedule.tick(now - 0.01)
        assert schedule.tick(now)
        told_at.append(now - 100.0)
    assert told_at[:6] == [1.0, 2.0, 4.0, 8.0, 18.0, 28.0]
    schedule.on_publish(now)
    assert schedule.due == now + 1.0


class AgainstAHub(RuleBasedStateMachine):
    """Applies inputs in any order, and compares the state machine with a model of the hub and the extension."""

    @initialize(version=st.sampled_from([3, 3, 2, 1]))
    def begin(self, version: int) -> None:
        self.version = version
        """The N of the highest ``gossip/N`` that the hub speaks."""
        self.machine = Membership(lambda: 0.5)
        self.now = 0.0
        self.up = False
        self.hub_says_out = False
        """Whether the hub believes that gossip alone serves this spoke."""
        self.inside: set[str] = set()
        self.peers: dict[str, set[str]] = {}
        self.beats: dict[str, int] = {}
        """Heartbeats since the swarm was joined."""
        self.heard: set[str] = set()
        self.by_word: set[str] = set()
        """The swarms that had a neighbour and a message while the hub was disconnected, which then counts as joined."""
        self.asked = -100.0

    def apply(self, effects: list[Effect]) -> None:
        was_out, subscribed = self.hub_says_out, False
        for effect in effects:
            match effect:
                case JoinSwarm(id):
                    assert id not in self.inside
                    self.inside.add(id)
                    self.peers[id] = set()
                    self.beats[id] = 0
                case JoinPeers(id) | Assign(id):
                    assert id in self.inside
                case LeaveSwarm(id):
                    self.inside.remove(id)
                    self.heard.discard(id)
                    self.by_word.discard(id)
                case SendState():
                    assert self.up, "nothing is said to a hub that is away"
                    assert not subscribed, "it is said before the new subscription"
                    assert not (effect.joined and effect.want)
                    if effect.joined:
                        needed = 1 if self.version == 3 else HEARTBEATS_TO_JOIN
                        heard = (id for id in self.inside if self.beats[id] >= needed or id in self.by_word)
                        assert any(self.peers[id] for id in heard)
                    self.hub_says_out = effect.joined
                case Resubscribe():
                    assert not self.hub_says_out
                    subscribed = True
        if self.up:
            assert self.hub_says_out == self.machine.joined
            assert subscribed == (was_out and not self.hub_says_out), "nobody feeds it, or it is fed twice"

    def look(self, id: str) -> None:
        if not self.up and self.peers[id] and id in self.heard:
            self.by_word.add(id)

    @rule(
        id=st.sampled_from("xyz"),
        generation=st.integers(1, 3),
        mode=st.sampled_from(["gossip", "hub", "standby"]),
        place=st.sampled_from([*PLACES, None]),
        reserve=st.sampled_from([False, False, False, True]),
    )
    def told(self, id: str, generation: int, mode: Mode, place: Place | None, reserve: bool) -> None:
        invitation = told(id, generation)
        if self.version > 1:
            invitation = replace(invitation, mode=mode, reserve=reserve)
        if self.version > 2:
            invitation = replace(invitation, place=None if reserve else place, patience=0.0)
        if self.up:
            self.apply(self.machine.handle(invitation, self.now))

    @rule()
    def leave(self) -> None:
        if self.up:
            self.apply(self.machine.handle(Dismissed(), self.now))

    @rule(data=st.data(), peer=st.sampled_from([HUB, "a", "b"]), up=st.booleans())
    def neighbour(self, data: st.DataObject, peer: str, up: bool) -> None:
        if self.inside:
            id = data.draw(st.sampled_from(sorted(self.inside)))
            (self.peers[id].add if up else self.peers[id].discard)(peer)
            self.look(id)
            self.apply(self.machine.handle(NeighbourChanged(id, peer, up), self.now))

    @rule(data=st.data(), beat=st.booleans())
    def hear(self, data: st.DataObject, beat: bool) -> None:
        if self.inside:
            id = data.draw(st.sampled_from(sorted(self.inside)))
            self.beats[id] += beat
            self.heard.add(id)
            self.look(id)
            self.apply(self.machine.handle(HeartbeatReceived(id) if beat else MessageReceived(id), self.now))

    @rule()
    def want(self) -> None:
        self.apply(self.machine.handle(GossipRequested(), self.now))

    @rule()
    def refused(self) -> None:
        if self.up:
            self.apply(self.machine.handle(SwarmRefused(), self.now))

    @rule()
    def hub(self) -> None:
        self.up = not self.up
        self.hub_says_out = False
        effects = self.machine.handle(HubUp() if self.up else HubDown(), self.now)
        # The subscriptions were made with the connection, so there is nothing to make again.
        assert Resubscribe() not in effects
        self.apply(effects)

    @rule(seconds=st.sampled_from([0.1, 1.0, 2.5, 6.0]))
    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        for _ in range(40):
            due = self.machine.next_due()
            if due is None or due > end:
                break
            self.now = max(self.now, due)
            effects = self.machine.handle(MembershipTick(), self.now)
            assert effects, "a tick that is due has something to do"
            self.apply(effects)
        else:
            raise AssertionError("it ticks without end")
        self.now = end

    @invariant()
    def holds(self) -> None:
        if not hasattr(self, "machine"):
            return
        assert len(self.inside) <= 2
        assert set(self.machine.ids) <= self.inside
        assert all(self.peers[id] for id in self.machine.ids)
        assert self.machine.idle == (not (self.inside or self.machine.wanted or self.machine.in_reserve))
        assert not self.machine.joined or self.inside


TestAgainstAHub = pytest.mark.slow(AgainstAHub.TestCase)
TestAgainstAHub.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)
