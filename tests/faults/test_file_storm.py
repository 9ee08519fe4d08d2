"""A chaos test of files (storm/files/): paths stay whole and receipts true through kills, freezes and cuts."""

import re

import pytest

from tests import releases
from tests.faults.storm.files.fleet import checker, plan, runner
from tests.faults.storm.files.parts import run_parts
from tests.faults.storm.runner import last_release

pytestmark = pytest.mark.system

RANDOM_ROUNDS = 16
FAULTS_OF_0_7 = (
    r"kiosk is `received` for version \d+ of config.stable, but its program has not finished",
    r"kiosk is `received` for version \d+ of config.stable, but its program has failed",
    r"of files.stable, but its live clone twin-. lacks it",
    r"of config.stable, but its live clone twin-. lacks it",
    r"the receipts of files.stable wait for mover, which does not follow it",
    r"the receipts of files.stable wait for visitor, which does not follow it",
    r"of config.stable are complete, but kiosk lacks it",
    r"of files.beta are complete, but cron lacks it",
    r"kiosk ran its installer for version \d+ of files.stable, which was replaced",
    r"of files.stable, kiosk should be received, but the hub lists kiosk behind unavailable",
)


async def check_storm(seed, rounds, folder):
    found = await run_parts(seed, rounds, folder)
    report = "\n".join(f"{part}: {findings}" for part, findings in found.items())
    print(report)  # noqa: T201 - the counts of faults and checks
    replay = f".venv/bin/python -m tests.faults.storm.files --seed {seed} --rounds {rounds}"
    assert not any(one.faults or one.unexercised for one in found.values()), f"{report}\nreplay with: {replay}"


@pytest.mark.timeout(400)
async def test_paths_are_whole_and_receipts_true_in_a_short_storm(tmp_path):
    await check_storm(1, 0, tmp_path)


@pytest.mark.extended
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", [2, 3])
async def test_paths_are_whole_and_receipts_true_in_a_long_storm(seed, tmp_path):
    await check_storm(seed, RANDOM_ROUNDS, tmp_path)


@pytest.mark.extended
@pytest.mark.timeout(releases.BUILD_TIMEOUT)
async def test_the_storm_finds_the_false_receipts_of_the_last_release(tmp_path):
    """This proves the checker on a real product. Delete it when 0.7.0 is no longer the last release."""
    found = await run_parts(1, 0, tmp_path, ["fleet"], last_release(tmp_path))
    faults = "\n".join(found["fleet"].faults)
    assert [one for one in FAULTS_OF_0_7 if not re.search(one, faults)] == [], faults


@pytest.mark.extended
@pytest.mark.timeout(releases.BUILD_TIMEOUT)
async def test_the_storm_finds_that_the_last_release_hides_a_restore(tmp_path):
    """Delete this too then, and `plan.draw_restores` with it."""
    rows = await runner.storm(plan.draw_restores(1, 1), tmp_path / "fleet", last_release(tmp_path))
    faults = "\n".join(checker.check_records(rows).faults)
    for topic in plan.topics("stable"):
        assert re.search(rf"went back to version \d+ of {topic} after a restore", faults), faults
