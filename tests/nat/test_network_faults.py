"""Connections through NAT survive network faults without losing events, at 100 calls and 100 events per second.

No call fails when a direct path is cut, a router drops its mappings, or a spoke's address changes. Calls can fail when
a relay that carries traffic goes down. Data in flight is resent only when iroh abandons the relay path after 30 s
(RELAY_PATH_MAX_IDLE_TIMEOUT, not configurable), and by then the caller has exceeded its limit of pending calls.
"""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from tests.faults.gossip_rig import until
from tests.nat.rig import NatNetwork, NatTraffic, change_host_address, change_public_address, nat_network

pytestmark = pytest.mark.timeout(300)
system = pytest.mark.system

SOON = 20.0
"""Seconds allowed for finding a path. `broker lab nat` measures how long it takes on an idle machine."""
NEW_ADDRESS_TIMEOUT = 60.0
"""Seconds allowed for a direct path after a public address has changed. A lost direct path starts a network report."""
RESTART = 10.0
"""Seconds allowed for recovery after a hub restart or a failover to another relay."""
BEYOND_PENDING_LIMIT = 1_200
"""A number of events during which more calls are made than the 1,024 that may be pending."""
STALL = 60.0
"""Seconds allowed for recovery if data was in flight on a failed path: twice iroh's timeout of 30 s."""


def _no_call_failed(traffic: NatTraffic) -> None:
    calls = traffic.finish()
    assert (calls["failed"], calls["connects"]) == ({}, 1), calls


@system
def test_the_relay_takes_over_when_the_direct_path_is_cut_and_gives_it_back(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        wan.lans["near"].block_udp(wan.internet.address("nat-hub"))
        traffic.wait_path("relay", SOON)
        traffic.wait_for_events(SOON)
        wan.lans["near"].heal()
        traffic.wait_path("direct", SOON)
        _no_call_failed(traffic)


@system
@pytest.mark.extended
def test_a_router_forgets_its_flows_and_goes_on_from_new_ports(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        wan.lans["near"].rebind()
        traffic.wait_path("relay", SOON)
        traffic.wait_for_events(STALL)
        wan.lans["hub"].rebind()
        traffic.wait_for_events(STALL)
        traffic.finish()


@system
@pytest.mark.extended
@pytest.mark.alone
def test_no_call_fails_when_the_routers_forget_their_flows(tmp_path: Path) -> None:
    """A steady caller exceeds its limit of pending calls after 10 s without a response.

    QUIC can take that long to resend data that was lost with a path (docs/decisions/0022).
    """
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        for router in ("near", "hub"):
            wan.lans[router].rebind()
            traffic.wait_for_events(STALL, BEYOND_PENDING_LIMIT)
        _no_call_failed(traffic)


@system
@pytest.mark.extended
def test_a_spokes_address_changes(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        change_host_address(wan.lans["near"], "near")
        traffic.wait_for_events(SOON)
        traffic.wait_path("direct", SOON)
        _no_call_failed(traffic)


@system
@pytest.mark.extended
def test_the_hubs_own_address_changes_and_then_its_routers(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        change_host_address(wan.lans["hub"], "hub")
        traffic.wait_for_events(STALL)
        traffic.wait_path("direct", SOON)
        change_public_address(wan.lans["hub"])
        traffic.wait_path("relay", SOON)
        traffic.wait_for_events(STALL)
        traffic.wait_path("direct", NEW_ADDRESS_TIMEOUT)
        traffic.finish()


@system
@pytest.mark.extended
def test_an_established_direct_path_survives_a_relay_outage(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        for _ in range(4):
            traffic.wait_for_events(SOON)
        wan.relays["relay1"].kill()
        for _ in range(3):
            traffic.wait_for_events(STALL)
        assert traffic.path == "direct"
        wan.start_relay("relay1")
        traffic.wait_for_events(STALL)
        traffic.finish()


@system
@pytest.mark.extended
def test_new_direct_paths_survive_a_relay_outage(tmp_path: Path) -> None:
    """A spoke without a direct path would be cut off, because the hub's router drops unsolicited packets."""
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        until(lambda: _paths(wan) == {"direct"}, SOON, lambda: traffic.caller.rows())
        wan.relays["relay1"].kill()
        for _ in range(3):
            traffic.wait_for_events(RESTART)
        assert traffic.path == "direct"
        traffic.finish()


def _paths(wan: NatNetwork) -> set[str]:
    """Return the paths of all spokes, except the one that asks, as the hub sees them."""
    asks = wan.spoke("near", "call", "hub.spokes", "{}")
    assert asks.status(SOON) == 0, asks.errors
    (page,) = asks.rows()
    return {row["path"] for row in page["rows"] if row["name"] != "broker call"}


@system
@pytest.mark.parametrize("name", ["relay1", "relay2"])
@pytest.mark.extended
def test_one_relay_of_two_is_stopped_for_ever(tmp_path: Path, name: str) -> None:
    """Tries both relays, because all peers use one of them as their home relay. Calls in flight through it fail."""
    with nat_network(tmp_path, hub="symmetric", spokes="symmetric", relays=2) as wan:
        traffic = wan.traffic()
        traffic.wait_path("relay", SOON)
        wan.relays[name].kill()
        traffic.wait_for_events(RESTART)
        assert_a_call_succeeds(wan)
        traffic.finish()


@system
@pytest.mark.extended
def test_relayed_spokes_recover_when_the_relay_restarts(tmp_path: Path) -> None:
    """Calls can fail while the relay is down, because there is no other path."""
    with nat_network(tmp_path, hub="symmetric", spokes="symmetric") as wan:
        traffic = wan.traffic()
        traffic.wait_path("relay", SOON)
        wan.relays["relay1"].send(signal.SIGTERM)
        wan.relays["relay1"].status(SOON)
        wan.start_relay("relay1")
        traffic.wait_for_events(STALL)
        assert_a_call_succeeds(wan)
        traffic.finish()


def assert_a_call_succeeds(wan: NatNetwork) -> None:
    call = wan.spoke("near", "call", "lab.echo", '{"n": 7}')
    assert (call.status(3 * SOON), call.rows()) == (0, [7]), call.errors


@system
@pytest.mark.extended
def test_a_hub_behind_nat_is_killed_and_started_again(tmp_path: Path) -> None:
    with nat_network(tmp_path) as wan:
        traffic = wan.traffic()
        traffic.wait_path("direct", SOON)
        wan.hub_program.kill()
        wan.start_hub()
        back = time.monotonic()
        traffic.wait_for_events(RESTART)
        traffic.wait_path("direct", RESTART)
        assert time.monotonic() - back < RESTART
        assert traffic.finish()["connects"] == 2
