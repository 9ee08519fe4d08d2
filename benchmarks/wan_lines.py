"""Puts the lines of thousand/lines.py on the emulated network that runs in real time, and also carries TCP."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from benchmarks.thousand.lines import Line, Nat
from broker.lab.sites import add_routers
from broker.lab.wan import Wan, address, spoke_hosts
from broker.lab.wan_router import DEVICE

__all__ = ["Network", "connect_lines", "forward_ports"]

PUBLIC_PORTS = {Nat.CHANGES_PORT: "1024-30000", Nat.SYMMETRIC: "1024-30000 fully-random"}
"""Ports below those of the devices. Linux keeps a socket's public port for all destinations, unless it is random."""


class Network(NamedTuple):
    """The devices and their lines, by host number. A line has the number of its first device."""

    lines: dict[int, Line]
    line_of: dict[int, int]
    addresses: dict[int, str]


def connect_lines(wan: Wan, lines: Sequence[Line]) -> Network:
    """Give each line its rates, delay, loss and router."""
    hosts, network = spoke_hosts(sum(line.devices for line in lines)), Network({}, {}, {})
    for line in lines:
        first = hosts[len(network.line_of)]
        wan.configure(first, up_mbit=line.up, down_mbit=line.down, loss=line.loss)
        wan.configure(first, delay=line.delay / 1_000, queue=line.queue / 1_000)
        network.lines[first] = line
        network.line_of.update(dict.fromkeys(range(first, first + line.devices), first))
    network.addresses.update({host: address(host) for host in hosts})
    if private := {host: line for host, line in network.line_of.items() if network.lines[line].nat}:
        network.addresses.update(add_routers(wan, private))
        rules = (
            f"insert rule ip sites translating oifname {DEVICE} ip saddr {network.addresses[host]} "
            f"meta l4proto {{ tcp, udp }} snat to {address(line)}:{ports}"
            for host, line in private.items()
            if (ports := PUBLIC_PORTS.get(network.lines[line].nat))
        )
        _add_rules(wan, rules)
    return network


def forward_ports(wan: Wan, network: Network, ports: Mapping[int, int]) -> None:
    """Have the routers forward a TCP port to each of these devices."""
    rules = [
        f"add rule ip sites forwarding ip daddr {address(line)} tcp dport {port} dnat to {network.addresses[host]}"
        for host, port in ports.items()
        if network.lines[line := network.line_of[host]].nat
    ]
    if rules:
        _add_rules(wan, ["add chain ip sites forwarding { type nat hook prerouting priority dstnat; }", *rules])


def _add_rules(wan: Wan, rules: Iterable[str]) -> None:
    wan.namespace.call(lambda: subprocess.run(["nft", "-f", "-"], input="\n".join(rules), text=True, check=True))
