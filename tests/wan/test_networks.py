"""What a broadcast costs in shops, in homes and with two hubs: short forms of the fleet benchmark's rows."""

import pytest

from benchmarks import fleet
from benchmarks.delivery import describe_errors

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]


async def run(directory, *rows, scale=1.0):
    """Return the result of each row, after checking that every event arrived exactly once and in order."""
    plan, figures = fleet.Plan("fleet", rows, [], ["ours"], rounds=1, scale=scale), []
    await fleet.measure(plan, directory, figures.append, print)
    assert [describe_errors(one) for one in figures] == [""] * len(rows)
    return figures


async def test_the_line_of_a_shop_with_six_devices_carries_about_one_copy(tmp_path):
    (shops,) = await run(tmp_path, "shops")
    assert 0.75 <= shops["copies_down"] <= 2, "the padding is random base64, which compresses to three quarters"
    assert shops["copies_up"] <= 1


@pytest.mark.alone
async def test_24_homes_without_a_relay_get_most_copies_from_each_other(tmp_path):
    (homes,) = await run(tmp_path, "homes")
    assert 1 <= homes["hub_copies"] <= 8


async def test_a_second_hub_adds_little_to_the_traffic_of_subscribers(tmp_path):
    one, two = await run(tmp_path, "one-hub", "two-hubs", scale=0.15)
    assert two["on_gossip_turns"] == [0]
    assert two["copies_down"] + two["copies_up"] <= 1.5 * (one["copies_down"] + one["copies_up"])
