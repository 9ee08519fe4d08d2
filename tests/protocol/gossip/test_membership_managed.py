"""A spoke follows the hub's decisions about a swarm: its mode, the spoke's place, and the reserve."""

from __future__ import annotations

import pytest

from broker.protocol.gossip.membership import (
    HEARTBEATS_TO_JOIN,
    ISOLATION_TIMEOUT,
    Assign,
    Dismissed,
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
)
from broker.protocol.messages import Mode, Place

HUB = "hub"


def told(mode: Mode = "hub", *, reserve: bool = False) -> Invited:
    return Invited("x", 1, ("a", "b"), (HUB,), mode, reserve)


def invited(invitation: Invited, *neighbours: str) -> Membership:
    """Return a spoke's membership after it has found these neighbours and received the hub's heartbeats."""
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(invitation, 0.0)
    for neighbour in neighbours:
        machine.handle(NeighbourChanged("x", neighbour, True), 0.0)
    for _ in range(HEARTBEATS_TO_JOIN):
        machine.handle(HeartbeatReceived("x"), 0.0)
    return machine


def test_silence_is_no_reason_to_leave() -> None:
    machine = invited(told(), "a")
    assert machine.next_due() is None
    assert machine.handle(MembershipTick(), 3_600.0) == []
    assert machine.joined


def test_the_first_other_spoke_is_reported_before_any_heartbeat() -> None:
    machine = invited(told())
    assert machine.handle(NeighbourChanged("x", "a", True), 1.0) == [SendState(1, False, 1, linked=True)]
    assert machine.handle(NeighbourChanged("x", "b", True), 1.0) == []


def test_a_member_that_loses_the_last_other_spoke_goes_back_to_the_stream() -> None:
    machine = invited(told(), "a", HUB)
    machine.handle(NeighbourChanged("x", "a", False), 10.0)
    assert machine.next_due() == 10.0 + ISOLATION_TIMEOUT
    assert machine.handle(MembershipTick(), 10.0 + ISOLATION_TIMEOUT) == [
        SendState(1, False, 1, want=True),
        Resubscribe(),
    ]


def test_on_standby_it_does_not_ask_again_for_what_its_stream_is_bringing() -> None:
    machine = invited(told("standby"), "a", HUB)
    machine.handle(NeighbourChanged("x", "a", False), 10.0)
    assert machine.handle(MembershipTick(), 10.0 + ISOLATION_TIMEOUT) == [SendState(1, False, 1, want=True)]
    assert Resubscribe() not in invited(told("standby"), "a").handle(told("standby", reserve=True), 1.0)


@pytest.mark.parametrize(("mode", "joins"), [("hub", True), ("gossip", True), ("standby", False)])
def test_an_event_replaces_the_heartbeat_while_the_hub_feeds_the_swarm(mode: Mode, joins: bool) -> None:
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(Invited("x", 1, ("a",), (HUB,), mode, False, Place(1, "a", (), ()), 1.0), 0.0)
    machine.handle(NeighbourChanged("x", "a", True), 0.0)
    machine.handle(MessageReceived("x"), 0.1)
    assert machine.joined == joins


def test_a_spoke_in_reserve_subscribes_again_leaves_and_waits_to_be_invited() -> None:
    machine = invited(told(), "a")
    assert machine.handle(told(reserve=True), 1.0) == [SendState(1, False, 1), Resubscribe(), LeaveSwarm("x")]
    assert (machine.in_reserve, machine.joined, machine.idle, machine.next_due()) == (True, False, False, None)
    assert machine.handle(told(), 9.0) == [JoinSwarm("x")]
    assert not machine.in_reserve


@pytest.mark.parametrize("mode", ["gossip", "hub"])
def test_a_spoke_in_reserve_joins_while_the_hub_is_away(mode: Mode) -> None:
    machine = invited(told(mode, reserve=True))
    assert machine.handle(HubDown(), 1.0) == [JoinSwarm("x"), Assign("x", None), JoinPeers("x", ("a", "b"))]
    machine.handle(NeighbourChanged("x", "a", True), 1.1)
    assert machine.ids == ("x",)
    machine.handle(HubUp(), 2.0)
    assert machine.handle(told(mode, reserve=True), 2.1)[-1] == LeaveSwarm("x")


def test_a_standby_swarm_is_not_joined_from_reserve() -> None:
    machine = invited(told("standby", reserve=True))
    assert machine.handle(HubDown(), 1.0) == []
    assert machine.idle


def test_a_dismissal_ends_the_reserve() -> None:
    machine = invited(told(reserve=True))
    machine.handle(Dismissed(), 1.0)
    assert machine.handle(HubDown(), 2.0) == []
    assert machine.idle


@pytest.mark.parametrize("mode", ["hub", "standby"])
def test_a_member_whose_program_asks_for_gossip_tells_the_hub(mode: Mode) -> None:
    assert invited(told(mode), "a").handle(GossipRequested(), 1.0) == [SendState(1, True, 1, linked=True, pin=True)]


PLACE = Place(7, "parent", ("child",), ("spare",))
PLACED = Invited("x", 1, (*PLACE.neighbours, "contact"), (HUB,), "standby", place=PLACE, patience=2.0)


def test_a_spoke_with_a_place_reports_its_parent_and_leaves_repairs_to_the_hub():
    machine = invited(PLACED, *PLACE.neighbours)
    assert machine.handle(NeighbourChanged("x", "parent", False), 1.0) == [SendState(1, True, 2, linked=True)]
    (report,) = machine.handle(NeighbourChanged("x", "parent", True), 2.0)
    assert report.parent == "parent"
    assert machine.handle(Invited("x", 1, (), (HUB,), "gossip", patience=0.0), 3.0) == [Assign("x", PLACE, 0.0)]


def test_without_a_hub_it_replaces_a_lost_link_and_later_claims_its_place():
    machine = invited(PLACED, *PLACE.neighbours)
    assert machine.handle(HubDown(), 1.0) == [Assign("x", None)]
    assert machine.handle(NeighbourChanged("x", "parent", False), 2.0) == [JoinPeers("x", ("parent", "contact"))]
    machine.handle(NeighbourChanged("x", "contact", True), 2.0)
    (report,) = machine.handle(HubUp(), 3.0)
    assert (report.place, report.mode) == (Place(7, "parent", ("child",), ("spare", "contact")), "standby")


@pytest.mark.parametrize("small", [True, False])
def test_a_link_with_the_hub_alone_suffices_only_in_a_small_swarm(small):
    invitation = Invited("x", 1, (HUB,), (HUB,), "hub", place=Place(1, HUB, small=small), patience=0.0)
    assert invited(invitation, HUB).joined == small
