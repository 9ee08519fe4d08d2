"""Injects faults into a hub or a user's service (a guest), from a container that shares its network and PID namespaces.

From there it can kill or pause the process, drop a share of its packets, and partition it, without the Docker socket.
This needs the capabilities NET_ADMIN (for nft) and KILL. The target's container must restart a killed process itself
(supervisor.py), so that the container, its address and this process survive. chaos.py runs the scenarios.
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
from itertools import pairwise
from pathlib import Path
from typing import Final

from broker.errors import UsageError
from broker.lab.chaos import StepContext, draw_spokes
from broker.lab.line import LineRequests
from broker.lab.scenario import GUEST, Scenario, Step

__all__ = ["ContainerFaults", "HubProcess", "guest_process", "hub_process", "paused_pids"]

SERVICES: Final = {
    "hubs": ("hub1", "hub2"),
    "spokes": ("spoke", "publisher", "worker"),
    "observer": ("observer",),
    "others": ("redis", "remote-gateway", GUEST),
}
"""The Docker Compose service names behind each group of processes that a fault scenario can target. The testbed's DNS
resolves them."""
RESTART_TIMEOUT: Final = 15.0
"""Seconds within which the container must have restarted a killed process."""
COMMAND_TIMEOUT: Final = 20.0
TABLE: Final = "inet chaos"
LINES: Final = Path("/lines")
"""The volume through which a scenario reaches the emulated lines of all containers (line.py)."""


@dataclass(frozen=True, slots=True)
class HubProcess:
    """The process ids of a hub or guest, and of the supervisor that restarts it."""

    pid: int
    supervisor: int


def hub_process(proc: Path = Path("/proc")) -> HubProcess | None:
    """Find the hub process in this PID namespace. Return None if none is running."""
    for pid, parent, state, command in _processes(proc):
        if command[1:4] == [b"-m", b"broker", b"hub"] and state != b"Z":
            return HubProcess(pid, parent)
    return None


def guest_process(proc: Path = Path("/proc")) -> HubProcess | None:
    """Find the process that ``broker lab supervise`` runs in this PID namespace. Return None if none is running."""
    processes = list(_processes(proc))
    # An init process such as tini has the supervisor's arguments too, and is its parent.
    wrappers = {pid for pid, _, _, command in processes if _is_supervisor(command)}
    supervisors = wrappers - {parent for pid, parent, _, _ in processes if pid in wrappers}
    for pid, parent, state, _ in processes:
        if parent in supervisors and state != b"Z":
            return HubProcess(pid, parent)
    return None


def paused_pids(proc: Path = Path("/proc")) -> list[int]:
    """Return the ids of the paused processes that a fault scenario may have paused: a hub or guest, and its
    supervisor."""
    guest = guest_process(proc)
    return [
        pid
        for pid, _, state, command in _processes(proc)
        if state == b"T" and (b"hub" in command or _is_supervisor(command) or (guest and pid == guest.pid))
    ]


def _is_supervisor(command: list[bytes]) -> bool:
    return (b"lab", b"supervise") in pairwise(command)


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
    """Injects one scenario's faults into the container whose network and PID namespaces this container shares.

    ``target`` is the name that scenarios have for it: a hub's Compose service name, or "guest". ``prometheus`` is a
    HOST:PORT.
    """

    def __init__(self, target: str, seed: int, prometheus: str) -> None:
        self.target = target
        self.seed = seed
        self.prometheus = prometheus
        self._find = guest_process if target == GUEST else hub_process
        self._supervisor = 0
        self._lines = LineRequests(LINES)

    def check(self, scenario: Scenario) -> None:
        if scenario.nat:
            raise UsageError(f"{scenario.name} cannot be run from the container of {self.target}, which has no router")
        for step in scenario.steps:
            if not self._supports(step):
                raise UsageError(f"{scenario.name} cannot be run from the container of {self.target}: {step}")

    def _supports(self, step: Step) -> bool:
        match step.action:
            case "see" | "wait" | "mend" | "shape":
                return True
            case "kill" | "start" | "pause" | "resume" | "lose":
                return bool(getattr(step, step.action) == self.target)
            case "cut":
                return (step.cut == self.target) != (step.from_ == self.target)
        return False

    def expected_counts(self) -> tuple[int, int]:
        hubs = len(_group("hubs"))
        spokes = len(_group("spokes")) + len(_group("observer"))
        return hubs + spokes, spokes

    def apply(self, step: Step, context: StepContext) -> None:
        match step.action:
            case "kill":
                self._kill()
            case "start":
                self._start()
            case "pause":
                _signal(self._require_process().pid, signal.SIGSTOP)
            case "resume":
                _signal(self._require_process().pid, signal.SIGCONT)
            case "lose":
                _nft(f'add rule {TABLE} arriving iifname != "lo" numgen random mod 100 < {step.percent} drop')
            case "cut":
                self._cut(step)
            case "shape":
                self._shape(step)
            case _:
                self._mend()

    def _require_process(self) -> HubProcess:
        if (found := self._find()) is None:
            advice = ", and the guest must run under `broker lab supervise`" if self.target == GUEST else ""
            raise UsageError(
                f"the process of {self.target} was not found; this container must share its PID namespace "
                f"(pid: service:NAME){advice}"
            )
        return found

    def _kill(self) -> None:
        """Kill the target, and pause its supervisor, so that it stays down until a ``start`` step."""
        process = self._require_process()
        if process.supervisor == 1:  # the kernel ignores SIGSTOP for PID 1 from within its namespace
            raise UsageError(f"the supervisor of {self.target} has PID 1 and cannot be paused; set init: true")
        self._supervisor = process.supervisor
        _signal(process.supervisor, signal.SIGSTOP)
        _signal(process.pid, signal.SIGKILL)

    def _start(self) -> None:
        if self._supervisor:
            _signal(self._supervisor, signal.SIGCONT)
        self._supervisor = 0
        deadline = time.monotonic() + RESTART_TIMEOUT
        while self._find() is None:
            if time.monotonic() > deadline:
                raise UsageError(f"{self.target} was killed and its container did not restart it; see its log")
            time.sleep(0.05)

    def _cut(self, step: Step) -> None:
        """Partition the network with firewall rules: drop the packets from the hosts ``step.cut`` to the hosts
        ``step.from_``, and in the other direction too unless ``step.one_way``."""
        sends = step.cut == self.target
        others = ", ".join(set(self._members(step.from_ if sends else str(step.cut))) - set(_own_addresses()))
        if not others:
            raise UsageError(f"cannot run the step `{step}`: no container matches")
        if not (step.one_way and not sends):
            _nft(f"add rule {TABLE} leaving ip daddr {{ {others} }} drop")
        if not (step.one_way and sends):
            _nft(f"add rule {TABLE} arriving ip saddr {{ {others} }} drop")

    def _shape(self, step: Step) -> None:
        """Change the lines of any containers, not only the target's. ``all`` means the hubs and the built-in nodes."""
        if not LINES.is_mount():
            raise UsageError(f"cannot run the step `{step}`: add lines:{LINES} to the volumes of this service")
        if step.shape == self.target:
            addresses = _own_addresses()[:1]
        else:
            selectors = ("hubs", "spokes", "observer") if step.shape == "all" else (str(step.shape),)
            addresses = [address for selector in selectors for address in self._members(selector)]
        if not addresses:
            raise UsageError(f"cannot run the step `{step}`: no container matches")
        self._lines.send(addresses, step.options)
        self._lines.wait(addresses)

    def _members(self, selector: str) -> list[str]:
        """Return the IP addresses of the containers that a step's MEMBERS, such as "spokes" or "half", stand for."""
        drawn = draw_spokes(sorted(_addresses("spoke")), self.seed)
        if selector == "all":
            return [address for name in SERVICES for address in _group(name)]
        return drawn[selector] if selector in drawn else _group(selector)

    def restore(self) -> None:
        """Undo all faults injected into the target, including any that an earlier, killed run left behind."""
        self._mend()
        if self._supervisor:
            self._start()
        for pid in paused_pids():
            _signal(pid, signal.SIGCONT)

    def _mend(self) -> None:
        """Withdraw the changes to lines, and replace the nftables table of injected faults with an empty one."""
        self._lines.release()
        _nft(f"add table {TABLE}", f"delete table {TABLE}", f"add table {TABLE}")
        for chain, hook in (("arriving", "input"), ("leaving", "output")):
            _nft(f"add chain {TABLE} {chain} {{ type filter hook {hook} priority 0; }}")


def _group(name: str) -> list[str]:
    """Return the IP addresses of a group in SERVICES, or of the single Compose service with this name."""
    return [address for service in SERVICES.get(name, (name,)) for address in _addresses(service)]


def _own_addresses() -> list[str]:
    return _addresses(socket.gethostname())  # a shared network namespace comes with its container's host name


def _addresses(name: str) -> list[str]:
    """Return the IP address of each container of a Compose service, or an empty list if it is not running."""
    try:
        return socket.gethostbyname_ex(name)[2]
    except OSError:
        return []


def _signal(pid: int, number: signal.Signals) -> None:
    """Send a signal to a process, and to its whole process group if it leads one, as a supervised command does."""
    try:
        os.kill(-pid if pid != 1 and os.getpgid(pid) == pid else pid, number)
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
