"""Injects faults into a lab of local processes: kills, pauses, link faults, full disks, clock shifts and extra load.

chaos.py runs the scenarios and checks their outcome.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from broker.errors import UsageError
from broker.hub.store.opening import wait_for_redis
from broker.lab.chaos import RECOVERY_TIMEOUT, StepContext, draw_spokes
from broker.lab.line import LineRequests
from broker.lab.process_lab import ProcessLab
from broker.lab.scenario import Scenario, Step
from broker.lab.wan import check_requirements

__all__ = ["LabFaults"]

FILLER_FILE: Final = "filling"


class LabFaults:
    """Injects one scenario's faults into a running lab of processes. Raises UsageError if the lab has no Prometheus."""

    def __init__(self, lab: ProcessLab, seed: int) -> None:
        self.seed = seed
        self._lab = lab
        if "prometheus" not in lab.members:
            raise UsageError("scenarios need Prometheus for their checks; as root, run: apt-get install prometheus")
        self.prometheus = lab.members["prometheus"].http
        self._added: list[str] = []
        self._requests = LineRequests(lab.directory / "data")
        self._lines: dict[str, subprocess.Popen[bytes]] = {}
        self._drawn = draw_spokes([member.name for member in lab.with_role("spoke")], seed)

    def check(self, scenario: Scenario) -> None:
        if scenario.links and self._lab.network is None:
            raise UsageError(f"{scenario.name} injects link faults; it needs a lab that was started without --plain")
        if scenario.nat != (self._lab.internet is not None):
            raise UsageError(
                f"{scenario.name} needs a lab with NAT; start one with `broker lab up --nat`"
                if scenario.nat
                else f"{scenario.name} needs a lab that was started without --nat"
            )
        if any(step.shape for step in scenario.steps):
            # Shaping a line takes the programs of the emulated network.
            check_requirements()
        if scenario.needs and shutil.which(scenario.needs) is None:
            raise UsageError(f"{scenario.name} needs {scenario.needs}; as root, run: apt-get install {scenario.needs}")

    def expected_counts(self) -> tuple[int, int]:
        return len(self._lab.with_role("hub", "spoke", "observer")), len(self._lab.with_role("spoke", "observer"))

    def apply(self, step: Step, context: StepContext) -> None:
        action = step.action
        what = getattr(step, action)
        if action in ("kill", "stop", "start", "pause", "resume"):
            for name in self._members(what):
                self._apply_process_fault(action, name)
        elif action == "fill":
            for name in self._members(what):
                self._fill_disk(name, context)
        elif action == "clock":
            for name in self._members(what):
                self._restart_with_clock_offset(name, step.by)
        elif action == "add":
            self._add_nodes(step)
        elif action == "bad":
            self._add_misfit(what)
        else:
            self._apply_link_fault(step, action, what)

    def _apply_process_fault(self, action: str, name: str) -> None:
        if action == "start":
            self._lab.start(name)
        elif action == "pause":
            self._lab.send(name, signal.SIGSTOP)
        elif action == "resume":
            self._lab.send(name, signal.SIGCONT)
        else:
            self._lab.stop(name, signal.SIGKILL if action == "kill" else signal.SIGTERM)

    def _apply_link_fault(self, step: Step, action: str, what: Any) -> None:
        network = self._lab.network
        assert network is not None
        if action == "cut":
            some = self._members(what)
            others = [name for name in self._members(step.from_) if name not in some and name != "prometheus"]
            network.cut(some, others, one_way=step.one_way)
        elif action == "lose":
            network.add_loss([name for name in self._members(what) if name != "prometheus"], step.percent)
        elif action == "slow":
            network.limit_rate(self._members(what), step.kbit)
        elif action == "shape":
            self._shape([name for name in self._members(what) if name != "prometheus"], step)
        elif action == "rebind":
            assert self._lab.internet is not None
            for router in self._lab.internet.routers(self._members(what)):
                self._lab.internet.lans[router].rebind()
        else:
            network.heal()
            self._end_lines()

    def _shape(self, names: list[str], step: Step) -> None:
        """Give these members emulated lines. Each is a process that ends when its request is withdrawn."""
        network = self._lab.network
        assert network is not None
        addresses = [network.address(name) for name in names]
        self._requests.send(addresses, step.options)
        for name in set(names) - self._lines.keys():
            command = network.command(
                name, sys.executable, "-P", "-m", "broker.lab.line", str(self._requests.directory)
            )
            self._lines[name] = subprocess.Popen(command, process_group=0)
        self._requests.wait(addresses)

    def _end_lines(self) -> None:
        ended = [name for name, line in self._lines.items() if line.poll() is not None]
        self._requests.release()
        while self._lines:
            self._lines.popitem()[1].wait()
        if ended:
            raise UsageError(f"the emulated line of {', '.join(ended)} ended early, so the scenario proves nothing")

    def _add_nodes(self, step: Step) -> None:
        for number in range(step.add or 0):
            name = f"added{len(self._added)}-{number}"
            self._lab.add_node(name, "hub1", rate=step.rate, size=step.size, calls=0)
            self._added.append(name)
        for name in self._added[-(step.add or 0) :]:
            self._lab.start(name)

    def _add_misfit(self, kind: str) -> None:
        name = f"bad-{kind}"
        self._lab.add_misfit(name, "hub1", kind)
        self._added.append(name)
        self._lab.start(name)

    def _fill_disk(self, name: str, context: StepContext) -> None:
        """Restart a hub's store on a small file system, then fill that file system. In a cluster the store is Redis."""
        redis = self._lab.members.get("redis")
        name = "redis" if redis else name
        self._lab.stop(name, signal.SIGTERM)
        self._lab.shrink_disk(name)
        began = time.time()
        self._lab.start(name)
        # Wait for the new process, because it does not start on a full disk. `up` could still refer to the old one.
        if redis:
            asyncio.run(wait_for_redis(f"redis://{redis.http}"))
        else:
            context.expect(f'process_start_time_seconds{{node="{name}"}} > {began:.3f} - 1', RECOVERY_TIMEOUT)
        with (self._lab.data(name) / FILLER_FILE).open("wb", buffering=0) as file:
            try:
                while file.write(b"x" * 65_536):
                    pass
            except OSError as error:
                context.note(f"the disk of {name} is full: {error.strerror}")

    def _restart_with_clock_offset(self, name: str, by: str) -> None:
        """Restart the lab process ``name`` with its wall clock shifted by the offset ``by``, such as ``+1d``. Uses
        libfaketimeMT, as libfaketime deadlocks with threads."""
        self._lab.stop(name, signal.SIGTERM)
        library = next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))), None)
        if library is None:
            raise UsageError("libfaketimeMT.so.1 was not found under /usr/lib; as root, run: apt-get install faketime")
        self._lab.start(name, {"LD_PRELOAD": str(library), "FAKETIME": by, "FAKETIME_DONT_FAKE_MONOTONIC": "1"})

    def restore(self) -> None:
        lab = self._lab
        if lab.network is not None:
            lab.network.heal()
        for name in self._added:
            lab.remove(name)
        for member in list(lab.members.values()):
            lab.send(member.name, signal.SIGCONT)
            if lab.data(member.name).is_mount():
                (lab.data(member.name) / FILLER_FILE).unlink(missing_ok=True)
                lab.stop(member.name)
                lab.restore_disk(member.name)
            if member.environment:
                lab.stop(member.name)
                member.environment = {}
            if not lab.is_running(member.name):
                lab.start(member.name)
        self._end_lines()

    def _members(self, selector: str) -> list[str]:
        lab = self._lab
        groups = {
            "hubs": [member.name for member in lab.with_role("hub")],
            "spokes": [member.name for member in lab.with_role("spoke")],
            "all": list(lab.members),
            **self._drawn,
        }
        if selector not in groups and selector not in lab.members:
            raise UsageError(f"the lab has no member named {selector}")
        return groups.get(selector, [selector])
