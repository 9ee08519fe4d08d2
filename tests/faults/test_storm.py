"""A chaos test (storm/): processes are killed, frozen and cut off for a minute, and every verdict must stay true."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests import releases
from tests.faults.storm.checker import check_records
from tests.faults.storm.plan import draw
from tests.faults.storm.runner import last_release, storm

pytestmark = [pytest.mark.system, pytest.mark.extended]

SEED = 12
SEED_WITH_RESTORE = 14


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", [SEED, SEED_WITH_RESTORE])
async def test_no_verdict_is_false_in_a_storm(seed: int, tmp_path: Path) -> None:
    plan = draw(seed, 60.0)
    findings = check_records(await storm(plan, tmp_path))
    print(findings)  # noqa: T201 - the counts of the verdicts
    assert not findings.faults, f"{findings}\nreplay with: {plan.command}"
    assert findings.counts["revealed restores"] == (seed == SEED_WITH_RESTORE)


@pytest.mark.timeout(releases.BUILD_TIMEOUT)
async def test_the_storm_finds_that_the_last_release_hides_a_restore(tmp_path: Path) -> None:
    """This proves the checker on a real product. Delete it when 0.7.0 is no longer the last release."""
    findings = check_records(await storm(draw(SEED_WITH_RESTORE, 60.0), tmp_path, last_release(tmp_path)))
    assert any("never received" in fault for fault in findings.faults), findings
