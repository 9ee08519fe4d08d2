"""The rows of the realistic benchmark have the fleets that their names promise."""

import pytest

from benchmarks.fleet_rows import REALISTIC_ROWS
from benchmarks.realistic_rows import ROWS
from benchmarks.thousand.lines import mixed_lines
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
