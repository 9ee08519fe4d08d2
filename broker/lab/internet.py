"""An emulated internet of network namespaces: a public segment, and local networks behind NAT routers.

Routers admit only packets of flows that started on the inside, so that hole punching is really needed. By default only
the lab's own hosts are on the public segment, which therefore uses an address range reserved for documentation. The
requirements are those of network.py. `configure_router` applies the same rules in a container.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import signal
import socket
import time
from collections.abc import Iterable, Mapping
from itertools import product
from pathlib import Path
from typing import Any, Final, Literal, Self, get_args

from broker.errors import UsageError
from broker.lab.network import GATEWAY, TABLE, Network, run_command

__all__ = ["NATS", "Internet", "Lan", "Nat", "configure_router", "sweep"]

Nat = Literal["port-keeping", "symmetric", "udp-blocked"]
"""The type of a NAT router.

- ``port-keeping``: a flow keeps its source port if that is free.
- ``symmetric``: each flow to another address gets a random port.
- ``udp-blocked``: like ``port-keeping``, but all UDP is dropped.
"""
NATS: Final[tuple[Nat, ...]] = get_args(Nat)

PUBLIC: Final = "203.0.113"
PRIVATE: Final = "192.168"
REBIND_PORTS: Final = "20000-29999"
"""The range of public UDP ports that an emulated NAT router uses after :meth:`Lan.rebind` has reset its mappings.

It lies below the kernel's ephemeral ports (from 32768). A router would preserve a source port within this range, and
then the mapping would not change.
"""
CHAINS: Final = {
    "leaving": "nat hook postrouting priority 100",
    "passing": "filter hook forward priority 0",
    "strange": "filter hook forward priority 1",
    "knocking": "filter hook input priority 1",
}
"""The nftables chains of an emulated NAT router, with the type, hook and priority of each."""
CONNTRACK_FILE: Final = "/proc/net/nf_conntrack"
NAMESPACE_DIRECTORY: Final = Path("/run/netns")
NAMESPACE_PREFIX: Final = "bn"
CLEANUP_TIMEOUT: Final = 5.0
"""Seconds to wait for killed processes or deleted NAT mappings to disappear."""


def nat_rules(nat: Nat, outside: str = "eth0") -> dict[str, tuple[str, ...]]:
    """Return a NAT router's nftables rules, by chain. ``outside`` is its interface on the public segment."""
    unsolicited = f"iifname {outside} ct state != {{ established, related }} drop"
    return {
        "leaving": (f"oifname {outside} masquerade{' random' if nat == 'symmetric' else ''}",),
        "strange": (unsolicited, *(["meta l4proto udp drop"] if nat == "udp-blocked" else [])),
        # Drop before conntrack records a flow, which would occupy the public port that the inside host needs.
        "knocking": (unsolicited,),
    }


