"""An access line for a router of the emulated internet: it delays packets, and counts their bytes by flow.

The router's port is moved to a bridge of its own, and a thread copies frames between that bridge and the public one
through two TAP devices. The kernel segments packets before they reach a TAP device, so the counts are those of a wire.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import socket
import struct
import threading
import time
from collections import Counter, deque
from collections.abc import Collection
from typing import Final, Self

from broker.lab.internet import Internet
from broker.lab.network import run_command

__all__ = ["FLOWS", "Line"]

FLOWS: Final = ("relay", "https", "discovery", "direct", "punching")
"""The kinds of traffic: connections to a relay, short HTTPS requests to it, its address discovery over UDP, UDP to a
public address of a peer, and UDP to a private one, which only hole punching sends."""

TUNSETIFF: Final = 0x400454CA
TAP_WITHOUT_HEADER: Final = 0x1002
ETHERNET_HEADER_BYTES: Final = 14
IPV4: Final = b"\x08\x00"
MAX_REQUEST_SECONDS: Final = 3.0
"""A TCP connection that is used for no longer than this counts as an HTTPS request."""
POLL_INTERVAL: Final = 0.2


class Line:
    """The link between one host of the public segment and the rest, used as a context manager.

    Args:
        internet: The emulated internet.
        host: A server or NAT router on the public segment.
        relays: The IP addresses of the relays.
        round_trip: Seconds that the line adds to a round trip. The attribute may be changed at any time.
    """

    def __init__(self, internet: Internet, host: str, relays: Collection[str], round_trip: float) -> None:
        self.round_trip = round_trip
        self.down = False
        """Whether the line drops all packets."""
        self._namespace, self._number = f"{internet.prefix}-net", internet.hosts[host]
        self._port = f"{internet.prefix}{self._number}"
        self._relays = {socket.inet_aton(address) for address in relays}
        self._packets: list[tuple[float, str | frozenset[bytes], int]] = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._carry, daemon=True)

    def __enter__(self) -> Self:
        self._taps: list[int] = []
        bridge = f"line{self._number}"
        self._ip(f"link add {bridge} up type bridge")
        for side, master in (("near", bridge), ("far", "bridge")):
            # A TAP device is created in the caller's namespace. It stays down until it has been moved.
            name = f"{self._port}{side[0]}"
            self._taps.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
            fcntl.ioctl(self._taps[-1], TUNSETIFF, struct.pack("16sH", name.encode(), TAP_WITHOUT_HEADER))
            run_command("ip", "link", "set", name, "netns", self._namespace)
            self._ip(f"link set {name} master {master} up")
        self._ip(f"link set {self._port} master {bridge}")
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()
        for tap in self._taps:
            os.close(tap)

    def rates(self, since: float, until: float) -> dict[str, float]:
        """Return the bytes per second of each flow between two monotonic times: whole IPv4 packets, both directions."""
        packets = list(self._packets)
        first = {flow: at for at, flow, _ in reversed(packets)}
        last = {flow: at for at, flow, _ in packets}
        totals = Counter[str]()
        for at, flow, size in packets:
            if since <= at < until:
                if not isinstance(flow, str):
                    flow = "https" if last[flow] - first[flow] <= MAX_REQUEST_SECONDS else "relay"
                totals[flow] += size
        return {flow: totals[flow] / (until - since) for flow in FLOWS}

    def _ip(self, command: str) -> None:
        run_command("ip", "-n", self._namespace, *command.split())

    def _carry(self) -> None:
        queue: deque[tuple[float, int, bytes]] = deque()
        while not self._stopping.is_set():
            wait = min(POLL_INTERVAL, max(0.0, queue[0][0] - time.monotonic())) if queue else POLL_INTERVAL
            for tap in select.select(self._taps, [], [], wait)[0]:
                try:
                    frame = os.read(tap, 65_536)
                except OSError:
                    return  # the namespace has been removed
                if not self.down:
                    self._count(frame)
                    queue.append((time.monotonic() + self.round_trip / 2, self._taps[tap == self._taps[0]], frame))
            while queue and queue[0][0] <= time.monotonic():
                with contextlib.suppress(OSError):
                    os.write(*queue.popleft()[1:])

    def _count(self, frame: bytes) -> None:
        if frame[ETHERNET_HEADER_BYTES - 2 : ETHERNET_HEADER_BYTES] != IPV4:
            return
        packet = frame[ETHERNET_HEADER_BYTES:]
        protocol, source, destination = packet[9], packet[12:16], packet[16:20]
        flow: str | frozenset[bytes]
        if protocol == socket.IPPROTO_TCP:
            ports = packet[(packet[0] & 0x0F) * 4 :]
            flow = frozenset((source + ports[:2], destination + ports[2:4]))
        elif protocol != socket.IPPROTO_UDP:
            return  # the bridges' own IGMP, and ICMP errors, which the emulated routers make up
        elif self._relays & {source, destination}:
            flow = "discovery"
        else:
            flow = "punching" if destination.startswith(bytes((192, 168))) else "direct"
        self._packets.append((time.monotonic(), flow, len(packet)))
