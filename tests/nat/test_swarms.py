"""Swarms and file exchanges among devices behind NAT, whose hub names no relay for neighbours that it sees directly."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.faults.gossip_rig import until
from tests.nat.swarm_rig import TIMEOUT, Device, Homes, homes_network, wait_for_all

pytestmark = [pytest.mark.system, pytest.mark.timeout(400)]

DEVICES = 8
LINK_BYTES = 15_000
"""About what a link sends through the relay if it begins there."""
FILE_BYTES = 1_200_000
TUNNEL_KBIT = 240
"""The rate at which the hub alone would need 40 s for the file, so that the neighbours have time to link."""

Graph = dict[Device, set[Device]]


@pytest.fixture
def homes(tmp_path: Path) -> Iterator[Homes]:
    with homes_network(tmp_path) as network:
        yield network


@pytest.fixture
def vpn(tmp_path: Path) -> Iterator[Homes]:
    with homes_network(tmp_path, vpn=True) as network:
        yield network


def read_links(devices: list[Device], kind: str) -> Graph:
    """Return each device's "neighbours" or "contacts" among these devices."""
    by_id = {device.ask("status")["id"]: device for device in devices}
    return {device: {by_id[one] for one in device.ask("links")[kind] if one in by_id} for device in devices}


def is_connected(links: Graph) -> bool:
    """Return whether the links join all keys of the graph. A link works in both directions."""
    reached = {next(iter(links))}
    for _ in links:
        for device, others in links.items():
            if device in reached:
                reached |= others & links.keys()
            elif others & reached:
                reached.add(device)
    return reached == links.keys()


def form_linked_swarm(homes: Homes) -> None:
    """Form the swarm, and wait until the links between the devices join them all without a hub."""
    homes.form_swarm()
    devices = homes.devices
    until(lambda: is_connected(read_links(devices, "neighbours")), TIMEOUT, lambda: read_links(devices, "neighbours"))


def choose_orphan(neighbours: Graph, contacts: Graph) -> Device:
    """Return a device whose neighbours may all die: the contacts, which are drawn at random, can then join the rest."""
    for orphan in sorted(neighbours, key=lambda device: len(neighbours[device])):
        dead = neighbours[orphan]
        healed = {
            device: others | contacts[device] if others & dead else others
            for device, others in neighbours.items()
            if device not in dead
        }
        if is_connected(healed):
            return orphan
    raise AssertionError(f"the contacts {contacts} can replace no device's neighbours in {neighbours}")


def wait_for_good_verdicts(devices: list[Device]) -> None:
    def is_good(verdicts: list[str]) -> bool:
        return [verdict.partition("(")[0] for verdict in verdicts] in (["complete"], ["repaired"])

    wait_for_all(devices, lambda status: status["path"], "the return of the hub")
    wait_for_all(devices, is_good, "complete or repaired verdicts", ask="verdicts")


def test_a_swarm_forms_without_the_relay(homes: Homes) -> None:
    homes.start_hub()
    devices = homes.add_devices(6)
    form_linked_swarm(homes)
    homes.publish(devices[-1])
    # Joining six devices takes at least five links. The figure also counts about 1 kB of each one's dial to the hub.
    until(lambda: homes.relayed_between_devices() < 2 * LINK_BYTES, 10, homes.relayed_between_devices)


@pytest.mark.extended
@pytest.mark.parametrize("hub", ["public", "behind-nat"])
def test_a_swarm_outlives_its_hub_and_then_all_neighbours_of_a_member(homes: Homes, hub: str) -> None:
    if hub == "behind-nat":
        homes.internet.add_lan("nat-hub", "port-keeping", "hub")
    homes.start_hub()
    devices = homes.add_devices(DEVICES)
    form_linked_swarm(homes)
    homes.kill_hubs()

    # The spare links bridge the loss of any one member. Only a member that loses all neighbours needs a new link.
    neighbours = read_links(devices, "neighbours")
    orphan = choose_orphan(neighbours, read_links(devices, "contacts"))
    publisher = next(device for device in devices if device is not orphan and device not in neighbours[orphan])
    homes.publish(publisher)

    # Leave it only the relay, because two contacts that happen to dial each other would need none.
    homes.internet.cut([orphan.name], [device.name for device in devices if device not in neighbours[orphan]])
    for device in neighbours[orphan]:
        homes.kill(device)
    homes.publish(publisher)
    assert read_links(homes.devices, "neighbours")[orphan]
    homes.internet.heal()

    homes.start_hub()
    wait_for_good_verdicts(homes.devices)
    homes.publish(publisher)
    publisher.ask("flush")
    wait_for_good_verdicts(homes.devices)


@pytest.mark.extended
def test_devices_that_reach_their_hub_through_a_vpn_form_a_swarm(vpn: Homes) -> None:
    vpn.start_hub()
    devices = vpn.add_devices(DEVICES)
    form_linked_swarm(vpn)
    vpn.publish(devices[-1])


@pytest.mark.extended
def test_devices_that_reach_their_hub_through_a_vpn_exchange_a_file(vpn: Homes, tmp_path: Path) -> None:
    vpn.start_hub()
    devices = vpn.add_devices(6)  # so few that all pairs are tried before anybody is introduced
    vpn.limit_tunnels(TUNNEL_KBIT)
    content = random.Random(0).randbytes(FILE_BYTES)
    (tmp_path / "sent").write_bytes(content)
    devices[0].ask("send_file", str(tmp_path / "sent"))

    for device in devices:
        device.tell("receive_file", str(tmp_path / device.name))
    wait_for_all(devices, lambda status: status["has_file"], "the file")
    assert all((tmp_path / device.name).read_bytes() == content for device in devices)
    assert vpn.tunnelled_bytes() < 0.75 * len(devices) * FILE_BYTES, "the neighbours brought the rest"
    assert vpn.relayed_between_devices() < FILE_BYTES, "the relay only introduced them"