class Internet(Network):
    """An emulated internet: a public network segment whose hosts are servers and the NAT routers of :attr:`lans`.

    Without ``subnet``, the segment is isolated and belongs to this process; :func:`sweep` removes it if the process is
    killed. With ``subnet``, this machine is attached to it, and it outlives the process as a :class:`Network` does.
    """

    def __init__(self, prefix: str | None = None, subnet: str | None = None) -> None:
        super().__init__(prefix or NAMESPACE_PREFIX + secrets.token_hex(3), subnet or PUBLIC)
        self.lans: dict[str, Lan] = {}
        self._isolated = subnet is None
        self._claim = _claim(self.prefix) if self._isolated else None

    @classmethod
    def load(cls, state: Mapping[str, Any]) -> Self:
        """Recreate the object for an existing emulated internet from the result of :meth:`state`."""
        internet = cls(state["prefix"], state["subnet"])
        internet.hosts.update(state["hosts"])
        for router, hosts in state["lans"].items():
            internet.lans[router] = lan = Lan(internet, router)
            lan.hosts.update(hosts)
        return internet

    def state(self) -> dict[str, Any]:
        return {**super().state(), "lans": {router: lan.hosts for router, lan in self.lans.items()}}

    def up(self) -> None:
        if not self._isolated:
            return super().up()
        run_command("ip", "netns", "add", self._bridge_namespace)
        self._add_bridge()

    def add_lan(self, router: str, nat: Nat, *hosts: str) -> Lan:
        """Add a NAT router to the public segment, with a local network that contains ``hosts``."""
        self.add(router)
        self.lans[router] = lan = Lan(self, router)
        lan.up()
        lan.set_nat(nat)
        for host in hosts:
            lan.add(host)
        return lan

    def address(self, host: str) -> str:
        """Return a host's own IP address, which is a private one if the host is behind a router."""
        for lan in self.lans.values():
            if host in lan.hosts:
                return lan.address(host)
        return super().address(host)

    def remove(self, host: str) -> None:
        """Remove a host and kill its processes. Removing a router also removes the hosts behind it."""
        if host not in self.hosts:
            next(lan for lan in self.lans.values() if host in lan.hosts).remove(host)
            return
        if (lan := self.lans.pop(host, None)) is not None:
            for one in list(lan.hosts):
                lan.remove(one)
        _kill_all(self._namespace(host))
        super().remove(host)

    def down(self) -> None:
        """Remove all namespaces and kill their processes, even if the setup was incomplete."""
        for host in list(self.hosts):
            self.remove(host)
        super().down()
        if self._claim is not None:
            self._claim.close()

    def allow_inbound(self, host: str, port: int) -> None:
        """Open the existing NAT routers so that the public ``host`` can connect to a TCP port on all hosts
        behind them."""
        for router, lan in self.lans.items():
            run_command(
                "ip", "-n", self._namespace(host), "route", "add", f"{lan.subnet}.0/24", "via", self.address(router)
            )
            allowed = f"ip saddr {self.address(host)} tcp dport {port} accept"
            self._nft(router, f"insert rule {TABLE} strange {allowed}")

    # Faults between local networks.

    def cut(self, some: Iterable[str], others: Iterable[str], *, one_way: bool = False) -> None:
        """Block UDP between the routers of the two sets of hosts, so that they can communicate only through relays."""
        if one_way:
            raise UsageError("one_way is not supported between local networks; cut both directions")
        for one, other in product(self.routers(some), self.routers(others)):
            if one != other:
                self.lans[one].block_udp(self.address(other))

    def heal(self) -> None:
        super().heal()
        for lan in self.lans.values():
            lan.heal()

    def routers(self, hosts: Iterable[str]) -> list[str]:
        """Return the names of the routers that the given hosts are behind, without duplicates."""
        hosts = set(hosts)
        return [router for router, lan in self.lans.items() if hosts & lan.hosts.keys()]


