"""The default does not harm a slow line: rows of the realistic benchmark against their targets."""

import pytest

from benchmarks.delivery import describe_errors
from benchmarks.realistic import ROWS, Row, run
from benchmarks.realistic_rows import branches, shops

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

SEED = 2


async def measure(name, system, directory):
    """Return the figures of a row, after checking that every event arrived and that no call failed."""
    (figure,) = await run(ROWS[name], system, SEED, directory)
    assert describe_errors(figure) == ""
    assert figure["calls"] > 0
    assert figure["failed_calls"] == 0
    return figure


async def test_a_trickle_does_not_delay_the_calls_of_a_slow_shop_with_a_relay(tmp_path):
    assert (await measure("slow-shop", "ours", tmp_path))["slowest_call"] <= 0.5


@pytest.mark.extended
async def test_a_trickle_costs_a_mobile_device_about_as_much_as_by_stream(tmp_path):
    ours = await measure("mobile-trickle", "ours", tmp_path)
    stream = await measure("mobile-trickle", "stream", tmp_path)
    assert ours["trickle_mb_a_day"] <= 1.2 * stream["trickle_mb_a_day"]


@pytest.mark.extended
async def test_a_file_does_not_crawl_through_branches_behind_one_address(tmp_path):
    assert (await measure("branches", "ours", tmp_path))["p50"] <= 6


@pytest.mark.extended
@pytest.mark.parametrize("event_bytes", [4_000, 100_000])
async def test_a_first_burst_does_not_crawl_through_branches_behind_one_address(tmp_path, event_bytes):
    row = ROWS["branches"]._replace(
        devices=20, groups=[branches(20, 16, 0.5, 300)], payload="text", kilobytes=500, event_bytes=event_bytes
    )
    (figure,) = await run(row, "ours", SEED, tmp_path)
    assert describe_errors(figure) == ""
    assert figure["most_uploaded"] < 250_000  # a parent would upload at least one copy


@pytest.mark.extended
async def test_the_invitations_of_many_swarms_do_not_keep_a_slow_hub_busy(tmp_path):
    row = Row(146, hub_mbit=5, kilobytes=300, event_bytes=1_000, topics=12, tick_ms=8)
    (figure,) = await run(row, "ours", SEED, tmp_path)
    assert describe_errors(figure) == ""
    assert figure["hub_bytes"] < 30e6  # streams need 39 MB


@pytest.mark.extended
async def test_the_children_of_a_site_leave_a_slow_downlink_to_their_root(tmp_path):
    groups = [shops(1, 8, 0.4, 0.4, 1_500)]
    row = ROWS["branches"]._replace(devices=25, groups=groups, kilobytes=2_000, event_bytes=2_000_000)
    (figure,) = await run(row, "ours", 271_918, tmp_path)
    assert describe_errors(figure) == ""
    assert figure["failed_calls"] == 0
    assert figure["seconds"] < 75  # one copy needs 42 s


@pytest.mark.extended
async def test_small_shops_do_not_forward_a_burst_for_a_fast_hub(tmp_path):
    assert (await measure("small-shops", "ours", tmp_path))["p50"] <= 1.6


@pytest.mark.extended
async def test_a_feed_that_fits_the_uplink_of_the_hub_returns_to_streams_after_a_burst(tmp_path):
    ours = await measure("feed", "ours", tmp_path)
    stream = await measure("feed", "stream", tmp_path)
    assert ours["feed_upload_kbit"] <= 1.2 * stream["feed_upload_kbit"] + 5
