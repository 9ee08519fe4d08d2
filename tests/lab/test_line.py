"""``auto`` behind a real line of 20 Mbit/s, which nobody has told the hub of."""

from __future__ import annotations

import pytest

from benchmarks.line import SIZE, behind_a_line

pytestmark = pytest.mark.system

SPOKES, EVENTS = 16, 2_000


async def test_a_flood_goes_by_gossip_and_everybody_has_all_of_it(tmp_path):
    async with behind_a_line("auto", 20, SPOKES, tmp_path / "log") as swarm:
        assert (await swarm.hub.ask({"do": "look"}))["carrier"] == "stream"
        result = await swarm.carry(EVENTS, 0)
        hub = await swarm.hub.ask({"do": "look"})
    assert (result["missing"], result["faults"], hub["carrier"]) == (0, 0, "gossip")
    assert hub["bytes"] < SPOKES * EVENTS * SIZE