class Lan(Network):
    """A local network behind a NAT router, which has the network's first address."""

    def __init__(self, internet: Internet, router: str) -> None:
        super().__init__(internet.prefix, f"{PRIVATE}.{internet.hosts[router]}", holder=router)
        self.internet = internet
        self.router = router

    def up(self) -> None:
        self._add_bridge()
        run_command(
            "ip", "-n", self._bridge_namespace, "address", "add", f"{self.subnet}.{GATEWAY}/24", "dev", "bridge"
        )
        run_command(*self.command(self.router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"))
        for chain, hook in CHAINS.items():
            self._nft(self.router, f"add chain {TABLE} {chain} {{ type {hook}; }}")

    def add(self, host: str) -> str:
        address = super().add(host)
        run_command("ip", "-n", self._namespace(host), "route", "add", "default", "via", f"{self.subnet}.{GATEWAY}")
        return address

    def remove(self, host: str) -> None:
        _kill_all(self._namespace(host))
        super().remove(host)

    def down(self) -> None:
        self.internet.remove(self.router)

    # Router behaviour and faults.

    def set_nat(self, nat: Nat) -> None:
        """Change the router's NAT type, and delete its existing mappings."""
        for chain, rules in nat_rules(nat).items():
            self._replace_rules(chain, *rules)
        self._flush_flows()

    def rebind(self) -> None:
        """Delete the router's NAT mappings. UDP flows continue from new public ports, and TCP flows from
        the same ones."""
        to = f"oifname eth0 meta l4proto udp masquerade to :{REBIND_PORTS}"
        self._replace_rules("leaving", to, "oifname eth0 masquerade")
        self._flush_flows()

    def _replace_rules(self, chain: str, *rules: str) -> None:
        self._nft(self.router, f"flush chain {TABLE} {chain}")
        for rule in rules:
            self._nft(self.router, f"add rule {TABLE} {chain} {rule}")

    def _flush_flows(self) -> None:
        address = self.internet.address(self.router)
        self.replace_address(self.router, address, address)

    def replace_address(self, host: str, before: str, after: str) -> None:
        """Replace the address of a host's interface. The host loses its routes, and the router its NAT mappings."""
        run_command("ip", "-n", self._namespace(host), "address", "delete", f"{before}/24", "dev", "eth0")
        if host == self.router:
            self._wait_for_no_flows()
        run_command("ip", "-n", self._namespace(host), "address", "add", f"{after}/24", "dev", "eth0")

    def _wait_for_no_flows(self) -> None:
        """Wait until the kernel has deleted the router's NAT mappings, which it does shortly after the address is
        removed."""
        deadline = time.monotonic() + CLEANUP_TIMEOUT
        while (
            _has_translated_flow(run_command(*self.command(self.router, "cat", CONNTRACK_FILE)))
            and time.monotonic() < deadline
        ):
            time.sleep(0.01)

    def block_udp(self, *addresses: str) -> None:
        """Make the router drop UDP packets to and from these addresses."""
        for side in ("saddr", "daddr"):
            rule = f"meta l4proto udp ip {side} {{ {', '.join(addresses)} }} drop"
            self._nft(self.router, f"add rule {TABLE} passing {rule}")

    def heal(self) -> None:
        super().heal()
        self._nft(self.router, f"flush chain {TABLE} passing")


def _has_translated_flow(flows: str) -> bool:
    """Return whether a conntrack table has a NAT mapping: a flow whose replies go to an address other than
    its source."""
    ends = (re.findall(r"(?:src|dst)=(\S+)", line) for line in flows.splitlines())
    return any(len(one) == 4 and one[0] != one[3] for one in ends)


def _claim(prefix: str) -> socket.socket | None:
    """Lock a prefix of network namespace names, to mark its lab as alive, by binding an abstract socket that the kernel
    releases when this process ends.

    Returns None if another process holds the lock.
    """
    claim = socket.socket(socket.AF_UNIX)
    try:
        claim.bind(f"\0broker-lab-{prefix}")
    except OSError:
        claim.close()
        return None
    return claim


def sweep() -> list[str]:
    """Remove the namespaces and processes that killed labs have left behind, and return the namespaces' names."""
    left = []
    for prefix in {path.name.partition("-")[0] for path in NAMESPACE_DIRECTORY.glob(f"{NAMESPACE_PREFIX}??????-*")}:
        if (claim := _claim(prefix)) is None:
            continue
        with claim:
            for path in NAMESPACE_DIRECTORY.glob(f"{prefix}-*"):
                _kill_all(path.name)
                run_command("ip", "netns", "delete", path.name, check=False)
                left.append(path.name)
    return left


def _kill_all(namespace: str) -> None:
    """Kill all processes in a network namespace, and wait until they have exited."""
    deadline = time.monotonic() + CLEANUP_TIMEOUT
    while pids := run_command("ip", "netns", "pids", namespace, check=False).split():
        for pid in map(int, pids):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        if time.monotonic() > deadline:
            return
        time.sleep(0.02)


def configure_router(nat: Nat, outside: str) -> str:
    """Install NAT rules in this container, and return the name of its public interface.

    ``outside`` is the name of any host on the public network, and identifies that interface. This needs root,
    NET_ADMIN and ``net.ipv4.ip_forward``. docker-compose.yml provides these, and the routes of the hosts behind it.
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
