"""Runs a fault scenario on a testbed, and checks the outcome through Prometheus.

A scenario passes if all of these hold:

1. Traffic flows before it starts.
2. The Prometheus query of each ``see`` step becomes true in time. The first one is false before any fault is injected.
3. After all faults are undone, traffic flows again. The observer (a subscriber that checks delivery) reports no loss
   that the scenario does not allow, and accounts for every published event.

A query without data never satisfies a check. The scenarios are in scenarios.toml. faults.py injects faults into a lab
of processes, and container.py into one of containers.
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
from operator import itemgetter
from typing import Any, Final, Protocol

from broker.errors import UsageError
from broker.lab.scenario import GUEST, Scenario, Step
from broker.protocol.timeouts import OUTAGE_TIMEOUT

__all__ = [
    "RECOVERY_TIMEOUT",
    "Chaos",
    "Faults",
    "ScenarioResult",
    "ScenarioStopped",
    "StepContext",
    "busiest_hub",
    "draw_spokes",
]

POLL_INTERVAL: Final = 0.25
RECOVERY_TIMEOUT: Final = 60.0
"""Seconds that each health check of the testbed, before and after a fault scenario, may take to pass."""
DIRECT_PATH_TIMEOUT: Final = 150.0
"""Seconds within which all spokes of a testbed with NAT must have a direct (not relayed) path to their hub.

iroh looks for one only every minute (its UPGRADE_INTERVAL), and fails until it has learned of a new port.
"""
DEAD_SPOKE_TIMEOUT: Final = 10.0
"""Seconds after which a hub has disconnected a killed spoke or counts it as silent, including a scrape."""
SILENT_SPOKE_TIMEOUT: Final = OUTAGE_TIMEOUT + 5.0
"""Seconds after which a hub has disconnected a silent spoke, including a scrape."""
OWN: Final = f'node!="{GUEST}"'
"""The PromQL label matcher that selects the testbed's own processes, and leaves out the user's services."""
OBSERVER_METRICS: Final = {
    "lost": "broker_observer_events_lost_total",
    "unknown": 'broker_observer_sequences{verdict="unknown"}',
    "received": "broker_observer_events_received_total",
    "repaired": "broker_observer_events_repaired_total",
}
NONE_PENDING: Final = '(sum(broker_observer_sequences{verdict="pending"}) == bool 0)'
UNACCOUNTED: Final = (
    f'sum(broker_spoke_events_published_total{{job="spoke", {OWN}}})'
    f" - sum({OBSERVER_METRICS['received']}) - sum({OBSERVER_METRICS['lost']})"
)
"""A Prometheus query for the published events that the testbed's observing subscriber has neither received nor reported
as lost. Normally they are in flight."""
IN_FLIGHT_TOLERANCE: Final = f'5 * sum(rate(broker_spoke_events_published_total{{job="spoke", {OWN}}}[30s]))'
"""A Prometheus query for the tolerance of the check that a fault scenario lost no events silently: five seconds' worth
of published events.

