"""Injects faults into a hub from a container that shares its network and PID namespaces, without the Docker socket.

From there it can kill or pause the hub, drop a share of its packets, and partition it. This needs the capabilities
NET_ADMIN (for nft) and KILL. The hub's container must restart a killed hub itself (see docker-compose.yml), so that
the container, its address and this process survive. chaos.py runs the scenarios.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from broker.errors import UsageError
from broker.lab.chaos import StepContext, draw_spokes
from broker.lab.scenario import Scenario, Step

__all__ = ["ContainerFaults", "HubProcess", "hub_process", "paused_pids"]

SERVICES: Final = {"hubs": ("hub1", "hub2"), "spokes": ("spoke",), "observer": ("observer",)}
"""The Docker Compose service names behind each group of processes that a fault scenario can target. The testbed's DNS
resolves them."""
RESTART_TIMEOUT: Final = 15.0
"""Seconds within which the container must have restarted a killed hub."""
COMMAND_TIMEOUT: Final = 20.0
TABLE: Final = "inet chaos"


@dataclass(frozen=True, slots=True)
class HubProcess:
    """The process ids of a hub and of the shell that restarts it."""

    pid: int
    supervisor: int


def hub_process(proc: Path = Path("/proc")) -> HubProcess | None:
    """Find the hub process in this PID namespace. Return None if none is running."""
    for pid, parent, state, command in _processes(proc):
        if command[1:4] == [b"-m", b"broker", b"hub"] and state != b"Z":
            return HubProcess(pid, parent)
    return None


def paused_pids(proc: Path = Path("/proc")) -> list[int]:
    """Return the ids of paused processes that have the hub's arguments: the hub, and the shell that restarts it."""
    return [pid for pid, _, state, command in _processes(proc) if state == b"T" and b"hub" in command]


def _processes(proc: Path) -> Iterator[tuple[int, int, bytes, list[bytes]]]:
    """Yield (pid, parent pid, state, arguments) for each process in ``proc``."""
    for entry in proc.iterdir():
        if entry.name.isdigit():
            try:
                command = (entry / "cmdline").read_bytes().split(b"\0")
                state, parent = (entry / "stat").read_bytes().rpartition(b")")[2].split()[:2]
            except OSError:  # the process has exited
                continue
            yield int(entry.name), int(parent), state, command


