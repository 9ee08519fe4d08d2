"""A broadcast to hundreds of real spokes, on the emulated clock, which stops while a process waits for a processor."""

import pytest

from benchmarks.delivery import describe_errors
from benchmarks.fleet import Plan
from benchmarks.thousand.measure import measure

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

SPOKES = 300
MAX_COPIES = 30
"""The hub sends about 4 copies. The rest allows for a few spokes that it serves by stream."""


async def test_hundreds_of_spokes_get_every_event_and_the_hub_sends_few_copies(tmp_path):
    figures = []
    await measure(Plan("thousand", ["warm"], [SPOKES], ["ours"], rounds=1, scale=1), tmp_path, figures.append, print)
    (burst,) = figures
    payload = burst["events"] * burst["size"]
    assert describe_errors(burst) == ""
    assert burst["disconnects"] == 0
    assert payload <= burst["hub_bytes"] <= MAX_COPIES * payload
    assert 0.7 < burst["copies_down"] < 2  # random text compresses to three quarters
