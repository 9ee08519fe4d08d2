"""Hosts as network namespaces on one bridge, and what can happen to their links: cut, lossy, slow.

The bridge has a namespace of its own; the machine itself is one more host on it, so that a person's browser reaches the
rest. Needs root, iproute2 and nftables. Nothing of it outlives :meth:`Network.down`. Not here: what runs on a host
(cluster.py), and routers with networks behind them (internet.py).
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from typing import Any, Final

from broker.errors import UsageError

__all__ = ["TABLE", "Network", "check_privileges", "run_command"]

TOOLS: Final = {"ip": "iproute2", "nft": "nftables", "tc": "iproute2"}
"""Programs, and the Debian packages that have them."""
GATEWAY: Final = 1
"""The last number of the address of whoever holds the bridge: this machine, or a router."""
COMMAND_TIMEOUT: Final = 20.0
TABLE: Final = "inet lab"


def check_privileges(advice: str = "--plain runs the same on loopback, without broken links") -> None:
    """Raises UsageError when namespaces cannot be made here, and says what to do."""
    missing = sorted({package for tool, package in TOOLS.items() if shutil.which(tool) is None})
    if missing:
        raise UsageError(f"the lab needs {', '.join(missing)}; as root, type: apt-get install {' '.join(missing)}")
    if os.geteuid() != 0:
        raise UsageError(f"network namespaces need root; {advice}")


def run_command(*command: str, check: bool = True) -> str:
    """Runs one of TOOLS to its end and returns what it says. UsageError with its own words when it fails."""
    # In a process group of its own: an interrupt at the terminal does not end the tidying up.
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False, process_group=0
    )
    if check and done.returncode:
        raise UsageError(f"`{' '.join(command)}` failed: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


class Network:
    """``prefix`` begins the name of every namespace and device (8 characters at most); ``subnet`` is the first three
    numbers of the addresses; ``holder`` is the host that holds the bridge."""

    def __init__(
        self, prefix: str, subnet: str, hosts: Mapping[str, int] | None = None, *, holder: str = "net"
    ) -> None:
        self.prefix, self.subnet, self._bridge_namespace = prefix, subnet, f"{prefix}-{holder}"
        self.hosts: dict[str, int] = dict(hosts or {})

    def state(self) -> dict[str, Any]:
        """From which another process finds it again."""
        return {"prefix": self.prefix, "subnet": self.subnet, "hosts": self.hosts}

    def address(self, host: str) -> str:
        return f"{self.subnet}.{self.hosts[host]}"

    def command(self, host: str, *command: str) -> list[str]:
        """``command`` as it runs on a host; it takes the place of ``ip``, so its process id is the program's."""
        return ["ip", "netns", "exec", self._namespace(host), *command]

    def up(self) -> None:
        """The bridge, and this machine on it."""
        outside, inside = f"{self.prefix}0", f"{self.prefix}0b"
        run_command("ip", "netns", "add", self._bridge_namespace)
        self._add_bridge()
        run_command(
            "ip", "link", "add", outside, "type", "veth", "peer", "name", inside, "netns", self._bridge_namespace
        )
        run_command("ip", "-n", self._bridge_namespace, "link", "set", inside, "master", "bridge", "up")
        run_command("ip", "address", "add", f"{self.subnet}.{GATEWAY}/24", "dev", outside)
        run_command("ip", "link", "set", outside, "up")

    def _add_bridge(self) -> None:
        run_command("ip", "-n", self._bridge_namespace, "link", "add", "bridge", "type", "bridge")
        run_command("ip", "-n", self._bridge_namespace, "link", "set", "bridge", "up")

    def add(self, host: str) -> str:
        """A further host. Returns its address."""
        number = next(number for number in range(GATEWAY + 1, 255) if number not in self.hosts.values())
        self.hosts[host] = number
        space, device = self._namespace(host), f"{self.prefix}{number}"
        run_command("ip", "netns", "add", space)
        run_command("ip", "-n", self._bridge_namespace, "link", "add", device, "type", "veth", "peer", "name", "eth0",
           "netns", space)  # fmt: skip
        run_command("ip", "-n", self._bridge_namespace, "link", "set", device, "master", "bridge", "up")
        run_command("ip", "-n", space, "address", "add", f"{self.address(host)}/24", "dev", "eth0")
        run_command("ip", "-n", space, "link", "set", "lo", "up")
        run_command("ip", "-n", space, "link", "set", "eth0", "up")
        self._nft(host, f"add table {TABLE}")
        self._nft(host, f"add chain {TABLE} arriving {{ type filter hook input priority 0; }}")
        return self.address(host)

    def remove(self, host: str) -> None:
        run_command("ip", "netns", "delete", self._namespace(host), check=False)
        del self.hosts[host]

    def down(self) -> None:
        """Leaves nothing, however far :meth:`up` and :meth:`add` came."""
        for host in list(self.hosts):
            self.remove(host)
        run_command("ip", "link", "delete", f"{self.prefix}0", check=False)
        run_command("ip", "netns", "delete", self._bridge_namespace, check=False)

    # What happens to links.

    def cut(self, some: Iterable[str], others: Iterable[str], *, one_way: bool = False) -> None:
        """Nothing passes between the two sides any more; ``one_way``: what ``some`` send does not reach ``others``."""
        some, others = list(some), list(others)
        self._block(others, some)
        if not one_way:
            self._block(some, others)

    def _block(self, receivers: list[str], senders: list[str]) -> None:
        addresses = ", ".join(self.address(host) for host in senders)
        for host in receivers:
            if addresses and host not in senders:
                self._nft(host, f"add rule {TABLE} arriving ip saddr {{ {addresses} }} drop")

    def add_loss(self, hosts: Iterable[str], percent: int) -> None:
        """Of what arrives at a host, so many packets in a hundred do not."""
        for host in hosts:
            self._nft(host, f"add rule {TABLE} arriving iifname eth0 numgen random mod 100 < {percent} drop")

    def limit_rate(self, hosts: Iterable[str], kbit: int) -> None:
        """What comes to a host comes at so many kbit a second, with a queue of 400 ms."""
        for host in hosts:
            device = f"{self.prefix}{self.hosts[host]}"
            run_command("tc", "-n", self._bridge_namespace, "qdisc", "replace", "dev", device, "root", "tbf",
                 "rate", f"{kbit}kbit", "burst", "32kb", "latency", "400ms")  # fmt: skip

    def heal(self) -> None:
        """All links are whole again."""
        for host, number in self.hosts.items():
            self._nft(host, f"flush chain {TABLE} arriving")
            run_command("tc", "-n", self._bridge_namespace, "qdisc", "delete", "dev", f"{self.prefix}{number}", "root",
                 check=False)  # fmt: skip

    def _nft(self, host: str, rule: str) -> None:
        run_command(*self.command(host, "nft", rule))

    def _namespace(self, host: str) -> str:
        return f"{self.prefix}-{host}"
