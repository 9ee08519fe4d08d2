"""A burst arrives near the bound of its lines, on the emulated clock of the realistic benchmark."""

import pytest

from benchmarks.delivery import describe_errors
from benchmarks.realistic import ROWS, run
from benchmarks.realistic_rows import homes, shops
from benchmarks.thousand.lines import Nat

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

COPY_BYTES = 400_000
"""One copy of the row slow-hub on a line, after compression."""
FIBRE = homes(16, 300, 100, 30)


async def measure(row, directory, seed=0):
    figures = await run(row, "ours", seed, directory)
    assert [describe_errors(figure) for figure in figures] == [""] * len(figures)
    return figures


def slow_hub(*groups, **changes):
    devices = sum(group.number * group.line.devices for group in groups)
    return ROWS["slow-hub"]._replace(devices=devices, groups=groups, bursts=2, **changes)


async def test_a_slow_hub_sends_one_copy_and_no_slow_line_forwards(tmp_path):
    first, later = await measure(slow_hub(FIBRE, homes(8, 10, 0.5, 600)), tmp_path)
    assert first["hub_bytes"] < 4 * COPY_BYTES  # the measurement of the hub's uplink costs one or two more
    assert later["hub_bytes"] < 1.5 * COPY_BYTES
    assert first["seconds"] < 5  # a slow line needs 6.4 s to upload a copy


@pytest.mark.extended
async def test_a_restarted_hub_is_told_the_uplinks(tmp_path):
    _, later = await measure(slow_hub(FIBRE, homes(8, 10, 0.5, 600), restarts=True), tmp_path)
    assert later["hub_bytes"] < 3.5 * COPY_BYTES


@pytest.mark.extended
async def test_slow_lines_that_pose_as_fast_delay_only_one_burst(tmp_path):
    first, *later = await measure(ROWS["slow-hub-posers"], tmp_path)
    assert first["seconds"] < 12  # through its first parent, one copy would take 19 s
    assert later[-1]["seconds"] < 3


@pytest.mark.extended
async def test_a_hub_sends_three_copies_if_no_uplink_is_known(tmp_path):
    _, later = await measure(slow_hub(homes(16, 25, 6, 400, Nat.CHANGES_PORT)), tmp_path)
    assert later["hub_bytes"] > 2.5 * COPY_BYTES


@pytest.mark.extended
async def test_one_slow_shop_gets_one_copy_from_a_fast_hub(tmp_path):
    row = slow_hub(shops(1, 8, 0.4, 0.4, 300), FIBRE, hub_mbit=1_000, has_calls=True, tick_ms=8, idle_seconds=5)
    first, _ = await measure(row, tmp_path)
    assert first["seconds"] < 16  # one copy needs 8 s
    assert first["failed_calls"] == 0
