"""Runs fault scenarios one after another for ``broker lab havoc``: chooses the next scenario, takes turns and shares
results with other containers, and exports metrics.

container.py injects the faults, and chaos.py checks the outcome.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import random
import tempfile
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import IO, Final

from prometheus_client import CollectorRegistry, Counter, Gauge

from broker.errors import UsageError
from broker.lab.chaos import Chaos, OtherHubChosen, ScenarioResult, busiest_hub
from broker.lab.container import ContainerFaults
from broker.lab.scenario import GUEST, Scenario

__all__ = ["HUBS", "Results", "Rounds", "register_scrape_target", "take_turn"]

LOCK_POLL_INTERVAL: Final = 0.5
"""Seconds between attempts to take the file lock that allows only one fault scenario at a time."""
HUBS: Final = "hubs"
"""The team of the hubs' containers."""
TURN_FILE: Final = "turn"


class Rounds:
    """A seeded random sequence of the fault scenarios that can be run from the container of ``service``, with
    Prometheus metrics about them. The service is a hub, unless ``guest`` is true."""

    def __init__(
        self, service: str, chosen: Iterable[Scenario], seed: int, prometheus: str, *, guest: bool = False
    ) -> None:
        self.service = service
        self._seed = seed
        self._prometheus = prometheus
        self._target = GUEST if guest else service
        self.team = service if guest else HUBS
        """The name under which containers count their rounds together. The hubs' containers take over from each other
        as the spokes fail over."""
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
        faults = ContainerFaults(self._target, seed, prometheus)
        self.restore = faults.restore
        """A function that undoes all faults injected into the service, including those left by an earlier run that was
        killed during a scenario."""
        self.scenarios: list[Scenario] = []
        self.skipped: list[tuple[Scenario, str]] = []
        """The chosen scenarios that cannot be run from this container, each with the reason."""
        for one in chosen:
            try:
                faults.check(one if guest else one.for_hub(service))
            except UsageError as error:
                self.skipped.append((one, str(error)))
            else:
                self.scenarios.append(one)
        if not self.scenarios:
            raise UsageError(self.skipped[-1][1] if self.skipped else "no scenario was given")
        for one in self.scenarios:
            self._active.labels(one.name)
            for judgement in ("passed", "failed"):
                self._ended.labels(one.name, judgement)

    def is_due(self) -> bool:
        """Return whether this container should try its team's next scenario. Of the hubs, that is the one that seems to
        have the most spokes. The scenario makes the choice, once the testbed is healthy."""
        return self._target == GUEST or busiest_hub(self._prometheus) == self.service

    def draw(self, finished: Sequence[str]) -> Scenario:
        """Return the fault scenario to run after those named in ``finished``. All scenarios run once, in a seeded
        random order, before any repeats."""
        cycle, index = divmod(len(finished), len(self.scenarios))
        order = random.Random(f"{self._seed} {self.service} {cycle}").sample(self.scenarios, len(self.scenarios))
        done = finished[len(finished) - index :]
        return min(order, key=lambda one: done.count(one.name))

    def run(
        self, finished: Sequence[str], report: Callable[[str], None], stop: threading.Event
    ) -> ScenarioResult | None:
        """Run the next fault scenario, or return None if it falls to the other hub's container."""
        one = self.draw(finished)
        report(f"{one.name}: {one.text}")
        faults = ContainerFaults(self._target, self._seed + len(finished), self._prometheus)
        try:
            with self._active.labels(one.name).track_inprogress():
                result = Chaos(
                    faults, one, report, stop=stop, hub=None if self._target == GUEST else self.service
                ).run()
        except OtherHubChosen:
            report("that hub's container takes over")
            return None
        self._ended.labels(one.name, "passed" if result.passed else "failed").inc()
        return result


class Results:
    """The results of the fault scenarios of one run, in a file that the containers of a team share.

    Append a result only while holding the turn (:func:`take_turn`).
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._offset = 0
        self.finished: list[ScenarioResult] = []
        """The results in order, as of the last :meth:`refresh`."""
        self.members = 0
        """The number of containers that have joined the run, including those that have left it."""

    @classmethod
    @contextmanager
    def join(cls, shared: Path | None, team: str) -> Iterator[Results]:
        """Take part in a team's run, which lasts while any of its members is alive. The first member starts a new one.

        A UsageError in the context ends the run for the whole team. Without a ``shared`` directory, the team has only
        this member.
        """
        with (shared / f"results-{team}").open("a+b", 0) if shared else tempfile.TemporaryFile("a+b", 0) as file:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                file.truncate(0)
            fcntl.flock(file, fcntl.LOCK_SH)
            results = cls(file)
            results._write("joined")
            try:
                yield results
            except UsageError as error:
                results._write("error", str(error))
                raise

    def _write(self, *record: object) -> None:
        self._file.write(json.dumps(record).encode() + b"\n")

    def append(self, result: ScenarioResult) -> None:
        """Record a finished scenario for the whole team."""
        self._write("result", asdict(result))
        self.refresh()

    def refresh(self) -> int:
        """Read what has been added, and return the number of finished scenarios. Raise another member's UsageError."""
        self._file.seek(self._offset)
        for line in self._file.read().split(b"\n")[:-1]:
            self._offset += len(line) + 1
            match json.loads(line):
                case ["joined"]:
                    self.members += 1
                case ["error", text]:
                    raise UsageError(text)
                case ["result", fields]:
                    self.finished.append(ScenarioResult(**fields))
        return len(self.finished)


@contextmanager
def register_scrape_target(shared: Path | None, service: str, port: str) -> Iterator[None]:
    """Register this process with Prometheus for the duration of the context, through a file_sd file in ``shared``."""
    if shared is None:
        yield
        return
    file = shared / f"chaos-{service}.json"
    partial = shared / f".{file.name}"
    labels = {"job": "chaos", "node": f"chaos-{service}"}
    partial.write_text(json.dumps([{"targets": [f"{service}:{port}"], "labels": labels}]))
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
