"""The physical bound of a burst follows whichever limit is the tightest."""

from statistics import median

import pytest

from benchmarks.realistic import bound_of
from benchmarks.realistic_bound import physical_bound
from benchmarks.realistic_rows import ROWS
from benchmarks.thousand.lines import Bucket, Line

MEGABYTE = 1_000_000
FAST = Line(800, 800, 0)
SLOW_HUB = Line(0, 8, 0)
UNLIMITED = Line(0, 0, 0)


@pytest.mark.parametrize(
    ("hubs", "lines", "seconds"),
    [
        pytest.param([SLOW_HUB], [FAST] * 9, 1, id="one copy leaves the hub"),
        pytest.param([Line(0, 8, 2)], [FAST, Line(800, 800, 48)], 1.05, id="and reaches the farthest line"),
        pytest.param([SLOW_HUB], [FAST, Line(2, 800, 0)], 4, id="the slowest downlink"),
        pytest.param([SLOW_HUB], [Line(2, 800, 0, devices=3)], 4, id="a site needs one copy"),
        pytest.param([SLOW_HUB], [Line(2, 800, 0, devices=3, is_isolated=True)], 12, id="unless it is isolated"),
        pytest.param([SLOW_HUB], [Line(800, 1, 0)] * 8, 4, id="all uplinks together"),
        pytest.param([SLOW_HUB] * 2, [Line(800, 1, 0)] * 16, 4, id="with those of all hubs"),
        pytest.param([SLOW_HUB] * 2, [FAST], 1, id="but only one hub has the burst"),
        pytest.param([SLOW_HUB], [Line(2, 800, 0, bucket=Bucket(250, 800, 800))], 3, id="a downlink's bucket"),
        pytest.param([SLOW_HUB], [Line(800, 1, 0, bucket=Bucket(250, 800, 800))] * 8, 3, id="the uplinks' buckets"),
        pytest.param([UNLIMITED], [Line(0, 1, 30)] * 8, 0.03, id="no limit leaves the delay"),
    ],
)
def test_the_bound(hubs, lines, seconds):
    assert physical_bound(MEGABYTE, hubs, lines) == pytest.approx(seconds)


def test_a_slow_hub_needs_little_more_than_the_time_of_one_compressed_copy():
    one_copy = 500_000 * 0.75 * 8 / 5e6
    assert one_copy + 0.05 < median(bound_of(ROWS["slow-hub"], seed) for seed in range(3)) < one_copy + 0.1
