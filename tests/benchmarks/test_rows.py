"""The rows of the realistic benchmark have the fleets that their names promise."""

import pytest

from benchmarks.fleet_rows import REALISTIC_ROWS
from benchmarks.realistic_rows import ROWS
from benchmarks.thousand.lines import Bucket, mixed_lines
from broker.protocol.gossip.policy import STANDBY_TIMEOUT


@pytest.mark.parametrize("name", REALISTIC_ROWS)
def test_an_emulated_row_has_the_fleet_and_payload_of_its_real_time_row(name):
    row, real = ROWS[name], REALISTIC_ROWS[name]
    assert row.draw_lines(1) == mixed_lines(real.subscribers, 1)
    assert (row.hub_mbit, row.event_bytes, row.kilobytes * 1_000) == (real.hub_mbit, real.size, real.events * real.size)
    assert not row.has_outages


def test_the_hundred_lose_only_their_outages():
    assert ROWS["hundred"].has_outages
    assert not ROWS["hundred-no-outages"].has_outages
    assert ROWS["hundred-no-outages"].draw_lines(1) == ROWS["hundred"].draw_lines(1)


def test_the_quiet_time_outlasts_a_standby_swarm():
    assert ROWS["slow-hub-quiet"].quiet_seconds > STANDBY_TIMEOUT


def test_buckets_are_all_that_differs_on_cable_and_mobile_lines():
    lines = ROWS["hundred-buckets"].draw_lines(1)
    assert [line._replace(bucket=Bucket()) for line in lines] == ROWS["hundred"].draw_lines(1)
    shaped = [line for line in lines if line.bucket.kilobytes]
    assert {line.queue for line in shaped} == {150, 400}
    assert all(line.bucket.peak_up > 4 * line.up and line.bucket.peak_down > 4 * line.down for line in shaped)


@pytest.mark.parametrize("seed", range(6))
def test_posers_have_the_slowest_uplinks_and_seem_the_nearest_and_fastest(seed):
    lines = ROWS["slow-hub-posers"].draw_lines(seed)
    posers = [line for line in lines if line.bucket.kilobytes]
    others = [line for line in lines if not line.bucket.kilobytes]
    assert max(line.up for line in posers) < min(line.up for line in others)
    assert max(line.delay for line in posers) < min(line.delay for line in others)
    assert min(line.bucket.peak_up for line in posers) > max(line.up for line in others)
