"""A spoke's membership state machine: joining, falling back to the stream, and running without a hub."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from broker.protocol.gossip.heartbeat import HeadSchedule
from broker.protocol.gossip.membership import (
    BOOTSTRAP_REQUEST_INTERVAL,
    HEARTBEATS_TO_JOIN,
    ISOLATION_TIMEOUT,
    MIGRATION_TIMEOUT,
    NEIGHBOUR_RESET_PERIOD,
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
    Resubscribe,
    SendState,
    SwarmRefused,
)
from broker.protocol.messages import Mode, Place

HUB = "hub"
PLACES = (Place(1, HUB, small=True), Place(1, HUB, ("a",)), Place(2, "a", (), ("b",)))
SMALL = PLACES[0]


def told(id: str = "x", generation: int = 1, place: Place | None = SMALL) -> Invited:
    return Invited(id, generation, (HUB, "a") if place else (), (HUB,), "gossip", place=place)


def invited(place: Place | None = SMALL) -> Membership:
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(told(place=place), 0.0)
    return machine


def joined() -> Membership:
    """Return the membership of a spoke in a small swarm, whose parent and only neighbour is the hub."""
    machine = invited()
    machine.handle(NeighbourChanged("x", HUB, True), 0.0)
    machine.handle(HeartbeatReceived("x"), 0.0)
    assert machine.joined
    return machine


def ids(machine: Membership) -> tuple[str, ...]:
    return machine.ids


def test_an_invited_spoke_joins_and_reports_once_a_heartbeat_arrives() -> None:
    machine = Membership(lambda: 0.0)
    assert machine.handle(HubUp(), 0.0) == []
    assert machine.handle(told(), 0.0) == [JoinSwarm("x"), Assign("x", SMALL)]
    assert machine.handle(NeighbourChanged("x", HUB, True), 0.1) == [SendState(1, False, 1, parent=HUB)]
    assert ids(machine) == ()
    assert machine.handle(HeartbeatReceived("x"), 0.2) == [SendState(1, True, 1, parent=HUB)]
    assert machine.handle(MessageReceived("x"), 0.3) == []
    assert ids(machine) == ("x",)


def test_without_a_place_a_new_neighbour_restarts_the_heartbeat_count() -> None:
    machine = invited(place=None)
    for second in range(4):
        machine.handle(NeighbourChanged("x", f"n{second}", True), float(second))
        for _ in range(HEARTBEATS_TO_JOIN - 1):
            assert machine.handle(HeartbeatReceived("x"), float(second)) == []
    assert machine.handle(HeartbeatReceived("x"), 3.5) == [SendState(1, True, 4, linked=True)]
    assert machine.handle(NeighbourChanged("x", "late", True), 3.6) == [], "a joined spoke stays joined"
    assert machine.joined


def test_without_a_place_a_spoke_finishes_joining_a_swarm_that_many_are_joining() -> None:
    machine = invited(place=None)
    for beat in range(HEARTBEATS_TO_JOIN):
        assert not machine.joined
        machine.handle(NeighbourChanged("x", f"n{beat}", True), NEIGHBOUR_RESET_PERIOD + beat)
        machine.handle(HeartbeatReceived("x"), NEIGHBOUR_RESET_PERIOD + beat)
    assert machine.joined


def test_a_spoke_that_has_fallen_back_asks_for_peers_until_a_new_heartbeat_arrives() -> None:
    machine = joined()
    machine.handle(NeighbourChanged("x", HUB, False), 0.0)
    machine.handle(MembershipTick(), ISOLATION_TIMEOUT)
    due = ISOLATION_TIMEOUT + BOOTSTRAP_REQUEST_INTERVAL
    assert machine.handle(MembershipTick(), due - 0.01) == []
    assert machine.handle(MembershipTick(), due) == [SendState(1, False, 0, want=True)]
    machine.handle(NeighbourChanged("x", HUB, True), 8.0)
    assert not machine.joined, "the heartbeats from before do not count"
    assert machine.handle(HeartbeatReceived("x"), 8.1) == [SendState(1, True, 1, parent=HUB)]
    assert machine.next_due() is None


def test_a_further_invitation_changes_no_link_unless_it_has_another_place() -> None:
    machine = joined()
    assert machine.handle(told(place=None), 1.0) == [Assign("x", SMALL)]
    machine.handle(HubDown(), 2.0)
    machine.handle(HubUp(), 3.0)
    assert machine.handle(told(place=None), 3.1) == [], "a restarted hub has yet to grant the claims"
    assert machine.handle(told(place=PLACES[2]), 3.2) == [Assign("x", PLACES[2]), SendState(1, True, 1)]


def test_a_spoke_without_neighbours_does_not_publish_and_soon_reports_it() -> None:
    machine = joined()
    assert machine.handle(NeighbourChanged("x", HUB, False), 1.0) == [SendState(1, True, 0)]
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
    assert machine.handle(told("y", 2), 1.0) == [JoinSwarm("y"), Assign("y", SMALL)]
    assert ids(machine) == ("x",)
    machine.handle(NeighbourChanged("y", "a", True), 1.1)
    assert ids(machine) == ("x", "y"), "members that have migrated do not receive the old generation"
    assert machine.handle(HeartbeatReceived("y"), 1.2) == [SendState(2, True, 1, linked=True), LeaveSwarm("x")]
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
    assert machine.handle(HeartbeatReceived("y"), 5.1) == [SendState(2, True, 1, parent=HUB)]
    assert ids(machine) == ("y",)


def test_a_spoke_already_on_the_stream_does_not_resubscribe() -> None:
    machine = joined()
    machine.handle(told("y", 2), 0.0)
    machine.handle(NeighbourChanged("x", HUB, False), 0.0)
    assert Resubscribe() in machine.handle(MembershipTick(), ISOLATION_TIMEOUT)
    assert machine.handle(MembershipTick(), MIGRATION_TIMEOUT) == [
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
    (report,) = machine.handle(HubUp(), 200.0)
    assert (report.joined, report.place) == (True, replace(SMALL, spares=("b",)))
    assert machine.next_due() is None


def test_without_a_hub_any_message_counts_as_having_joined() -> None:
    """A hub that was killed sends no heartbeat, even before its connection is known to be gone."""
    machine = invited()
    machine.handle(NeighbourChanged("x", "a", True), 1.0)
    assert ids(machine) == ()
    machine.handle(HubDown(), 2.0)
    assert ids(machine) == ("x",)
    machine.handle(MessageReceived("x"), 3.0)
    (report,) = machine.handle(HubUp(), 20.0)
    assert report.joined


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

    def __init__(self) -> None:
        super().__init__()
        self.machine = Membership(lambda: 0.5)
        self.now = 0.0
        self.up = False
        self.hub_says_out = False
        """Whether the hub believes that gossip alone serves this spoke."""
        self.inside: set[str] = set()
        self.peers: dict[str, set[str]] = {}
        self.beats: dict[str, int] = {}
        """The hub's heartbeats and events since the swarm was joined."""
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
                        heard = (id for id in self.inside if self.beats[id] or id in self.by_word)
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
        invitation = replace(told(id, generation), mode=mode, reserve=reserve, place=None if reserve else place)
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
            self.beats[id] += beat or (self.up and self.machine.mode != "standby")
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
        assert len(self.inside) <= 2
        assert set(self.machine.ids) <= self.inside
        assert all(self.peers[id] for id in self.machine.ids)
        assert self.machine.idle == (not (self.inside or self.machine.wanted or self.machine.in_reserve))
        assert not self.machine.joined or self.inside


TestAgainstAHub = pytest.mark.slow(AgainstAHub.TestCase)
TestAgainstAHub.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)
