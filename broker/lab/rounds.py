"""Havoc in a testbed of containers: which scenario is next, whose turn it is, and what Prometheus is told of it.

Not here: how a hub is broken (container.py), and how it is judged (chaos.py).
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
"""Seconds between looks whether it is one's turn."""
TURN_FILE: Final = "turn"


class Rounds:
    """The scenarios that can be done at ``hub`` from inside its container, drawn by the seed one after the other."""

    def __init__(self, hub: str, chosen: Iterable[Scenario], seed: int, prometheus: str) -> None:
        self.hub, self._seed, self._prometheus = hub, seed, prometheus
        self.registry = CollectorRegistry()
        self._active = Gauge(
            "broker_chaos_active", "Whether this scenario is being done.", ["scenario"], registry=self.registry
        )
        self._ended = Counter(
            "broker_chaos_scenarios", "Scenarios done, by their judgement.", ["scenario", "judgement"],
            registry=self.registry,
        )  # fmt: skip
        faults = ContainerFaults(hub, seed, prometheus)
        self.restore = faults.restore
        """Mends what one before this has left, which may have been killed in the middle."""
        self._scenarios = list(_supported_scenarios(chosen, faults))
        for one in self._scenarios:
            self._active.labels(one.name)
            for judgement in ("passed", "failed"):
                self._ended.labels(one.name, judgement)

    def is_busiest_hub(self) -> bool:
        """Whether most spokes are at this hub. To break the other is another's work."""
        return busiest_hub(self._prometheus) == self.hub

    def draw(self, number: int) -> Scenario:
        """The scenario of round ``number``: each once, in an order drawn by the seed, before any comes again."""
        turn, place = divmod(number, len(self._scenarios))
        return random.Random(f"{self._seed} {self.hub} {turn}").sample(self._scenarios, len(self._scenarios))[place]

    def begin(self, number: int, report: Callable[[str], None], stop: threading.Event) -> Chaos:
        """Round ``number``, about to be done."""
        one = self.draw(number)
        report(f"{one.name}: {one.text}")
        self._active.labels(one.name).set(1)
        return Chaos(ContainerFaults(self.hub, self._seed + number, self._prometheus), one, report, stop=stop)

    def end(self, judgement: ScenarioResult) -> None:
        self._active.labels(judgement.scenario).set(0)
        self._ended.labels(judgement.scenario, "passed" if judgement.passed else "failed").inc()


def _supported_scenarios(chosen: Iterable[Scenario], faults: ContainerFaults) -> Iterator[Scenario]:
    """UsageError when there is none."""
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
    """Prometheus reads this process while the block runs (file_sd in prometheus.yml)."""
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
    """One at a time of all who share a directory."""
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
