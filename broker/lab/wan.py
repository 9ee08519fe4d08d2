"""An emulated wide-area network: delay, jitter, loss, rate limits, partitions and firewalls, all in user space.

A host is a number from 1 to 254, and has the address ``10.77.0.NUMBER``. All addresses belong to one network namespace,
so one process can act as many hosts by binding each socket to a different address. Every IPv4 packet between two of
them, UDP or TCP, passes through the router (wan_router.c). It works in ticks of 1 ms, which can add up to 2 ms to a
packet's delay. The namespace has no route to anywhere else.

Hubs and spokes on this network are started by deployment.py.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final, Self

from broker.errors import UsageError
from broker.lab.namespace import Namespace
from broker.lab.wan_router import DEVICE, TUN, RouterState, count_overruns, is_prebuilt, start_router

__all__ = [
    "DEVICE_QUEUE_PACKETS",
    "HUB",
    "MAX_SPOKE_HOSTS",
    "PUBLISHER",
    "QUEUE_SECONDS",
    "RELAY",
    "UNBOUND",
    "Firewall",
    "Traffic",
    "Wan",
    "address",
    "check_requirements",
    "run_ip",
    "spoke_hosts",
]

HUB: Final = 1
RELAY: Final = 2
PUBLISHER: Final = 3
FIRST_SPOKE: Final = 10
UNBOUND: Final = 254
"""The host number (last address byte) that the emulated network gives to sockets not bound to an address: those of CLI
commands, and TCP connections to a relay."""
ALL_HOSTS: Final = range(1, UNBOUND + 1)
MAX_SPOKE_HOSTS: Final = UNBOUND - FIRST_SPOKE

SUBNET: Final = "10.77.0"
BYTES_PER_MBIT: Final = 125_000
DEVICE_QUEUE_PACKETS: Final = 20_000
"""The queue length of the emulated network's TUN device: packets that can wait while the router process is not
scheduled."""
QUEUE_SECONDS: Final = 0.1
"""The seconds of traffic that a rate-limited link holds by default."""
PROGRAMS: Final = {"ip": "iproute2", "cc": "gcc", "setpriv": "util-linux"}
"""The programs that the emulated wide-area network needs, and the Debian package of each."""


class Firewall(IntEnum):
    """The firewall mode of an emulated host, which decides which incoming packets it accepts. Outgoing packets always
    pass."""

    OPEN = 0
    STATEFUL = 1
    """The host accepts packets only from hosts that it has sent to in the last 30 s, on any port. Hole
    punching works."""
    SERVERS_ONLY = 2
    """The host accepts packets only from hosts with ``server=True``. Hole punching fails, as between symmetric NATs."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """The packet and byte counters of one host on the emulated network. Bytes are those of whole IP packets."""

    sent_bytes: int
    """Bytes that the host's uplink accepted, whether or not they arrived. Excludes traffic to hosts that share the
    uplink."""
    sent_packets: int
    received_bytes: int
    received_packets: int
    queue_drops: int
    """The number of packets from or to this host that were dropped because its uplink's or downlink's queue
    was full."""
    lost: int
    """The number of packets from this host that the emulated random packet loss dropped."""
    blocked: int
    """Packets from this host that a firewall or partition stopped."""
    bytes_to: dict[int, int]
    """The bytes that this host sent, by destination host number; hosts that were sent nothing are left out."""


def address(host: int) -> str:
    return f"{SUBNET}.{_checked(host)}"


def spoke_hosts(count: int) -> list[int]:
    """Return the numbers of ``count`` emulated hosts for spokes: the first that are not reserved for the hub, the relay
    or the publisher."""
    if not 0 <= count <= MAX_SPOKE_HOSTS:
        raise ValueError(f"the network has hosts for 0 to {MAX_SPOKE_HOSTS} spokes, not {count}")
    return list(range(FIRST_SPOKE, FIRST_SPOKE + count))


def check_requirements(more: Mapping[str, str] | None = None) -> None:
    """Raise UsageError, naming all that is missing, if the network cannot run here or needs ``more`` programs."""
    if sys.platform != "linux":
        raise UsageError("the emulated network needs Linux")
    programs = {name: package for name, package in PROGRAMS.items() if name != "cc" or not is_prebuilt()}
    programs |= more or {}
    missing = [f"`{name}` (Debian package {package})" for name, package in programs.items() if not shutil.which(name)]
    if os.geteuid() != 0:
        missing.append("root")
    if not TUN.exists():
        missing.append(f"{TUN} (`modprobe tun`; for a container, `--device {TUN}`)")
    elif not os.access(TUN, os.R_OK | os.W_OK):
        missing.append(f"permission to read and write {TUN} (use sudo)")
    if missing:
        raise UsageError(f"the emulated network needs {', '.join(missing)}")


class Wan:
    """An emulated wide-area network with configurable delay, loss and bandwidth, used as a context manager. Any number
    can exist at the same time, also in one process.

    By default spoke hosts have delays spread evenly from 10 to 40 ms, other hosts have 10 ms, and all have 2 ms of
    jitter. That makes 20 to 80 ms one way between two hosts. There is no loss, rate limit or firewall.

    Args:
        directory: Receives the router program and the logs; created if necessary. Use one per network.
        seed: Seeds loss and jitter.
        offload: Pass the segments of one TCP or UDP write through the router as one packet, which saves CPU time on
            fast lines. Rates and byte counters still include the headers of every segment.
    """

    namespace: Namespace
    """The Linux network namespace of the emulated network, through which processes are started inside it."""

    def __init__(self, directory: Path, *, seed: int = 0, offload: bool = False) -> None:
        self.directory = directory.resolve()
        self._seed = seed
        self._offload = offload

    def __enter__(self) -> Self:
        check_requirements()
        self.directory.mkdir(parents=True, exist_ok=True)
        with ExitStack() as cleanup:
            self.namespace = Namespace(self.directory)
            cleanup.callback(self.namespace.close)
            self.router, self._state = start_router(self.namespace, self._seed, offload=self._offload)
            for host in ALL_HOSTS:
                # A stride of 7 gives even a few consecutive hosts both short and long delays.
                extra = 0.002 * (7 * host % 16) if FIRST_SPOKE <= host < UNBOUND else 0
                self.configure(host, delay=0.010 + extra, jitter=0.002, queue=QUEUE_SECONDS, uplink=host)
            self.configure([HUB, RELAY], server=True)
            self.namespace.call(_route_through_device)
            cleanup.callback(self.namespace.call, _restore_routing)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def configure(
        self,
        hosts: int | Iterable[int],
        *,
        delay: float | None = None,
        jitter: float | None = None,
        loss: float | None = None,
        up_mbit: float | None = None,
        down_mbit: float | None = None,
        queue: float | None = None,
        uplink: int | None = None,
        firewall: Firewall | None = None,
        server: bool | None = None,
    ) -> None:
        """Change the emulated delay, loss, bandwidth or firewall of hosts, with immediate effect. Settings that are not
        given stay as they are.

        Args:
            hosts: One host or several.
            delay: Seconds between the host and the core. A packet is delayed by both its sender's and its receiver's.
            jitter: Maximum random extra delay in seconds. It never reorders packets.
            loss: Probability, from 0 to 1, that a packet from or to the host is lost.
            up_mbit: Uplink rate in Mbit/s; 0 is unlimited.
            down_mbit: Downlink rate in Mbit/s; 0 is unlimited.
            queue: Seconds of traffic that each rate-limited link holds before it drops new packets.
            uplink: Send through this host's uplink, sharing its rate and queue. Hosts on one uplink reach each other
                without delay, loss or firewall. The host's own number ends the sharing.
            firewall: Which incoming packets the host accepts.
            server: Whether the host passes ``Firewall.SERVERS_ONLY``.

        Raises:
            ValueError: A host or a value is out of range.
        """
        amounts = {"delay": delay, "jitter": jitter, "queue": queue, "up_mbit": up_mbit, "down_mbit": down_mbit}
        for name, amount in amounts.items():
            if amount is not None and not 0 <= amount < float("inf"):
                raise ValueError(f"{name} must be a finite number of at least 0, not {amount}")
        if loss is not None and not 0 <= loss <= 1:
            raise ValueError(f"loss must be a probability from 0 to 1, not {loss}")
        fields = {
            "delay": delay,
            "jitter": jitter,
            "loss": loss,
            "up_rate": None if up_mbit is None else up_mbit * BYTES_PER_MBIT,
            "down_rate": None if down_mbit is None else down_mbit * BYTES_PER_MBIT,
            "queue": queue,
            "uplink": None if uplink is None else _checked(uplink),
            "firewall": None if firewall is None else Firewall(firewall),
            "server": server,
        }
        for host in _host_list(hosts):
            for name, value in fields.items():
                if value is not None:
                    setattr(self._state.links[host], name, value)

    def partition(self, *groups: int | Iterable[int]) -> None:
        """Partition the emulated network, cutting each group of hosts off from all other hosts. Replaces an earlier
        partition."""
        sides = {host: side for side, group in enumerate(groups, 1) for host in _host_list(group)}
        for host in ALL_HOSTS:
            self._state.links[host].partition = sides.get(host, 0)

    def heal(self) -> None:
        """End the emulated network's partition, so that no group of hosts is cut off any more."""
        self.partition()

    def meter(self) -> Callable[[int], Traffic]:
        """Start measuring traffic: return a function that gives an emulated host's packet and byte counts since this
        call."""
        start = RouterState.from_buffer_copy(self._state)

        def traffic(host: int) -> Traffic:
            now = self._state.counters[_checked(host)]
            before = start.counters[host]
            totals = {name: getattr(now, name) - getattr(before, name) for name, _ in now._fields_[:-1]}
            sent = {other: size for other in ALL_HOSTS if (size := now.bytes_to[other] - before.bytes_to[other])}
            return Traffic(**totals, bytes_to=sent)

        return traffic

    def overruns(self) -> int:
        """Count the packets lost because the emulated network's router process could not keep up. Above 0, a
        measurement is distorted."""
        return count_overruns(self.namespace, self._state)

    def open_socket(self, host: int, kind: socket.SocketKind = socket.SOCK_DGRAM, port: int = 0) -> socket.socket:
        """Return a socket that is bound to a host's address. The caller closes it."""
        local = address(host), port
        opened = self.namespace.call(lambda: socket.socket(socket.AF_INET, kind))
        try:
            opened.bind(local)
        except OSError:
            opened.close()
            raise
        return opened


