"""A chaos test (storm/): processes are killed, frozen and cut off for a minute, and every verdict must stay true."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.faults.storm.checker import check_records
from tests.faults.storm.plan import draw
from tests.faults.storm.runner import storm

SEED = 12


@pytest.mark.system
@pytest.mark.timeout(300)
@pytest.mark.extended
async def test_no_verdict_is_false_in_a_storm(tmp_path: Path) -> None:
    plan = draw(SEED, 60.0)
    findings = check_records(await storm(plan, tmp_path))
    print(findings)  # noqa: T201 - the counts of the verdicts
    assert not findings.faults, f"{findings}\nreplay with: {plan.command}"
