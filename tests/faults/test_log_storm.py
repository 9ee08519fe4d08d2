"""A chaos test of the log (storm/log/): order, retention and verdicts hold through kills, freezes and a restore."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests import releases
from tests.faults.storm.log.checker import check_records
from tests.faults.storm.log.plan import draw
from tests.faults.storm.log.runner import storm
from tests.faults.storm.runner import last_release

pytestmark = pytest.mark.system

UNMARKED, MARKED = 1, 2
"""A seed for each kind of restore."""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("seed", [UNMARKED, pytest.param(MARKED, marks=pytest.mark.extended)])
async def test_order_and_verdicts_hold_in_a_storm_with_retention_and_a_restore(seed: int, tmp_path: Path) -> None:
    plan = draw(seed, 8.0)
    findings = check_records(await storm(plan, tmp_path))
    print(findings)  # noqa: T201 - the counts of faults and checks
    assert not findings.faults, f"{findings}\nreplay with: {plan.command}"
    assert not findings.unexercised, f"{findings}\nreplay with: {plan.command}"


@pytest.mark.extended
@pytest.mark.timeout(releases.BUILD_TIMEOUT)
async def test_the_storm_finds_that_the_last_release_hides_a_restore(tmp_path: Path) -> None:
    """This proves the checker on a real product. Delete it when 0.7.0 is no longer the last release."""
    findings = check_records(await storm(draw(UNMARKED, 8.0), tmp_path, last_release(tmp_path)))
    assert any("false complete" in fault for fault in findings.faults), findings
