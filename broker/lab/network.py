"""An emulated network whose hosts are network namespaces on one bridge, with partitions, packet loss and rate limits.

The bridge has its own namespace. This machine is attached to it too, so that a browser can reach the hosts. Requires
root, iproute2 and nftables. :meth:`Network.down` removes everything. internet.py adds NAT routers.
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
"""The programs that the emulated network needs, and the Debian package of each."""
GATEWAY: Final = 1
"""The last byte of the gateway's IP address in an emulated network. The gateway is this machine, or the NAT router of a
local network."""
COMMAND_TIMEOUT: Final = 20.0
TABLE: Final = "inet lab"


def check_privileges(advice: str = "use --plain to run on loopback, without link faults") -> None:
    """Raise UsageError if the tools or root privileges for network namespaces are missing. ``advice`` ends
    the message."""
    missing = sorted({package for tool, package in TOOLS.items() if shutil.which(tool) is None})
    if missing:
        raise UsageError(f"the lab needs {', '.join(missing)}; as root, run: apt-get install {' '.join(missing)}")
    if os.geteuid() != 0:
        raise UsageError(f"network namespaces need root; {advice}")


def run_command(*command: str, check: bool = True) -> str:
    """Run a command and return its output. If it fails and ``check`` is true, raise UsageError with its
    error message."""
    # A separate process group keeps Ctrl-C from interrupting the cleanup commands.
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False, process_group=0
    )
    if check and done.returncode:
        raise UsageError(f"`{' '.join(command)}` failed: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


class Network:
    """An emulated network: a Linux bridge, and the network namespaces that are attached to it as hosts.

    Args:
        prefix: Starts the name of every namespace and device; at most 8 characters.
        subnet: The first three bytes of all addresses, such as ``10.77.0``.
        hosts: The last address byte of each host that already exists.
        holder: The host in whose namespace the bridge is.
    """

    def __init__(
        self, prefix: str, subnet: str, hosts: Mapping[str, int] | None = None, *, holder: str = "net"
    ) -> None:
        self.prefix = prefix
        self.subnet = subnet
        self._bridge_namespace = f"{prefix}-{holder}"
        self.hosts: dict[str, int] = dict(hosts or {})

    def state(self) -> dict[str, Any]:
        """Return the constructor arguments, as JSON data, with which another process can control this network."""
        return {"prefix": self.prefix, "subnet": self.subnet, "hosts": self.hosts}

    def address(self, host: str) -> str:
        return f"{self.subnet}.{self.hosts[host]}"

    def command(self, host: str, *command: str) -> list[str]:
        """Wrap a command so that it runs on ``host``. ``ip`` execs the command, so the process id is the command's."""
        return ["ip", "netns", "exec", self._namespace(host), *command]

    def up(self) -> None:
        """Create the emulated network's Linux bridge, and attach this machine to it."""
        outside = f"{self.prefix}0"
        inside = f"{self.prefix}0b"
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
        """Create a host (a network namespace) in the emulated network, and return its IP address."""
        number = next(number for number in range(GATEWAY + 1, 255) if number not in self.hosts.values())
        self.hosts[host] = number
        namespace = self._namespace(host)
        device = f"{self.prefix}{number}"
        run_command("ip", "netns", "add", namespace)
        self._add_link(host, device)
        run_command("ip", "-n", self._bridge_namespace, "link", "set", device, "master", "bridge", "up")
        run_command("ip", "-n", namespace, "address", "add", f"{self.address(host)}/24", "dev", "eth0")
        run_command("ip", "-n", namespace, "link", "set", "lo", "up")
        run_command("ip", "-n", namespace, "link", "set", "eth0", "up")
        self._nft(host, f"add table {TABLE}")
        self._nft(host, f"add chain {TABLE} arriving {{ type filter hook input priority 0; }}")
        return self.address(host)

    def _add_link(self, host: str, device: str) -> None:
        """Connect the host's ``eth0`` to a new ``device`` in the bridge's namespace."""
        peer = "peer", "name", "eth0", "netns", self._namespace(host)
        run_command("ip", "-n", self._bridge_namespace, "link", "add", device, "type", "veth", *peer)

    def remove(self, host: str) -> None:
        run_command("ip", "netns", "delete", self._namespace(host), check=False)
        del self.hosts[host]

    def down(self) -> None:
        """Remove all hosts and the bridge of the emulated network, even if :meth:`up` or :meth:`add` did not finish."""
        for host in list(self.hosts):
            self.remove(host)
        run_command("ip", "link", "delete", f"{self.prefix}0", check=False)
        run_command("ip", "netns", "delete", self._bridge_namespace, check=False)

    # Link faults.

    def cut(self, some: Iterable[str], others: Iterable[str], *, one_way: bool = False) -> None:
        """Drop all packets between two sets of hosts. With ``one_way``, drop only those from ``some`` to ``others``."""
        some = list(some)
        others = list(others)
        self._block(others, some)
        if not one_way:
            self._block(some, others)

    def _block(self, receivers: list[str], senders: list[str]) -> None:
        addresses = ", ".join(self.address(host) for host in senders)
        for host in receivers:
            if addresses and host not in senders:
                self._nft(host, f"add rule {TABLE} arriving ip saddr {{ {addresses} }} drop")

    def add_loss(self, hosts: Iterable[str], percent: int) -> None:
        """Drop ``percent`` percent of the packets that arrive at each of these hosts."""
        for host in hosts:
            self._nft(host, f"add rule {TABLE} arriving iifname != lo numgen random mod 100 < {percent} drop")

    def limit_rate(self, hosts: Iterable[str], kbit: int) -> None:
        """Limit the incoming traffic of each of these hosts to ``kbit`` kbit/s, with a queue of 400 ms."""
        for host in hosts:
            device = f"{self.prefix}{self.hosts[host]}"
            run_command("tc", "-n", self._bridge_namespace, "qdisc", "replace", "dev", device, "root", "tbf",
                 "rate", f"{kbit}kbit", "burst", "32kb", "latency", "400ms")  # fmt: skip

    def heal(self) -> None:
        """Remove all partitions, packet loss and rate limits."""
        for host, number in self.hosts.items():
            self._nft(host, f"flush chain {TABLE} arriving")
            run_command("tc", "-n", self._bridge_namespace, "qdisc", "delete", "dev", f"{self.prefix}{number}", "root",
                 check=False)  # fmt: skip

    def _nft(self, host: str, rule: str) -> None:
        run_command(*self.command(host, "nft", rule))

    def _namespace(self, host: str) -> str:
        return f"{self.prefix}-{host}"
