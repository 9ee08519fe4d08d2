"""Runs fault scenarios one after another for ``broker lab havoc``: chooses the next scenario, takes turns with other
containers, and exports metrics.

container.py injects the faults, and chaos.py checks the outcome.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import random
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge

from broker.errors import UsageError
from broker.lab.chaos import Chaos, ScenarioResult, busiest_hub
from broker.lab.container import ContainerFaults
from broker.lab.scenario import Scenario

__all__ = ["Rounds", "register_scrape_target", "take_turn"]

LOCK_POLL_INTERVAL: Final = 0.5
"""Seconds between attempts to take the file lock that allows only one fault scenario at a time."""
TURN_FILE: Final = "turn"


class Rounds:
    """A seeded random sequence of the fault scenarios that can be run from the container of ``hub``, with Prometheus
    metrics about them."""

    def __init__(self, hub: str, chosen: Iterable[Scenario], seed: int, prometheus: str) -> None:
        self.hub, self._seed, self._prometheus = hub, seed, prometheus
        self.registry = CollectorRegistry()
        self._active = Gauge(
            "broker_chaos_active",
            "1 while a fault scenario is running, by scenario.",
            ["scenario"],
            registry=self.registry,
        )
        self._ended = Counter(
            "broker_chaos_scenarios", "Finished fault scenarios, by scenario and judgement (passed, failed).",
            ["scenario", "judgement"], registry=self.registry,
        )  # fmt: skip
        faults = ContainerFaults(hub, seed, prometheus)
        self.restore = faults.restore
        """A function that undoes all faults injected into the hub, including those left by an earlier run that was
        killed during a scenario."""
        self._scenarios = list(_supported_scenarios(chosen, faults))
        for one in self._scenarios:
            self._active.labels(one.name)
            for judgement in ("passed", "failed"):
                self._ended.labels(one.name, judgement)

    def is_busiest_hub(self) -> bool:
        """Return whether this container's hub has the most spokes. Otherwise the other hub's container runs the
        scenarios."""
        return busiest_hub(self._prometheus) == self.hub

    def draw(self, number: int) -> Scenario:
        """Return the fault scenario to run in round ``number``. All scenarios run once, in a seeded random order,
        before any repeats."""
        cycle, index = divmod(number, len(self._scenarios))
        return random.Random(f"{self._seed} {self.hub} {cycle}").sample(self._scenarios, len(self._scenarios))[index]

    def begin(self, number: int, report: Callable[[str], None], stop: threading.Event) -> Chaos:
        """Mark the fault scenario of round ``number`` as active in the metrics, and return the object that runs it."""
        one = self.draw(number)
        report(f"{one.name}: {one.text}")
        self._active.labels(one.name).set(1)
        return Chaos(ContainerFaults(self.hub, self._seed + number, self._prometheus), one, report, stop=stop)

    def end(self, result: ScenarioResult) -> None:
        self._active.labels(result.scenario).set(0)
        self._ended.labels(result.scenario, "passed" if result.passed else "failed").inc()


def _supported_scenarios(chosen: Iterable[Scenario], faults: ContainerFaults) -> Iterator[Scenario]:
    """Yield those of the chosen fault scenarios that can be run from this container. Raise UsageError if
    there is none."""
    found, fault = False, UsageError("no scenario was given")
    for one in chosen:
        try:
            faults.check(one.for_hub(faults.hub))
        except UsageError as error:
            fault = error
        else:
            found = True
            yield one
    if not found:
        raise fault


@contextmanager
def register_scrape_target(shared: Path | None, hub: str, port: str) -> Iterator[None]:
    """Register this process with Prometheus for the duration of the context, through a file_sd file in ``shared``."""
    if shared is None:
        yield
        return
    file = shared / f"chaos-{hub}.json"
    partial = shared / f".{file.name}"
    partial.write_text(json.dumps([{"targets": [f"{hub}:{port}"], "labels": {"job": "chaos", "node": f"chaos-{hub}"}}]))
    partial.replace(file)
    try:
        yield
    finally:
        file.unlink(missing_ok=True)


@asynccontextmanager
async def take_turn(shared: Path | None) -> AsyncIterator[None]:
    """Hold a file lock in the directory ``shared``, so that only one container runs a scenario at a time."""
    if shared is None:
        yield
        return
    with (shared / TURN_FILE).open("w") as file:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            await asyncio.sleep(LOCK_POLL_INTERVAL)
        yield
