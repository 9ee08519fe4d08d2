"""Devices in homes, each behind its own port-keeping NAT, with a relay and hubs that deliver by gossip."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from benchmarks.access_link import InternetWithLinks
from broker.lab.internet import sweep
from broker.lab.network import check_privileges, run_command
from tests.faults.gossip_rig import Program, until
from tests.nat.rig import RelayNetwork, wait_until_ready

__all__ = ["TIMEOUT", "Device", "Homes", "homes_network", "wait_for_all"]

DEVICE = Path(__file__).with_name("swarm_device.py")
TIMEOUT = 90.0
"""Seconds for each step on a busy machine. A dead peer is noticed only after its idle timeout."""
POLL_INTERVAL = 0.1
HUB_PORT = 4433
HUB_HTTP = "127.0.0.1:9464"
VPN = "10.8.0"
VPN_HUB = f"{VPN}.1"
FETCH = """
import sys
from urllib.request import ProxyHandler, build_opener
print(build_opener(ProxyHandler({})).open(sys.argv[1]).read().decode())
"""


class Device:
    """A running swarm_device.py."""

    def __init__(self, name: str, program: Program) -> None:
        self.name = name
        self.program = program
        self._asked = 0

    def __repr__(self) -> str:
        return self.name

    def tell(self, *command: object) -> None:
        """Send a command without waiting for its result."""
        assert self.program.running, self.program.errors
        self._asked += 1
        self.program.process.stdin.write(json.dumps(command).encode() + b"\n")
        self.program.process.stdin.flush()

    def result(self) -> Any:
        """Wait for the result of the last command."""
        program = self.program
        until(lambda: program.lines() == self._asked or not program.running, TIMEOUT, lambda: program.errors)
        assert program.running, program.errors
        return json.loads(program.out.read_bytes().splitlines()[-1])

    def ask(self, *command: object) -> Any:
        self.tell(*command)
        return self.result()


def wait_for_all(devices: Iterable[Device], holds: Callable[[Any], object], what: str, ask: str = "status") -> None:
    """Wait until the answers of all devices to the command ``ask`` meet a condition at the same time."""
    devices = list(devices)
    deadline = time.monotonic() + TIMEOUT
    while True:
        for device in devices:
            device.tell(ask)
        failing = {device: answer for device in devices if not holds(answer := device.result())}
        if not failing:
            return
        assert time.monotonic() < deadline, f"waited {TIMEOUT:g} s for {what}: {failing}"
        time.sleep(POLL_INTERVAL)


class Homes(RelayNetwork):
    """The network of one test. With ``vpn``, the hub listens only on tunnels, which lead to no other device."""

    def __init__(self, folder: Path, internet: InternetWithLinks, *, vpn: bool) -> None:
        super().__init__(folder, internet, relays=1)
        self._vpn = vpn
        self.hubs: dict[str, Program] = {}
        self.devices: list[Device] = []
        self._published: list[int] = []

    def __exit__(self, *exception: object) -> None:
        super().__exit__(*exception)
        for program in self._programs:
            if program.process.stdin:
                with suppress(BrokenPipeError):
                    program.process.stdin.close()

    def start_hub(self, *options: object, host: str = "hub") -> None:
        """Start or restart a hub, on a new public host unless ``host`` exists."""
        if host not in self.internet.hosts and not self.internet.routers([host]):
            self.internet.add(host)
            if self._vpn:
                self._ip(host, "address", "add", VPN_HUB, "dev", "lo")
        config_file = self.folder / f"{host}.toml"
        config_file.write_text('[topics]\ncarrier = "gossip"\n')
        address = VPN_HUB if self._vpn else self.internet.address(host)
        self.hubs[host] = self.start(
            host, "hub", "--open", "--config", config_file, "--data", self.folder / f"{host}-data", "--http", HUB_HTTP,
            "--bind", f"{address}:{HUB_PORT}", "--relay", self.url("relay1"), "--json",
            "--ticket-file", self.folder / f"{host}.ticket", *options, **self._ca,
        )  # fmt: skip
        wait_until_ready(self.hubs[host])

    def add_devices(self, count: int, *, hub: str = "hub") -> list[Device]:
        """Start devices in new homes, and wait until they have direct paths to their hub."""
        added = []
        for _ in range(count):
            number = len(self.devices) + 1
            name = f"home{number}"
            self.internet.add_lan(f"nat{number}", "port-keeping", name)
            if self._vpn:
                self._add_tunnel(name, hub, f"{VPN}.{number + 1}")
            arguments = self._ticket(hub), name, self.authority.file
            program = self.start(name, *arguments, input=None, script=[str(DEVICE)])
            added.append(Device(name, program))
            self.devices.append(added[-1])
        wait_for_all(added, lambda status: status["path"] == "direct", "direct paths to the hub")
        return added

    def _add_tunnel(self, host: str, hub: str, address: str) -> None:
        """Connect a device with the hub. Neither end gets a route to any other address in the VPN."""
        device = f"vpn-{host}"
        namespace = f"{self.internet.prefix}-{host}"
        self._ip(hub, "link", "add", device, "type", "veth", "peer", "name", device, "netns", namespace)
        for end, own, other in (hub, VPN_HUB, address), (host, address, VPN_HUB):
            self._ip(end, "address", "add", own, "peer", other, "dev", device)
            self._ip(end, "link", "set", device, "up")

    def limit_tunnels(self, kbit: int) -> None:
        """Limit what the hub can send to each device through the VPN."""
        for device in self.devices:
            limit = "tbf", "rate", f"{kbit}kbit", "burst", "16kb", "latency", "200ms"
            run_command(
                *self.internet.command("hub", "tc", "qdisc", "add", "dev", f"vpn-{device.name}", "root", *limit)
            )

    def _ip(self, host: str, *arguments: str) -> str:
        return run_command(*self.internet.command(host, "ip", *arguments))

    def _ticket(self, hub: str) -> str:
        return (self.folder / f"{hub}.ticket").read_text().strip()

    def form_swarm(self) -> None:
        """Subscribe everywhere, and wait until all devices have joined the swarm."""
        for device in self.devices:
            device.tell("subscribe")
        wait_for_all(self.devices, _has_joined, "all to join the swarm")

    def publish(self, publisher: Device, count: int = 20) -> None:
        """Publish further events, and wait until every device has all events so far, each once and in order."""
        first = len(self._published) + 1
        numbers = list(range(first, first + count))
        self._published += numbers
        publisher.ask("publish", numbers)
        wait_for_all(self.devices, lambda status: status["events"] == self._published, f"the events to {numbers[-1]}")

    def kill_hubs(self) -> None:
        """Kill all hubs, and wait until the devices have noticed."""
        for hub in self.hubs.values():
            hub.kill()
        wait_for_all(self.devices, lambda status: status["path"] is None, "the loss of the hub")

    def kill(self, device: Device) -> None:
        device.program.kill()
        self.devices.remove(device)

    def relayed_between_devices(self) -> int:
        """Return the bytes that the devices have sent each other through the relay: theirs, less the first hub's."""
        fetch = sys.executable, "-c", FETCH, f"http://{HUB_HTTP}/metrics"
        lines = run_command(*self.internet.command("hub", *fetch)).splitlines()
        of_hub = sum(float(line.split()[-1]) for line in lines if line.startswith("broker_relay_bytes_total{"))
        of_devices = sum(device.ask("relayed_bytes") for device in self.devices)
        return int(of_devices - of_hub) // 2  # both ends count each byte

    def tunnelled_bytes(self) -> int:
        """Return the bytes that the hub has sent into the VPN."""
        links = json.loads(self._ip("hub", "-json", "-statistics", "link"))
        return sum(link["stats64"]["tx"]["bytes"] for link in links if link["ifname"].startswith("vpn-"))


def _has_joined(status: dict[str, Any]) -> bool:
    return status["carrier"] == "gossip" and status["counts"]["neighbours"] > 0


@contextmanager
def homes_network(folder: Path, *, vpn: bool = False) -> Iterator[Homes]:
    """Create the network, start its relay, and remove everything afterwards."""
    check_privileges()
    sweep()
    internet = InternetWithLinks()
    try:
        internet.up()
        with Homes(folder, internet, vpn=vpn) as homes:
            yield homes
    finally:
        internet.down()
