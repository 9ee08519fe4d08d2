"""What a broadcast costs in shops, in homes and with two hubs: short forms of the fleet benchmark's rows."""

import pytest

from benchmarks import fleet, realistic
from benchmarks.delivery import describe_errors
from benchmarks.thousand.lines import Line, Nat

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]


async def run(directory, *rows, scale=1.0):
    """Return the result of each row, after checking that every event arrived exactly once and in order."""
    plan, figures = fleet.Plan("fleet", rows, [], ["ours"], rounds=1, scale=scale), []
    await fleet.measure(plan, directory, figures.append, print)
    assert [describe_errors(one) for one in figures] == [""] * len(rows)
    return figures


async def test_the_line_of_a_shop_with_six_devices_carries_about_one_copy(tmp_path):
    """The clock is emulated, so each device has a processor. In real time all 24 share one thread, and beside other
    tests they miss the hub's deadline for linking. The hub then feeds them as if they were at different sites."""
    shops = [Line(5, 1, delay, nat=Nat.KEEPS_PORT, devices=6) for delay in (10, 14, 18, 22)]
    row = realistic.Row(24, hub_mbit=100, kilobytes=450, event_bytes=450_000, lines=shops)
    (burst,) = await realistic.run(row, "ours", 1, tmp_path)
    assert describe_errors(burst) == ""
    copies_down = burst["subscriber_bytes"] / len(shops) / row.event_bytes
    assert 0.75 <= copies_down <= 2, "the padding is random base64, which compresses to three quarters"
    assert burst["most_uploaded"] <= row.event_bytes


@pytest.mark.alone
async def test_24_homes_without_a_relay_get_most_copies_from_each_other(tmp_path):
    (homes,) = await run(tmp_path, "homes")
    assert 1 <= homes["hub_copies"] <= 8


async def test_a_second_hub_adds_little_to_the_traffic_of_subscribers(tmp_path):
    one, two = await run(tmp_path, "one-hub", "two-hubs", scale=0.15)
    assert two["on_gossip_turns"] == [0]
    assert two["copies_down"] + two["copies_up"] <= 1.5 * (one["copies_down"] + one["copies_up"])
