"""Notices that this machine has a new way into the network, so that a peer is worth dialling again.

Only gains count: a default route, an address or a carrier on that route's interface, another local address towards the
peer, or waking from sleep. Losses and unrelated interfaces, such as those of containers, are ignored. Nothing is sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from broker.runtime.clock import Clock, SystemClock, Timer

if sys.platform == "linux":
    import fcntl

__all__ = ["POLL_INTERVAL", "NetworkReader", "NetworkState", "NetworkWatch", "read_network_state"]

POLL_INTERVAL: Final = 0.25
"""Seconds between two readings of the network's state."""
MIN_SLEEP: Final = 1.0
"""Seconds for which the machine must have been suspended for that to count as sleep."""
MAX_TABLE_BYTES: Final = 65_536
"""Bytes that are read of each of the kernel's tables, since a router's can have a million rows."""

SIOCGIFFLAGS = 0x8913
SIOCGIFADDR = 0x8915
IFF_RUNNING = 0x40
IFA_F_TENTATIVE: Final = 0x40


class NetworkState(NamedTuple):
    """One reading of the machine's network."""

    routes: frozenset[str]
    """An opaque description of each usable route and address."""
    suspended: float
    """Seconds for which the machine has been suspended since it booted."""


def read_network_state(addrs: Sequence[str]) -> NetworkState:
    """Read the default routes (on Linux), and the local address that leads to each of these ``ip:port`` addresses."""
    sources = (f"{address} from {source}" for address in addrs if (source := _source_address(address)))
    return NetworkState(frozenset((*sources, *_default_routes())), SystemClock.suspended())


class NetworkReader(NamedTuple):
    """Reads the machine's routes to ``addrs`` when it is called. Equal readers give equal results."""

    read: Callable[[Sequence[str]], NetworkState]
    addrs: tuple[str, ...]

    def __call__(self) -> NetworkState:
        return self.read(self.addrs)


_pollers: WeakValueDictionary[tuple[int, NetworkReader], _Poller] = WeakValueDictionary()
"""The running pollers, by the id of their event loop and their reader."""


class NetworkWatch:
    """Polls ``read`` until `stop`, and calls ``on_change`` after each gain, with whether the machine has slept.

    The watches of one event loop that have equal readers share their readings. Otherwise a process with thousands of
    spokes would have no time left to reconnect them.
    """

    def __init__(self, read: NetworkReader, clock: Clock, on_change: Callable[[bool], None]) -> None:
        self._key = id(asyncio.get_running_loop()), read
        self._poller = _pollers.get(self._key) or _pollers.setdefault(self._key, _Poller(read, clock))
        self._poller.listeners[self] = on_change

    def stop(self) -> None:
        if self._poller.listeners.pop(self, None) is not None and not self._poller.listeners:
            self._poller.timer.cancel()
            del _pollers[self._key]


class _Poller:
    """Reads the network's state for as long as it has listeners."""

    def __init__(self, read: NetworkReader, clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._loop = asyncio.get_running_loop()  # held so that no other loop gets its id
        self.listeners: dict[NetworkWatch, Callable[[bool], None]] = {}
        self._state = self._read()
        self.timer: Timer = clock.call_later(POLL_INTERVAL, self._poll)

    def _poll(self) -> None:
        self.timer = self._clock.call_later(POLL_INTERVAL, self._poll)
        before = self._state
        self._state = self._read()
        slept = self._state.suspended - before.suspended >= MIN_SLEEP
        if slept or self._state.routes - before.routes:
            for on_change in list(self.listeners.values()):
                on_change(slept)


def _source_address(address: str) -> str | None:
    """Return the local address from which packets to ``address`` would leave, or None if there is no route."""
    host, _, port = address.rpartition(":")
    try:
        family, kind, _, _, target = socket.getaddrinfo(
            host.strip("[]").encode(), port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        )[0]
        with socket.socket(family, kind) as udp:
            udp.connect(target)  # for UDP this only looks up the route
            return str(udp.getsockname()[0])
    except (OSError, UnicodeError):
        return None


def _default_routes() -> Iterator[str]:
    """Describe each default route whose interface has a carrier, and the addresses of that interface."""
    gateways = [(row[0], row[2]) for row in _table("route", 8) if row[1] == row[7] == "00000000"]
    gateways += [(row[9], row[4]) for row in _table("ipv6_route", 10) if row[1] == "00" and row[9] != "lo"]
    running = set()
    for interface, gateway in gateways:
        flags = _ask_interface(interface, SIOCGIFFLAGS)
        if flags and struct.unpack_from("H", flags)[0] & IFF_RUNNING:
            running.add(interface)
            yield f"{interface} via {gateway}"
            if sockaddr := _ask_interface(interface, SIOCGIFADDR):
                yield f"{interface} has {sockaddr[4:8].hex()}"
    for address, _, _, scope, state, interface, *_ in _table("if_inet6", 6):
        if interface in running and scope == "00" and not int(state, 16) & IFA_F_TENTATIVE:
            yield f"{interface} has {address}"


def _table(name: str, columns: int) -> list[list[str]]:
    """Return the complete rows of one of Linux's network tables. Other systems have none."""
    with contextlib.suppress(OSError), open(f"/proc/net/{name}", errors="surrogateescape") as file:
        return [row for line in file.readlines(MAX_TABLE_BYTES) if len(row := line.split()) >= columns]
    return []


def _ask_interface(interface: str, request: int) -> bytes:
    """Return the value that an ``ifreq`` request gives for an interface, or nothing if it fails."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as udp:
            return fcntl.ioctl(udp, request, struct.pack("16s24x", interface.encode(errors="surrogateescape")))[16:]
    return b""
