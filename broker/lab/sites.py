"""Puts devices of the emulated wide-area network behind NAT routers.

A *line* is a host of wan.py: it has the public address, the delay, the rates and the counters. The devices
behind line N have addresses in 192.168.N.0/24. They reach each other over loopback, and no other private address.
The kernel translates their packets as a home router does: it keeps ports, and admits only replies.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping

from broker.errors import UsageError
from broker.lab.wan import Wan, address
from broker.lab.wan_router import DEVICE

__all__ = ["add_routers"]

CHAINS = {
    "sending": "filter hook output priority raw",
    "receiving": "filter hook prerouting priority raw",
    "translating": "nat hook postrouting priority srcnat",
    "admitting": "filter hook input priority filter",
}


def add_routers(wan: Wan, lines: Mapping[int, int]) -> dict[int, str]:
    """Put each device behind the line that ``lines`` gives for it, and return the devices' private addresses."""
    # A container's namespace outlives a network, and may still have the routers of the previous one.
    rules = [f"{verb} table ip sites" for verb in ("add", "delete", "add")]
    rules += [f"add chain ip sites {name} {{ type {kind}; }}" for name, kind in CHAINS.items()]
    for line in set(lines.values()):
        lan = f"192.168.{line}.0/24"
        public = address(line)
        # All routers are in one namespace, so each needs a conntrack zone as its own table of flows.
        rules += [
            f"add rule ip sites sending oifname {DEVICE} ip saddr {lan} ct zone set {line}",
            f"add rule ip sites receiving ip daddr {public} ct zone set {line}",
            f"add rule ip sites receiving ip daddr {lan} ip saddr != {lan} drop",
            f"add rule ip sites translating oifname {DEVICE} ip saddr {lan} snat to {public}",
            f"add rule ip sites admitting ip daddr {public} drop",
        ]
    _run(wan, "ip route replace local 192.168.0.0/16 dev lo")
    _run(wan, "nft -f -", "\n".join(rules))
    return {device: f"192.168.{line}.{device}" for device, line in lines.items()}


def _run(wan: Wan, command: str, text: str = "") -> None:
    done = wan.namespace.call(lambda: subprocess.run(command.split(), input=text, text=True, capture_output=True))
    if done.returncode:
        raise UsageError(f"`{command}` could not set up the sites' routers: {done.stderr.strip()}")
