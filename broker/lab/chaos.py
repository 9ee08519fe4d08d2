"""Runs a fault scenario on a testbed, and checks the outcome through Prometheus.

A scenario passes if all of these hold:

1. The testbed passes the checks of checks.py before the scenario starts. Otherwise no fault is injected.
2. The Prometheus query of each ``see`` step becomes true in time. The first one is false before any fault is injected.
3. After all faults are undone, the testbed passes those checks again.

The scenarios are in scenarios.toml. faults.py injects faults into a lab of processes, and container.py into one of
containers.
"""

from __future__ import annotations

import contextlib
import json
import math
import random
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from http import HTTPStatus
from operator import attrgetter
from typing import Any, Final, Protocol

from broker.errors import UsageError
from broker.lab import checks
from broker.lab.scenario import Scenario, Step
from broker.protocol.timeouts import OUTAGE_TIMEOUT

__all__ = [
    "RECOVERY_TIMEOUT",
    "Chaos",
    "Faults",
    "OtherHubChosen",
    "ScenarioResult",
    "ScenarioStopped",
    "StepContext",
    "busiest_hub",
    "draw_spokes",
]

POLL_INTERVAL: Final = 0.5
RECOVERY_TIMEOUT: Final = 120.0
"""Seconds within which a testbed must pass its checks, before and after a fault scenario."""
STEADY_SECONDS: Final = 4.0
"""Seconds for which a user's service must have worked before it counts as healthy. They cover two scrapes."""
DIRECT_PATH_TIMEOUT: Final = 90.0
"""The further seconds that a testbed with NAT gets, for all spokes to find a direct (not relayed) path to their hub.

iroh looks for one only every minute (its UPGRADE_INTERVAL), and fails until it has learned of a new port.
"""
DEAD_SPOKE_TIMEOUT: Final = 10.0
"""Seconds after which a hub has disconnected a killed spoke or counts it as silent, including a scrape."""
SILENT_SPOKE_TIMEOUT: Final = OUTAGE_TIMEOUT + 5.0
"""Seconds after which a hub has disconnected a silent spoke, including a scrape."""


