"""Configures a container as a NAT router, with the same rules as the routers of internet.py.

It needs root, NET_ADMIN (for nft and ip) and ``net.ipv4.ip_forward``. docker-compose.yml provides these, and sets the
routes of the hosts behind the router.
"""

from __future__ import annotations

import json
import os
import socket

from broker.errors import UsageError
from broker.lab.internet import CHAINS, Nat, nat_rules
from broker.lab.network import TABLE, run_command

__all__ = ["configure_router"]


def configure_router(nat: Nat, outside: str) -> str:
    """Install NAT rules in this container, and return the name of its public interface.

    ``outside`` is the name of any host on the public network, and identifies that interface.
    """
    if os.getppid() != 1:  # outside a dedicated container, this would delete the host's default route
        raise UsageError("a router must run in its own container; see the profile nat in docker-compose.yml")
    try:
        address = socket.gethostbyname(outside)
    except OSError as error:
        raise UsageError(f"cannot resolve {outside}: {error.strerror}; attach the router to its network") from None
    (route,) = json.loads(run_command("ip", "-json", "route", "get", address))
    if "gateway" in route:
        raise UsageError(f"{outside} ({address}) is not on a network of this router")
    device: str = route["dev"]
    # Delete Docker's default route, which would bypass the public network.
    run_command("ip", "route", "flush", "default")
    rules = [f"add table {TABLE}", f"delete table {TABLE}", f"add table {TABLE}"]
    rules += [f"add chain {TABLE} {chain} {{ type {hook}; }}" for chain, hook in CHAINS.items()]
    rules += [f"add rule {TABLE} {chain} {rule}" for chain, some in nat_rules(nat, device).items() for rule in some]
    run_command("nft", "; ".join(rules))
    return device