def _checked(host: int) -> int:
    if host not in ALL_HOSTS:
        raise ValueError(f"a host must be a number from 1 to {UNBOUND}, not {host!r}")
    return host


def _host_list(hosts: int | Iterable[int]) -> list[int]:
    return [_checked(host) for host in ([hosts] if isinstance(hosts, int) else hosts)]


def _route_through_device() -> None:
    """Set up the emulated hosts' addresses, and route the packets between them through the router's TUN device. Must
    run inside the namespace.

    The kernel would deliver packets between its own addresses over loopback. So the rule that looks up local addresses
    moves behind one that sends the subnet to the TUN device, and comes first only for packets that return from there.
    The kernel accepts their local source addresses, because its reverse-path check also leads to that device.
    """
    commands = [
        "link set lo up",
        f"link set {DEVICE} txqueuelen {DEVICE_QUEUE_PACKETS} up",
        *(f"address add {address(host)}/32 dev {DEVICE}" for host in ALL_HOSTS),
        f"route add {SUBNET}.0/24 dev {DEVICE} src {address(UNBOUND)} table 77",
        f"rule add priority 1 iif {DEVICE} lookup local",
        f"rule add priority 2 to {SUBNET}.0/24 lookup 77",
        "rule add priority 3 lookup local",
        "rule delete priority 0",
    ]
    run_ip(commands)


def _restore_routing() -> None:
    """Undo the rules of :func:`_route_through_device`, for a namespace that outlives the network, as a container's
    does. The addresses and the route disappear with the device."""
    run_ip(["rule add priority 0 lookup local", *(f"rule delete priority {number}" for number in (1, 2, 3))])


def run_ip(commands: list[str]) -> None:
    """Run ``ip`` commands in this thread's network namespace. Raises UsageError if one fails."""
    # A separate process group keeps Ctrl-C from interrupting the change halfway.
    result = subprocess.run(
        ["ip", "-batch", "-"], input="\n".join(commands), capture_output=True, text=True, process_group=0
    )
    if result.returncode:
        raise UsageError(f"`ip` could not configure the emulated network: {result.stderr.strip()}")
