"""A network namespace for each server, with this process's own namespace as the router between them."""

from __future__ import annotations

import socket
import subprocess
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import psutil

from broker.lab.namespace import Namespace

ROUTER = "10.0.0.1"
FLOATING = "10.0.0.2"
"""An address that every Redis server has. The router decides to which one it leads."""


def _ip(*commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Network:
    def __init__(self, folder: Path) -> None:
        addresses = [one for some in psutil.net_if_addrs().values() for one in some if one.family == socket.AF_INET]
        assert not addresses, "this process must be started in a new network namespace"
        self.folder = folder
        self._hosts = 10
        self._cuts: list[tuple[str, str]] = []
        _ip("link set lo up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def add(self, name: str) -> tuple[Namespace, str]:
        """Return the namespace and the address of a new host."""
        self._hosts += 1
        namespace, host = Namespace(self.folder), f"10.0.0.{self._hosts}"
        _ip(
            f"link add {name} type veth peer name eth0 netns {namespace.call(threading.get_native_id)}",
            f"address add {ROUTER} peer {host} dev {name}",
            f"link set {name} up",
        )
        inside = ["link set lo up", f"address add {host} peer {ROUTER} dev eth0", "link set eth0 up"]
        if name.startswith("redis"):
            inside.append(f"address add {FLOATING} dev lo")
        namespace.call(lambda: _ip(*inside, f"route add 10.0.0.0/24 via {ROUTER}"))
        return namespace, host

    def float_to(self, host: str) -> None:
        _ip(f"route replace {FLOATING} via {host}")

    @contextmanager
    def cut(self, some: Iterable[str], others: Iterable[str]) -> Iterator[None]:
        """Drop all packets between two sets of hosts. The clients, which run on the router, still reach both."""
        pairs = [way for pair in product(some, others) for way in (pair, pair[::-1])]
        self._cuts += pairs
        self._filter()
        yield
        for pair in pairs:
            self._cuts.remove(pair)
        self._filter()

    def _filter(self) -> None:
        rules = "".join(f"iifname {source} oifname {sink} drop; " for source, sink in self._cuts)
        chain = f"chain between {{ type filter hook forward priority 0; {rules}}}"
        subprocess.run(["nft", f"add table ip cuts; delete table ip cuts; table ip cuts {{ {chain}; }}"], check=True)
