"""Simulated subscribers resume from saved positions, and the checker finds bugs that are planted there."""

import pytest

from tests.sim.mutations import RESUME_BUGS
from tests.sim.scenario import WITH_AGE, WITH_DEPARTURES, WITH_RESUMES, WITH_TURNS, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow

SEEDS = (120, 23, 3, 5, *range(200))
"""The seeds to try for a planted bug, starting with those that are known to find them."""


def test_no_stored_event_is_skipped_or_read_twice():
    assert [find_failure(draw(WITH_RESUMES + seed)) for seed in range(30)] == [None] * 30


@pytest.mark.parametrize("seed", [1, 7, 50, 94])
def test_a_resume_repeats_nothing_of_a_restarted_publisher_that_was_quiet(seed):
    assert find_failure(draw(WITH_TURNS + seed)) is None


def test_a_resume_does_not_repair_the_part_of_a_forgotten_sequence_that_it_has_read():
    assert find_failure(draw(WITH_RESUMES + 61)) is None


def test_subscriptions_that_are_not_told_of_departed_publishers_get_what_is_due():
    assert [find_failure(draw(WITH_DEPARTURES + seed)) for seed in range(20)] == [None] * 20


def test_a_hub_that_forgets_its_past_skips_and_repeats_nothing():
    assert [find_failure(draw(WITH_AGE + seed)) for seed in range(15)] == [None] * 15


@pytest.mark.parametrize("bug", RESUME_BUGS)
@pytest.mark.extended
def test_a_planted_bug_is_found(bug, monkeypatch):
    monkeypatch.setattr(*RESUME_BUGS[bug])
    found = next(filter(None, (find_failure(draw(WITH_RESUMES + seed)) for seed in SEEDS)), "")
    assert found.startswith("Failure: ")
