"""Breaks a lab of processes, and mends it: ends, pauses, cuts, fills, adds.

Not here: what is broken when, and what must be seen then (chaos.py).
"""

from __future__ import annotations

import shutil
import signal
import time
from pathlib import Path
from typing import Any, Final

from broker.errors import UsageError
from broker.lab.chaos import RECOVERY_TIMEOUT, StepContext, draw_spokes
from broker.lab.process_lab import ProcessLab
from broker.lab.scenario import Scenario, Step

__all__ = ["LabFaults"]

FILLER_FILE: Final = "filling"


class LabFaults:
    """For one scenario, on a lab that is up and has Prometheus. UsageError when it has none."""

    def __init__(self, cluster: ProcessLab, seed: int) -> None:
        self.seed, self._lab = seed, cluster
        if "prometheus" not in cluster.members:
            raise UsageError("scenarios are judged by Prometheus; as root, type: apt-get install prometheus")
        self.prometheus = cluster.members["prometheus"].http
        self._added: list[str] = []
        self._drawn = draw_spokes([member.name for member in cluster.with_role("spoke")], seed)

    def check(self, scenario: Scenario) -> None:
        if scenario.links and self._lab.network is None:
            raise UsageError(f"{scenario.name} breaks links: it needs a lab of namespaces, this one is --plain")
        if scenario.nat != (self._lab.internet is not None):
            raise UsageError(
                f"{scenario.name} is for a lab behind NAT: `broker lab up --nat` makes one"
                if scenario.nat
                else f"{scenario.name} is for a lab without routers, this one is --nat"
            )
        if scenario.needs and shutil.which(scenario.needs) is None:
            raise UsageError(f"{scenario.name} needs {scenario.needs}: as root, apt-get install {scenario.needs}")

    def expected_counts(self) -> tuple[int, int]:
        return len(self._lab.with_role("hub", "spoke", "observer")), len(self._lab.with_role("spoke", "observer"))

    def apply(self, step: Step, watch: StepContext) -> None:
        action = step.action
        what = getattr(step, action)
        if action in ("kill", "stop", "start", "pause", "resume"):
            for name in self._members(what):
                self._apply_process_fault(action, name)
        elif action == "fill":
            for name in self._members(what):
                self._fill_disk(name, watch)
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
        elif action == "rebind":
            assert self._lab.internet is not None
            for router in self._lab.internet.routers(self._members(what)):
                self._lab.internet.lans[router].rebind()
        else:
            network.heal()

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

    def _fill_disk(self, name: str, watch: StepContext) -> None:
        """The hub's data directory gets a file system of its own that has no room left."""
        self._lab.stop(name, signal.SIGTERM)
        self._lab.shrink_disk(name)
        began = time.time()
        self._lab.start(name)
        # Not `up`, which may be from before: a hub that finds its disk full does not start.
        watch.expect(f'process_start_time_seconds{{node="{name}"}} > {began:.3f} - 1', RECOVERY_TIMEOUT)
        with (self._lab.data(name) / FILLER_FILE).open("wb", buffering=0) as file:
            try:
                while file.write(b"x" * 65_536):
                    pass
            except OSError as error:
                watch.note(f"the disk of {name} says: {error.strerror}")

    def _restart_with_clock_offset(self, name: str, by: str) -> None:
        """With the library for programs of many threads: the other one locks up in them."""
        self._lab.stop(name, signal.SIGTERM)
        library = next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))), None)
        if library is None:
            raise UsageError("libfaketime is not where Debian's package has it; apt-get install faketime")
        self._lab.start(name, {"LD_PRELOAD": str(library), "FAKETIME": by, "FAKETIME_DONT_FAKE_MONOTONIC": "1"})

    def restore(self) -> None:
        cluster = self._lab
        if cluster.network is not None:
            cluster.network.heal()
        for name in self._added:
            cluster.remove(name)
        for member in list(cluster.members.values()):
            cluster.send(member.name, signal.SIGCONT)
            if cluster.data(member.name).is_mount():
                (cluster.data(member.name) / FILLER_FILE).unlink(missing_ok=True)
                cluster.stop(member.name)
                cluster.restore_disk(member.name)
            if member.environment:
                cluster.stop(member.name)
                member.environment = {}
            if not cluster.is_running(member.name):
                cluster.start(member.name)

    def _members(self, selector: str) -> list[str]:
        cluster = self._lab
        groups = {
            "hubs": [member.name for member in cluster.with_role("hub")],
            "spokes": [member.name for member in cluster.with_role("spoke")],
            "all": list(cluster.members),
            **self._drawn,
        }
        if selector not in groups and selector not in cluster.members:
            raise UsageError(f"the lab has no {selector}")
        return groups.get(selector, [selector])
