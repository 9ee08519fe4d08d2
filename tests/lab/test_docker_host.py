"""On a host with many Docker bridges, a hub's ticket prefers the real addresses, also after a further
bridge appears."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.lab.network import run_command
from broker.protocol.ticket import Ticket
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher, a_network, until

pytestmark = pytest.mark.system

BRIDGES = 40


def test_a_hub_beside_many_bridges_is_found(tmp_path: Path) -> None:
    with a_network("m", "docker", "other") as network, ProcessLauncher(tmp_path, network) as place:

        def bridge(number: int) -> None:
            # The low subnet numbers sort before the host's own address.
            here = network.command("docker", "ip")
            run_command(*here, "link", "add", f"br-{number}", "type", "bridge")
            run_command(*here, "address", "add", f"10.1.{number}.1/24", "dev", f"br-{number}")
            run_command(*here, "link", "set", f"br-{number}", "up")

        for number in range(BRIDGES):
            bridge(number)
        run_command(*network.command("docker", "ip", "link", "add", "lan1", "type", "veth", "peer", "name", "lan1b"))
        run_command(*network.command("docker", "ip", "address", "add", "192.168.77.5/24", "dev", "lan1"))
        for end in ("lan1", "lan1b"):
            run_command(*network.command("docker", "ip", "link", "set", end, "up"))
        run_command(*network.command("docker", "ip", "route", "add", "default", "via", f"{network.subnet}.1"))
        file = tmp_path / "hub.ticket"
        hub = place.start(
            "docker", "hub", "--open", "--http", "off", "--bind", "0.0.0.0:0", "--json", "--ticket-file", file
        )
        until(lambda: hub.lines() or not hub.running, START_TIMEOUT, lambda: hub.errors)
        addrs = Ticket.decode(file.read_text()).addrs
        hosts = [address.rpartition(":")[0] for address in addrs]
        assert hosts[:2] == [network.address("docker"), "192.168.77.5"], "the default route's, then no bridge's"
        assert len(hosts) == 16

        server = place.start("other", "serve", f"@{file}", "--exec", "one=echo 1", "--json", "--log-level", "info")
        until(lambda: server.lines() or not server.running, START_TIMEOUT, lambda: server.errors)
        bridge(BRIDGES)
        run_command(
            *network.command("docker", "ip", "address", "add", "192.168.77.4/24", "dev", "lan1")
        )  # this one is announced
        until(lambda: "192.168.77.4:" in " ".join(Ticket.decode(file.read_text()).addrs), START_TIMEOUT)
        call = place.start("other", "call", f"@{file}", "one")
        assert call.status(START_TIMEOUT) == 0, call.errors
        assert "connecting again" not in server.errors
