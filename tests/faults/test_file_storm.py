"""A chaos test of files (storm/files/): paths stay whole and receipts true through kills, freezes and cuts."""

import pytest

from tests.faults.storm.files.checker import check_records
from tests.faults.storm.files.plan import draw
from tests.faults.storm.files.runner import storm

pytestmark = pytest.mark.system

RANDOM_ROUNDS = 16


async def check_storm(plan, folder):
    findings = check_records(await storm(plan, folder))
    print(findings)  # noqa: T201 - the counts of faults and checks
    assert not findings.faults, f"{findings}\nreplay with: {plan.command}"
    assert not findings.unexercised, f"{findings}\nreplay with: {plan.command}"


@pytest.mark.timeout(400)
async def test_paths_are_whole_and_receipts_true_in_a_short_storm(tmp_path):
    await check_storm(draw(seed=1, random_rounds=0), tmp_path)


@pytest.mark.extended
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", [2, 3])
async def test_paths_are_whole_and_receipts_true_in_a_long_storm(seed, tmp_path):
    await check_storm(draw(seed, RANDOM_ROUNDS), tmp_path)
