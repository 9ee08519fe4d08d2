"""An emulated access link, such as a mobile connection: it has a delay and a rate, and can fail for a while.

The kernel's own emulator (netem) is often missing, so a thread copies Ethernet frames between two TAP devices. That is
enough for a few megabits a second. broker/lab/wan.py emulates many fast hosts, but neither NAT nor a host's own link to
a relay.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from dataclasses import dataclass, field
from typing import Final

from broker.errors import UsageError
from broker.lab.internet import Internet, Lan, Nat
from broker.lab.network import run_command
from broker.lab.wan_router import IFF_NO_PI, TUN, TUNSETIFF

__all__ = ["AccessLink", "InternetWithLinks"]

IFF_TAP: Final = 0x0002
MAX_FRAME_BYTES: Final = 65_536
MAX_WAIT: Final = 0.1
"""Seconds after which an idle link's thread checks whether the link was closed."""


@dataclass(slots=True)
class _Direction:
    """The frames on their way to one end of a link, each with its time of arrival."""

    target: int
    frames: deque[tuple[float, bytes]] = field(default_factory=deque)
    busy_until: float = 0.0


class AccessLink:
    """A link with the same delay and rate in both directions. Pass it to `InternetWithLinks.add_lan`.

    Args:
        rtt: The round-trip time in seconds.
        kbit: The rate in kbit/s.
        queue: Seconds of traffic that may wait for the link; further frames are dropped.
    """

    def __init__(self, *, rtt: float, kbit: float = 10_000, queue: float = 0.5) -> None:
        self._delay, self._bytes_per_second, self._queue = rtt / 2, kbit * 125, queue
        self.is_down = False
        """Whether the link drops every frame. The hosts' interfaces stay up, so they are not told."""
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def open(self, one: str, other: str) -> None:
        """Create the link's two devices with these names. They can then be moved to any network namespace."""
        with contextlib.ExitStack() as cleanup:
            ends = [_create_device(name, cleanup) for name in (one, other)]
            self._thread = threading.Thread(
                target=self._run, args=(*ends, cleanup.pop_all()), name="access-link", daemon=True
            )
        self._thread.start()

    def close(self) -> None:
        """Remove the link's devices."""
        self._closed.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self, one: int, other: int, cleanup: contextlib.ExitStack) -> None:
        directions = {one: _Direction(other), other: _Direction(one)}
        with cleanup, contextlib.suppress(OSError):  # a device ends with its namespace
            while not self._closed.is_set():
                now = time.monotonic()
                wait = min([MAX_WAIT, *(way.frames[0][0] - now for way in directions.values() if way.frames)])
                for source in select.select([one, other], [], [], max(wait, 0.0))[0]:
                    self._accept(directions[source], os.read(source, MAX_FRAME_BYTES))
                for way in directions.values():
                    while way.frames and way.frames[0][0] <= time.monotonic():
                        with contextlib.suppress(OSError):  # the device is not up yet
                            os.write(way.target, way.frames.popleft()[1])

    def _accept(self, way: _Direction, frame: bytes) -> None:
        now = time.monotonic()
        if not self.is_down and way.busy_until - now <= self._queue:
            way.busy_until = max(way.busy_until, now) + len(frame) / self._bytes_per_second
            way.frames.append((way.busy_until + self._delay, frame))
            self._on_frame(frame)

    def _on_frame(self, frame: bytes) -> None:
        """Do nothing; a subclass can count each frame that the link accepts. This runs in the link's thread."""


class InternetWithLinks(Internet):
    """An isolated emulated internet whose NAT routers can be behind access links."""

    def __init__(self) -> None:
        super().__init__()
        self._links: dict[str, AccessLink] = {}

    def add_lan(self, router: str, nat: Nat, *hosts: str, link: AccessLink | None = None) -> Lan:
        """Add a NAT router and its hosts. ``link`` connects the router to the public segment; None is a perfect one."""
        if link is not None:
            self._links[router] = link
        return super().add_lan(router, nat, *hosts)

    def remove(self, host: str) -> None:
        if (link := self._links.pop(host, None)) is not None:
            link.close()
        super().remove(host)

    def _add_link(self, host: str, device: str) -> None:
        if host not in self._links:
            return super()._add_link(host, device)
        namespace = self._namespace(host)
        self._links[host].open(device, f"{device}h")
        run_command("ip", "link", "set", device, "netns", self._bridge_namespace)
        run_command("ip", "link", "set", f"{device}h", "netns", namespace, "name", "eth0")
        # A mobile link has no ARP, whose failure would tell the host of an outage and prolong it.
        run_command(
            "ip", "-n", namespace, "ntable", "change", "name", "arp_cache", "dev", "eth0", "base_reachable", "3600000"
        )


def _create_device(name: str, cleanup: contextlib.ExitStack) -> int:
    """Create a TAP device, which exists until ``cleanup`` closes the returned descriptor."""
    try:
        descriptor = os.open(TUN, os.O_RDWR)
        cleanup.callback(os.close, descriptor)
        fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    except OSError as error:
        raise UsageError(f"cannot create a device for an emulated link with {TUN}: {error.strerror}") from None
    return descriptor