class ContainerFaults:
    """Injects one scenario's faults into the hub whose network and PID namespaces this container shares.

    ``hub`` is that hub's Compose service name, and ``prometheus`` is a HOST:PORT.
    """

    def __init__(self, hub: str, seed: int, prometheus: str) -> None:
        self.hub, self.seed, self.prometheus = hub, seed, prometheus
        self._supervisor = 0

    def check(self, scenario: Scenario) -> None:
        if scenario.nat:
            raise UsageError(f"{scenario.name} cannot be run from the container of {self.hub}, which has no router")
        for step in scenario.steps:
            if not self._supports(step):
                raise UsageError(f"{scenario.name} cannot be run from the container of {self.hub}: {step}")

    def _supports(self, step: Step) -> bool:
        match step.action:
            case "see" | "wait" | "mend":
                return True
            case "kill" | "start" | "pause" | "resume" | "lose":
                return bool(getattr(step, step.action) == self.hub)
            case "cut":
                return (step.cut == self.hub) != (step.from_ == self.hub)
        return False

    def expected_counts(self) -> tuple[int, int]:
        hubs, others = (sum(len(_addresses(name)) for name in names) for names in (SERVICES["hubs"], _spoke_services()))
        return hubs + others, others

    def apply(self, step: Step, context: StepContext) -> None:
        match step.action:
            case "kill":
                self._kill()
            case "start":
                self._start()
            case "pause":
                _signal(_require_hub().pid, signal.SIGSTOP)
            case "resume":
                _signal(_require_hub().pid, signal.SIGCONT)
            case "lose":
                _nft(f'add rule {TABLE} arriving iifname != "lo" numgen random mod 100 < {step.percent} drop')
            case "cut":
                self._cut(step)
            case _:
                self._reset_firewall()

    def _kill(self) -> None:
        """Kill the hub, and pause the shell that would restart it, so that the hub stays down until a
        ``start`` step."""
        hub = _require_hub()
        self._supervisor = hub.supervisor
        _signal(hub.supervisor, signal.SIGSTOP)
        _signal(hub.pid, signal.SIGKILL)

    def _start(self) -> None:
        _signal(self._supervisor, signal.SIGCONT)
        self._supervisor = 0
        deadline = time.monotonic() + RESTART_TIMEOUT
        while hub_process() is None:
            if time.monotonic() > deadline:
                raise UsageError(f"{self.hub} was killed and its container did not restart it; see its log")
            time.sleep(0.05)

    def _cut(self, step: Step) -> None:
        """Partition the network with firewall rules: drop the packets from the hosts ``step.cut`` to the hosts
        ``step.from_``, and in the other direction too unless ``step.one_way``."""
        sends = step.cut == self.hub
        others = ", ".join(self._members(step.from_ if sends else str(step.cut)))
        if not others:
            raise UsageError(f"cannot run the step `{step}`: no container matches")
        if not (step.one_way and not sends):
            _nft(f"add rule {TABLE} leaving ip daddr {{ {others} }} drop")
        if not (step.one_way and sends):
            _nft(f"add rule {TABLE} arriving ip saddr {{ {others} }} drop")

    def _members(self, selector: str) -> list[str]:
        """Return the IP addresses of the containers that a fault scenario's target, such as "spokes" or "half", stands
        for. Targets that name a group exclude this container's hub."""
        spokes = sorted(_addresses("spoke"))
        own = _addresses(self.hub)
        hubs = [address for name in SERVICES["hubs"] for address in _addresses(name) if address not in own]
        groups = {"hubs": hubs, "spokes": spokes, "observer": _addresses("observer"), **draw_spokes(spokes, self.seed)}
        groups["all"] = [*hubs, *spokes, *groups["observer"]]
        return groups[selector] if selector in groups else _addresses(selector)

    def restore(self) -> None:
        """Undo all faults injected into the hub, including any that an earlier, killed run left behind."""
        self._reset_firewall()
        if self._supervisor:
            self._start()
        for pid in paused_pids():
            _signal(pid, signal.SIGCONT)

    def _reset_firewall(self) -> None:
        """Replace the nftables table of injected faults with an empty one."""
        _nft(f"add table {TABLE}", f"delete table {TABLE}", f"add table {TABLE}")
        for chain, hook in (("arriving", "input"), ("leaving", "output")):
            _nft(f"add chain {TABLE} {chain} {{ type filter hook {hook} priority 0; }}")


def _spoke_services() -> tuple[str, ...]:
    return (*SERVICES["spokes"], *SERVICES["observer"])


def _require_hub() -> HubProcess:
    if (hub := hub_process()) is None:
        raise UsageError(
            "no hub process was found; this container must share the hub's PID namespace (pid: service:hub1)"
        )
    return hub


def _addresses(name: str) -> list[str]:
    """Return the IP address of each container of a Compose service, or an empty list if it is not running."""
    try:
        return socket.gethostbyname_ex(name)[2]
    except OSError:
        return []


def _signal(pid: int, number: signal.Signals) -> None:
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return
    except PermissionError:
        raise UsageError(f"no permission to signal process {pid}; the container needs cap_add: [KILL]") from None


def _nft(*rules: str) -> None:
    program = shutil.which("nft")
    if program is None:
        raise UsageError("nft is not installed; use the Dockerfile's stage `tools`")
    done = subprocess.run(
        [program, "; ".join(rules)], capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False
    )
    if done.returncode:
        lines = done.stderr.strip().splitlines()[:1]
        raise UsageError(f"nft: {lines[0] if lines else 'failed'}\nrun as root with cap_add: [NET_ADMIN]")
