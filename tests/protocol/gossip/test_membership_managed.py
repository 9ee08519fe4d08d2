"""A spoke in a swarm whose hub has ``gossip/2``: no timers on silence, reserve, and the hub's absence."""

from __future__ import annotations

import pytest

from broker.protocol.gossip.membership import (
    ALONE,
    SETTLED,
    Beat,
    HubDown,
    HubUp,
    Join,
    Leave,
    Membership,
    Neighbour,
    Subscribe,
    TellHub,
    Tick,
    Told,
    ToldToLeave,
    Want,
)
from broker.protocol.messages import Mode

HUB = "hub"


def told(mode: Mode = "hub", *, bootstrap: tuple[str, ...] = ("a", "b"), reserve: bool = False) -> Told:
    return Told("x", 1, bootstrap, (HUB,), mode, reserve)


def invited(invitation: Told, *neighbours: str) -> Membership:
    """A spoke that has found these neighbours, and has heard the hub's heartbeats."""
    machine = Membership(lambda: 0.0)
    machine.handle(HubUp(), 0.0)
    machine.handle(invitation, 0.0)
    for neighbour in neighbours:
        machine.handle(Neighbour("x", neighbour, True), 0.0)
    for _ in range(SETTLED):
        machine.handle(Beat("x"), 0.0)
    return machine


def test_silence_is_no_reason_to_leave() -> None:
    machine = invited(told(), "a")
    assert machine.next_due() is None
    assert machine.handle(Tick(), 3_600.0) == []
    assert machine.joined


def test_the_hub_alone_counts_as_a_neighbour_only_if_it_is_in_the_bootstrap() -> None:
    assert invited(told(bootstrap=(HUB,)), HUB).joined
    assert not invited(told(), HUB).joined


def test_the_first_other_spoke_is_reported_before_any_heartbeat() -> None:
    machine = invited(told())
    assert machine.handle(Neighbour("x", "a", True), 1.0) == [TellHub(1, False, 1, linked=True)]
    assert machine.handle(Neighbour("x", "b", True), 1.0) == []


def test_a_member_that_loses_the_last_other_spoke_goes_back_to_the_stream() -> None:
    machine = invited(told(), "a", HUB)
    machine.handle(Neighbour("x", "a", False), 10.0)
    assert machine.next_due() == 10.0 + ALONE
    assert machine.handle(Tick(), 10.0 + ALONE) == [TellHub(1, False, 1, want=True), Subscribe()]


def test_a_spoke_in_reserve_subscribes_again_leaves_and_waits_to_be_invited() -> None:
    machine = invited(told(), "a")
    assert machine.handle(told(reserve=True), 1.0) == [TellHub(1, False, 1), Subscribe(), Leave("x")]
    assert (machine.in_reserve, machine.joined, machine.idle, machine.next_due()) == (True, False, False, None)
    assert machine.handle(told(), 9.0) == [Join("x", ("a", "b"))]
    assert not machine.in_reserve


@pytest.mark.parametrize("mode", ["gossip", "hub"])
def test_a_spoke_in_reserve_joins_while_the_hub_is_away(mode: Mode) -> None:
    machine = invited(told(mode, reserve=True))
    assert machine.handle(HubDown(), 1.0) == [Join("x", ("a", "b"))]
    machine.handle(Neighbour("x", "a", True), 1.1)
    assert machine.ids == ("x",)
    machine.handle(HubUp(), 2.0)
    assert machine.handle(told(mode, reserve=True), 2.1)[-1] == Leave("x")


def test_a_standby_swarm_is_not_joined_from_reserve() -> None:
    machine = invited(told("standby", reserve=True))
    assert machine.handle(HubDown(), 1.0) == []
    assert machine.idle


def test_a_dismissal_ends_the_reserve() -> None:
    machine = invited(told(reserve=True))
    machine.handle(ToldToLeave(), 1.0)
    assert machine.handle(HubDown(), 2.0) == []
    assert machine.idle


@pytest.mark.parametrize("mode", ["hub", "standby"])
def test_a_member_whose_program_asks_for_gossip_tells_the_hub(mode: Mode) -> None:
    assert invited(told(mode), "a").handle(Want(), 1.0) == [TellHub(1, True, 1, linked=True, pin=True)]
