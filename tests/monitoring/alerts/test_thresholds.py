"""Every alert fires in Prometheus on a minimal input, and is silent just below its threshold."""

import pytest

from broker.monitoring.alerts.render import Site
from broker.monitoring.alerts.table import RULES
from tests.monitoring.alerts.replay import Target, fired
from tests.monitoring.alerts.thresholds_rig import (
    MINUTES,
    ROWS,
    Either,
    scrape,
)


def test_every_alert_has_a_row():
    """A device has several targets, so test_devices.py has its alerts."""
    assert {name for name, _ in ROWS} == {rule.name for rule in RULES if not rule.name.startswith("Device")}


@pytest.mark.system
def test_each_row_fires_its_alert_and_only_beyond_the_threshold():
    rows = {
        f"{name}-{number}-{side}": (row, side) for number, (name, row) in enumerate(ROWS) for side in Either._fields
    }
    targets = [
        Target({"job": job, "instance": job}, [scrape(row, side, minute) for minute in range(MINUTES)])
        for job, (row, side) in rows.items()
    ]
    # Any hub ends HubAbsent, so its targets have copies of the rules to themselves.
    selectors = ['job!~"HubAbsent.*"', *(f'job="{job}"' for job in rows if job.startswith("HubAbsent"))]
    alerts = fired(targets, sites=[Site(selector=one) for one in selectors])
    expected = {(job.partition("-")[0], job) for job in rows if job.endswith("fires")}
    assert {(one["alertname"], one.get("job")) for one in alerts} == expected
