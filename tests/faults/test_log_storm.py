"""A chaos test of the log (storm/log/): order, retention and verdicts hold through kills, freezes and a restore."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.faults.storm.log.checker import check_records
from tests.faults.storm.log.plan import draw
from tests.faults.storm.log.runner import storm

SEED = 1


@pytest.mark.system
@pytest.mark.timeout(400)
async def test_order_and_verdicts_hold_in_a_storm_with_retention_and_a_restore(tmp_path: Path) -> None:
    plan = draw(SEED, 8.0)
    findings = check_records(await storm(plan, tmp_path))
    print(findings)  # noqa: T201 - the counts of faults and checks
    assert not findings.faults, f"{findings}\nreplay with: {plan.command}"
    assert not findings.unexercised, f"{findings}\nreplay with: {plan.command}"
