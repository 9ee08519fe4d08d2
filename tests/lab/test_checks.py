"""The checks of a fault scenario, evaluated by promtool on given scrapes."""

import pytest

from broker.lab import checks
from broker.lab.scenario import Scenario, Step
from tests.monitoring.alerts.replay import Target, query

pytestmark = pytest.mark.system


def test_a_strict_scenario_fails_for_a_backlog_that_does_not_shrink():
    backlogs = {"idle": (0, 0), "shrinks": (9, 5), "stays": (1, 1), "grows": (1, 9)}
    targets = [
        Target({"node": "guest", "instance": name}, [{("broker_spoke_listener_backlog", ()): size} for size in sizes])
        for name, sizes in backlogs.items()
    ]
    scenario = Scenario(name="n", text="t", steps=(Step(kill="guest"), Step(see="up == bool 0")), strict=True)
    (rows,) = query(targets, [checks.query(scenario, hubs=0, spokes=0, before=0, mark=0, lately=0)], sites=())
    assert {one.text for one in checks.findings(scenario, rows, {}) if one.fails and "handlers" in one.text} == {
        "the handlers of guest (stays) hang or are too slow, with 1 event waiting",
        "the handlers of guest (grows) hang or are too slow, with 9 events waiting",
    }