The number of events neither received nor reported as lost may change by this much. That allows for events in flight,
and for publishers and subscriber being scraped at different moments (every 1 to 2 s).
"""


@dataclass(slots=True)
class ScenarioResult:
    """The outcome of one fault scenario. ``log`` has (seconds since the start, text) for each step and check."""

    scenario: str
    seed: int
    passed: bool = True
    log: list[tuple[float, str]] = field(default_factory=list)

    def row(self) -> dict[str, Any]:
        said = [f"{at:.1f} s: {text}" for at, text in self.log]
        return {"scenario": self.scenario, "seed": self.seed, "passed": self.passed, "said": said}


class CheckFailed(Exception):
    """A check of a fault scenario did not hold."""


class ScenarioStopped(Exception):
    """A fault scenario was asked to stop before its end. Its faults have been undone."""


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
    return max(hubs, key=itemgetter(1), default=({"node": "hub1"}, 0.0))[0]["node"]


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

    ``report`` receives a line of text as each step begins. Setting ``stop`` ends the scenario early.
    """

    def __init__(
        self,
        faults: Faults,
        scenario: Scenario,
        report: Callable[[str], None],
        *,
        stop: threading.Event | None = None,
    ) -> None:
        self._faults, self._scenario, self._report = faults, scenario, report
        self._stop = stop or threading.Event()
        self._result = ScenarioResult(scenario.name, faults.seed)
        self._began = time.monotonic()
        self._before: dict[str, float] = {}
        self._unaccounted = 0.0

    def run(self) -> ScenarioResult:
        """Run the scenario and return its result. Faults are always undone. Raises ScenarioStopped if
        ``stop`` is set."""
        try:
            self._check_traffic("before")
            hub = busiest_hub(self._faults.prometheus)
            self._scenario = self._scenario.for_hub(hub).with_start_time(time.time())
            self.note(f"the hub with the most spokes is {hub}")
            self._faults.check(self._scenario)
            self.expect(NONE_PENDING, RECOVERY_TIMEOUT)  # repairs of earlier gaps would distort the baseline
            self._before, self._unaccounted = self._observer_counts(), self._wait_for_value(UNACCOUNTED)
            self._check_not_yet_true()
            for step in self._scenario.steps:
                self.note(str(step))
                self._run_step(step)
        except CheckFailed as failure:
            self._fail(failure)
        finally:
            self._faults.restore()
            self.note("all faults undone, all processes running")
        try:
            # Require a new event to arrive, because Prometheus may still return data from before the fault.
            received = self._wait_for_value(f"sum({OBSERVER_METRICS['received']})")
            self._check_traffic("afterwards")
            self.expect(f"sum({OBSERVER_METRICS['received']}) != {received}", RECOVERY_TIMEOUT)
            if self._before:  # otherwise the scenario failed before the baseline was taken
                self._check_verdicts()
        except CheckFailed as failure:
            self._fail(failure)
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

    def _wait_for_value(self, expression: str) -> float:
        """Wait until a single-valued Prometheus query has data, and return the value. Raise CheckFailed on timeout."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT
        while not (found := self._query(expression)):
            if time.monotonic() > deadline:
                raise CheckFailed(f"no data within {RECOVERY_TIMEOUT:g} s: {expression}")
            self._wait(POLL_INTERVAL)
        return found[0]

    def _wait(self, seconds: float) -> None:
        if self._stop.wait(seconds):
            raise ScenarioStopped

    def _fail(self, failure: CheckFailed) -> None:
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

    def _check_traffic(self, when: str) -> None:
        """Wait until all testbed processes are up and connected (directly, in a lab with NAT), and events reach the
        observing subscriber. The user's services are waited for only if the scenario targets them."""
        targets, connected = self._faults.expected_counts()
        self.expect(f'(sum(up{{job=~"hub|spoke|observer", {OWN}}}) == {targets})', RECOVERY_TIMEOUT)
        self.expect(f"(sum(broker_spoke_connected{{{OWN}}}) == {connected})", RECOVERY_TIMEOUT)
        if self._scenario.targets_guest:
            guests = f'{{node="{GUEST}"}}'
            self.expect(f"(sum(broker_spoke_connected{guests}) >= count(up{guests}))", RECOVERY_TIMEOUT)
        # A hub counts a killed spoke until it times out, which would distort the baseline. Any surplus that outlasts
        # that time consists of clients that Prometheus does not scrape, such as a console.
        with contextlib.suppress(CheckFailed):
            self.expect("(sum(broker_spokes_connected) <= sum(broker_spoke_connected))", DEAD_SPOKE_TIMEOUT)
        with contextlib.suppress(CheckFailed):
            self.expect("(sum(broker_spokes_silent) or vector(0)) == bool 0", SILENT_SPOKE_TIMEOUT)
        self.expect(f"(sum(broker_spokes_connected) >= {connected})", RECOVERY_TIMEOUT)
        if self._scenario.nat:
            self.expect(f'(sum(broker_spokes_connected{{path="direct"}}) >= {connected})', DIRECT_PATH_TIMEOUT)
        self.expect("sum(rate(broker_observer_events_received_total[5s])) > 0", RECOVERY_TIMEOUT)
        self.note(f"traffic flows {when}")

    def _observer_counts(self) -> dict[str, float]:
        return {what: self._wait_for_value(f"sum({metric})") for what, metric in OBSERVER_METRICS.items()}

    def _check_verdicts(self) -> None:
        """Raise CheckFailed if the observing subscriber's counts of lost and unaccounted events are worse than the
        fault scenario allows. Earlier losses do not count."""
        self.expect(NONE_PENDING, RECOVERY_TIMEOUT)
        counts = self._observer_counts()
        if counts["received"] >= self._before["received"]:  # otherwise the observer has restarted
            counts = {what: count - self._before[what] for what, count in counts.items()}
        self.note("verdicts: " + ", ".join(f"{what} {count:g}" for what, count in counts.items()))
        if self._scenario.verdict == "whole" and (counts["lost"] > 0 or counts["unknown"] > 0):
            raise CheckFailed("events were lost")
        if self._scenario.keeps_publishers:
            self.expect(f"(abs({UNACCOUNTED} - {self._unaccounted}) <= bool {IN_FLIGHT_TOLERANCE})", RECOVERY_TIMEOUT)
            self.note("every published event was received or reported as lost")