@dataclass(slots=True)
class ScenarioResult:
    """The outcome of one fault scenario. ``log`` has (seconds since the start, text) for each step and check."""

    scenario: str
    seed: int
    passed: bool = True
    log: list[tuple[float, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    not_checked: list[str] = field(default_factory=list)

    def row(self) -> dict[str, Any]:
        said = [f"{at:.1f} s: {text}" for at, text in self.log]
        outcome = {"passed": self.passed, "warnings": self.warnings, "not_checked": self.not_checked, "said": said}
        return {"scenario": self.scenario, "seed": self.seed, **outcome}


class CheckFailed(Exception):
    """A check of a fault scenario did not hold."""


class ScenarioStopped(Exception):
    """A fault scenario was asked to stop before its end. Its faults have been undone."""


class OtherHubChosen(Exception):
    """A fault scenario has not begun, because it is for a hub that the fault injector cannot reach."""


class StepContext(Protocol):
    """The operations of the scenario runner that a fault injector may use during a step: logging, and waiting for a
    query."""

    def note(self, text: str) -> None: ...
    def expect(self, expression: str, within: float) -> None: ...


class Faults(Protocol):
    """Injects one scenario's faults into a testbed, and undoes them.

    ``seed`` selects the affected spokes. ``prometheus`` is the HOST:PORT of the testbed's Prometheus.
    """

    seed: int
    prometheus: str

    def check(self, scenario: Scenario) -> None:
        """Raise UsageError if this testbed cannot run the scenario."""

    def apply(self, step: Step, context: StepContext) -> None:
        """Inject or undo the fault that one step of a scenario describes. The runner handles ``see`` and ``wait`` steps
        itself."""

    def restore(self) -> None:
        """Undo all injected faults, even if the scenario ended early."""

    def expected_counts(self) -> tuple[int, int]:
        """Return the number of Prometheus targets in a healthy testbed, and the number of those that
        connect to a hub. Neither includes the user's services."""


def draw_spokes(spokes: Iterable[str], seed: int) -> dict[str, list[str]]:
    """Choose at random, from ``seed``, the spokes into which a scenario injects faults.

    The result has a single spoke under ``one``, half of the spokes under ``half``, and the other half under ``rest``.
    """
    drawn = list(spokes)
    random.Random(seed).shuffle(drawn)
    middle = len(drawn) // 2
    return {"one": drawn[:1], "half": drawn[:middle], "rest": drawn[middle:]}


def busiest_hub(prometheus: str) -> str:
    """Ask Prometheus for the name of the hub with the most spokes; hub1 if there is no data. Faults target that hub,
    since a fault in another would prove little."""
    hubs = _query(prometheus, "sum by (node) (broker_spokes_connected)")
    return min(((-count, labels["node"]) for labels, count in hubs), default=(0, "hub1"))[1]


def _query(prometheus: str, expression: str) -> list[tuple[dict[str, str], float]]:
    """Run a Prometheus query and return (labels, value) for each series, omitting NaN.

    The result is empty while Prometheus is unreachable or still starting. An invalid query raises UsageError.
    """
    url = f"http://{prometheus}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
    try:
        with urllib.request.urlopen(url, timeout=5) as answer:
            found = json.load(answer)
    except urllib.error.HTTPError as error:
        with error:
            if error.code >= HTTPStatus.INTERNAL_SERVER_ERROR:
                return []
            raise UsageError(f"{expression}: {json.load(error).get('error')}") from None
    except OSError:
        return []
    values = [(row["metric"], float(row["value"][1])) for row in found["data"]["result"]]
    return [(labels, value) for labels, value in values if not math.isnan(value)]


class Chaos:
    """Runs one fault scenario on a running testbed that has Prometheus.

    ``report`` receives a line of text as each step begins. Setting ``stop`` ends the scenario early. ``hub`` is the
    only hub that ``faults`` can reach, if there is such a limit.
    """

    def __init__(
        self,
        faults: Faults,
        scenario: Scenario,
        report: Callable[[str], None],
        *,
        stop: threading.Event | None = None,
        hub: str | None = None,
    ) -> None:
        self._faults = faults
        self._scenario = scenario
        self._report = report
        self._hub = hub
        self._stop = stop or threading.Event()
        self._result = ScenarioResult(scenario.name, faults.seed)
        self._began = time.monotonic()
        self._names: dict[str, str] = {}

    def run(self) -> ScenarioResult:
        """Run the scenario and return its result. Faults are always undone. Raises ScenarioStopped if
        ``stop`` is set, and OtherHubChosen if ``hub`` is not the one with the most spokes."""
        self._check_health()
        if not self._result.passed:
            self.note("no fault was injected, because the testbed is not healthy")
            return self._result
        # A hub counts a killed spoke until it times out, which would distort the scenario's queries. Any surplus that
        # outlasts that time consists of clients that Prometheus does not scrape, such as a console.
        with contextlib.suppress(CheckFailed):
            counted = 'sum(broker_spokes_connected{transport!="http"})'  # without Prometheus's own token
            self.expect(f"({counted} <= sum(broker_spoke_connected))", DEAD_SPOKE_TIMEOUT)
        with contextlib.suppress(CheckFailed):
            self.expect("(sum(broker_spokes_silent) or vector(0)) == bool 0", SILENT_SPOKE_TIMEOUT)
        hub = busiest_hub(self._faults.prometheus)  # spokes may have moved until now
        before = time.time()
        self.note(f"the hub with the most spokes is {hub}")
        if self._hub not in (None, hub):
            raise OtherHubChosen
        self._scenario = self._scenario.for_hub(hub).with_start_time(before)
        try:
            self._faults.check(self._scenario)
            self._check_not_yet_true()
            for step in self._scenario.steps:
                self.note(str(step))
                self._run_step(step)
        except CheckFailed as failure:
            self._fail(str(failure))
        finally:
            self._faults.restore()
            self.note("all faults undone, all processes running")
        self._check_health(before)
        return self._result

    def note(self, text: str) -> None:
        self._result.log.append((time.monotonic() - self._began, text))
        self._report(text)

    def expect(self, expression: str, within: float) -> None:
        """Wait until a Prometheus query has a value other than 0. Raise CheckFailed after ``within`` seconds."""
        deadline = time.monotonic() + within
        while not any(self._query(expression)):
            if time.monotonic() > deadline:
                raise CheckFailed(f"not seen within {within:g} s: {expression}")
            self._wait(POLL_INTERVAL)

    def _check_not_yet_true(self) -> None:
        """Raise CheckFailed if the scenario's fault appears to be present before it has been injected.

        This evaluates the first Prometheus query with which the scenario detects its fault (its first ``see`` step).
        """
        first = next(step.see for step in self._scenario.steps if step.see is not None)
        if any(self._query(first)):
            raise CheckFailed(f"already true before any fault was injected: {first}")

    def _wait(self, seconds: float) -> None:
        if self._stop.wait(seconds):
            raise ScenarioStopped

    def _fail(self, failure: str) -> None:
        self._result.passed = False
        self.note(f"FAILED: {failure}")

    def _run_step(self, step: Step) -> None:
        if step.see is not None:
            self.expect(step.see, step.within)
        elif step.wait is not None:
            self._wait(step.wait)
        else:
            self._faults.apply(step, self)

    def _query(self, expression: str) -> list[float]:
        return [value for _, value in _query(self._faults.prometheus, expression)]

    def _check_health(self, before: float | None = None) -> None:
        """Wait until the testbed passes its checks, and report those that it still fails at the deadline.

        ``before`` is the time at which the fault began. Until then, there are no warnings about the user's services.
        """
        found = self._await_recovery(before)
        # Each text is reported once, and as a failure if any finding with that text is one.
        fails_by_text = {one.text: one.fails for one in sorted(found, key=attrgetter("fails"))}
        for text, fails in fails_by_text.items():
            if fails:
                self._fail(text)
            else:
                self._result.warnings.append(text)
                self.note(f"WARNING: {text}")
        if not found:
            when = "afterwards" if before else "before"
            unchecked = len(self._result.not_checked)
            but = f", but {unchecked} had nothing to check" if unchecked else ""
            self.note(f"all checks pass {when}{but}")

    def _await_recovery(self, before: float | None) -> list[checks.Finding]:
        """Repeat the checks until waiting can cure no finding or the time is up, and return the last findings."""
        began = time.time()
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        if self._scenario.nat:
            deadline += DIRECT_PATH_TIMEOUT
        all_scraped_at: float | None = None  # only progress since then counts as recovery
        while True:
            found = self._find(before or time.time(), all_scraped_at or began)
            if not before:
                found = [one for one in found if one.fails or not one.is_guest]
            is_settled = all_scraped_at and all(one.check.is_final for one in found)
            if is_settled or time.monotonic() > deadline:
                return found
            lacks_scrape = any(one.check is checks.ALL_SCRAPED for one in found)
            if not all_scraped_at and not lacks_scrape:
                all_scraped_at = time.time()
            self._wait(POLL_INTERVAL)

    def _find(self, before: float, mark: float) -> list[checks.Finding]:
        """Run all checks once, record what they leave out, and return what they find."""
        targets, spokes = self._faults.expected_counts()
        prometheus = self._faults.prometheus
        times = {"before": before, "mark": mark, "lately": time.time() - STEADY_SECONDS}
        query = checks.query(self._scenario, hubs=targets - spokes, spokes=spokes, **times)
        if not (rows := _query(prometheus, query)):
            return [checks.Finding(checks.ALL_SCRAPED, f"Prometheus at {prometheus} does not answer", False, True)]
        self._names |= {labels["instance"]: labels["spoke"] for labels, _ in _query(prometheus, "broker_lab_rate")}
        self._result.not_checked = checks.not_checked(rows)
        return checks.findings(self._scenario, rows, self._names)
