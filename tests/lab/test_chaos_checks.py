"""Each check of the scenario runner can fail a scenario. Uses fake faults and a fake Prometheus.

test_chaos.py uses a real lab.
"""

from __future__ import annotations

import io
import json
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from broker.lab import chaos
from broker.lab.chaos import OBSERVER_METRICS, UNACCOUNTED, Chaos, ScenarioResult, StepContext
from broker.lab.scenario import Scenario, Step, scenarios
from tests.lab.rig import query_prometheus

SEEN = "it_is_broken"
Other = dict[tuple[str, str] | str, float | None]
Runner = Callable[..., ScenarioResult]


@dataclass
class Faults:
    """A fault injector that only records the scenario's phase."""

    seed: int = 1
    prometheus: str = "nowhere"
    phase: str = "before"

    def check(self, scenario: Scenario) -> None: ...

    def apply(self, step: Step, context: StepContext) -> None:
        self.phase = "broken"

    def restore(self) -> None:
        self.phase = "after"

    def expected_counts(self) -> tuple[int, int]:
        return 4, 3


@dataclass
class Prometheus:
    """A fake Prometheus for a healthy lab, in which 50 events arrive and none is lost.

    ``other`` overrides answers by the start of the query and, optionally, the phase. None means no data.
    """

    faults: Faults
    other: Other = field(default_factory=dict)

    def __call__(self, _address: str, expression: str) -> list[tuple[dict[str, str], float]]:
        value = self._value(expression)
        return [] if value is None else [({"node": "hub1"}, value)]

    def _value(self, expression: str) -> float | None:
        for key, value in self.other.items():
            begins, phase = (key, self.faults.phase) if isinstance(key, str) else key
            if phase == self.faults.phase and expression.startswith(begins):
                return value
        if expression == SEEN:
            return None if self.faults.phase == "before" else 1
        if expression == f"sum({OBSERVER_METRICS['received']})":
            return 150 if self.faults.phase == "after" else 100
        return 0 if expression in {f"sum({metric})" for metric in OBSERVER_METRICS.values()} else 1


BREAKS = (Step(kill="hub1"), Step(see=SEEN, within=0.05))
ENDS_THE_OBSERVER = (Step(kill="observer"), Step(see=SEEN, within=0.05))


@pytest.fixture
def run_scenario(monkeypatch: pytest.MonkeyPatch) -> Runner:
    monkeypatch.setattr(chaos, "RECOVERY_TIMEOUT", 0.05)
    monkeypatch.setattr(chaos, "DIRECT_PATH_TIMEOUT", 0.05)
    monkeypatch.setattr(chaos, "DEAD_SPOKE_TIMEOUT", 0.05)
    monkeypatch.setattr(chaos, "POLL_INTERVAL", 0.005)

    def run(
        other: Other, *, verdict: str = "whole", steps: tuple[Step, ...] = BREAKS, nat: bool = False
    ) -> ScenarioResult:
        faults = Faults()
        monkeypatch.setattr(chaos, "_query", Prometheus(faults, other))
        scenario = Scenario.model_validate({"name": "n", "text": "t", "steps": steps, "verdict": verdict, "nat": nat})
        return Chaos(faults, scenario, lambda _: None).run()

    return run


LOST, UNKNOWN = f"sum({OBSERVER_METRICS['lost']})", f"sum({OBSERVER_METRICS['unknown']})"


def test_a_healthy_lab_passes(run_scenario: Runner) -> None:
    result = run_scenario({})
    assert result.passed, result.log
    assert result.log[-1][1] == "every published event was received or reported as lost"
    assert run_scenario({(LOST, "after"): 3}, verdict="told").passed
    assert run_scenario({LOST: 3}).passed, "lost before this scenario"


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ({(LOST, "after"): 3}, "events were lost"),
        ({(UNKNOWN, "after"): 1}, "events were lost"),
        ({(LOST, "after"): None}, f"no data within 0.05 s: {LOST}"),
        ({(f"sum({OBSERVER_METRICS['received']})", "after"): None}, "no data"),
        ({(f"sum({OBSERVER_METRICS['received']}) !=", "after"): None}, "not seen"),
        ({('(sum(broker_observer_sequences{verdict="pending"})', "after"): 0}, "not seen"),
        ({('(sum(broker_observer_sequences{verdict="pending"})', "before"): 0}, "not seen"),
        ({("(abs(", "after"): 0}, "not seen"),
        ({UNACCOUNTED: None}, "no data"),
        ({SEEN: None}, f"not seen within 0.05 s: {SEEN}"),
        ({SEEN: 1}, f"already true before any fault was injected: {SEEN}"),
        ({"(sum(up": None}, "not seen"),
        ({("(sum(broker_spoke_connected{", "after"): 0}, "not seen"),
        ({"(sum(broker_spokes_connected)": 0}, "not seen within 0.05 s: (sum(broker_spokes_connected) >= 3)"),
    ],
    ids=str,
)
def test_each_failed_check_fails_the_scenario(run_scenario: Runner, other: Other, message: str) -> None:
    result = run_scenario(other)
    assert not result.passed
    assert any(text.startswith("FAILED: ") and message in text for _, text in result.log), result.log


@pytest.mark.parametrize("wrong", [{("(abs(", "after"): 0}, {(UNKNOWN, "after"): None}], ids=str)
def test_scenarios_that_allow_loss_are_still_checked(run_scenario: Runner, wrong: Other) -> None:
    assert not run_scenario(wrong, verdict="told").passed


def test_behind_nat_all_must_be_on_direct_paths_again(run_scenario: Runner) -> None:
    on_a_relay: Other = {('(sum(broker_spokes_connected{path="direct"})', "after"): 0}
    assert run_scenario({}, nat=True).passed
    assert not run_scenario(on_a_relay, nat=True).passed
    assert run_scenario(on_a_relay).passed, "without routers, paths are not checked"


def test_counts_of_restarted_processes_are_not_compared(run_scenario: Runner) -> None:
    assert run_scenario({("(abs(", "after"): 0}, steps=ENDS_THE_OBSERVER).passed
    known = scenarios()
    compared = {name for name, one in known.items() if one.keeps_publishers}
    assert {
        "kill-hub",
        "pause-observer",
        "loss-30",
        "bad-json",
        "prometheus-away",
        "clock-back",
        "relay-killed",
    } <= compared
    assert not compared & {"kill-spoke", "kill-observer", "rolling-restart", "clock-forward", "flood", "joiners"}


def test_nan_counts_as_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [{"metric": {}, "value": [0, value]} for value in ("NaN", "2")]
    page = json.dumps({"data": {"result": rows}}).encode()
    monkeypatch.setattr(urllib.request, "urlopen", lambda *_, **__: io.BytesIO(page))
    assert query_prometheus("p", "x") == [({}, 2.0)]


def test_a_scenario_knows_when_it_began() -> None:
    one = Scenario(name="n", text="t", steps=(Step(see="m > (m @ $began)"),)).with_start_time(1234.5)
    assert one.steps[0].see == "m > (m @ 1234.500)"
