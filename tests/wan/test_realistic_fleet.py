"""Rows of the benchmark with mixed lines, NAT and loss, judged by their bytes or on the emulated clock."""

import pytest

from benchmarks.delivery import describe_errors
from benchmarks.realistic import ROWS, Row, run
from benchmarks.thousand.lines import MOBILE, Line, Nat

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(600)]

SEED = 2
SLOW_COPIES = 3 + 2
FAST_COPIES = 10 + 2
"""The documented limits on a member's upload, with a slow and a fast uplink, while others fail or are late."""


@pytest.mark.parametrize(
    ("name", "least", "most"),
    [("hundred", 2, 25), ("twelve-topics", 2, 25), ("slow-lines", 2, 8), ("catalogue", 0.1 * 40, 0.35 * 40)],
)
async def test_the_hub_sends_few_copies_and_disconnects_nobody(tmp_path, name, least, most):
    (burst,) = await run(ROWS[name], "ours", SEED, tmp_path)
    payload = ROWS[name].kilobytes * 1_000
    assert describe_errors(burst) == ""
    assert burst["disconnects"] == 0
    assert least <= burst["hub_bytes"] / payload <= most
    copy = 1.15 * payload  # with packet headers
    assert 0 < burst["most_uploaded_slow"] <= SLOW_COPIES * copy
    assert burst["most_uploaded"] <= FAST_COPIES * copy


async def test_a_fast_hub_leaves_the_uplinks_of_the_devices_alone(tmp_path):
    _, second = await run(ROWS["1-gbit"]._replace(devices=40), "ours", SEED, tmp_path)
    assert describe_errors(second) == ""
    assert second["most_uploaded"] < 200_000


async def test_a_second_burst_enters_a_shop_with_a_fast_line_once(tmp_path):
    shops = [Line(100, 40, 15, nat=Nat.KEEPS_PORT, devices=6)] * 4
    _, second = await run(Row(24, 1_000, lines=shops, bursts=2), "ours", SEED, tmp_path)
    copy = 750_000  # random base64 compresses to three quarters
    assert describe_errors(second) == ""
    assert second["hub_bytes"] <= 1.5 * copy * len(shops)


@pytest.mark.parametrize("network", ["carrier-grade NAT", "isolated"])
async def test_a_fast_hub_waits_for_no_swarm_behind_a_shared_address(tmp_path, network):
    row = Row(24, 1_000, 500, network=network)
    (ours,) = await run(row, "ours", SEED, tmp_path)
    (stream,) = await run(row, "stream", SEED, tmp_path)
    assert describe_errors(ours) == ""
    assert ours["p50"] <= stream["p50"] + 0.7


@pytest.mark.parametrize(("outages", "events_per_second", "pause"), [(1, 0, 30), (2, 1, 5), (2, 20, 0)])
async def test_earlier_outages_do_not_slow_a_broadcast(tmp_path, outages, events_per_second, pause):
    row = Row(3, 1_000, lines=[MOBILE] * 3, outage_events_per_second=events_per_second, pause_seconds=pause)
    (new,) = await run(row, "ours", SEED, tmp_path)
    (later,) = await run(row._replace(earlier_outages=outages), "ours", SEED, tmp_path)
    assert describe_errors(later) == ""
    assert later["disconnects"] == 0
    assert later["seconds"] <= 1.5 * new["seconds"]


async def test_each_of_two_hubs_serves_its_own_devices(tmp_path):
    row = ROWS["two-hubs"]._replace(devices=6, kilobytes=100, bursts=1, lines=[MOBILE] * 6)
    (burst,) = await run(row, "stream", SEED, tmp_path)
    copy = 75_000
    assert describe_errors(burst) == ""
    assert 3 * copy < burst["second_hub_bytes"] < burst["hub_bytes"] / 2
