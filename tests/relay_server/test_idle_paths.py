"""Idle spokes that have a direct path keep it, although their hub also has a relay."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from tests.rig import spokes, until
from tests.spoke.gossip.rig import link_of

pytestmark = pytest.mark.slow

IDLE_SECONDS = 9
"""The time in which nothing must happen: two rounds of keep-alives."""


async def test_idle_spokes_stay_on_their_direct_paths(rig):
    async with (
        rig.relay() as relay,
        rig.hub(relay.url) as hub,
        spokes(hub.ticket, *(f"idle-{n}" for n in range(12)), options=rig.options) as idle,
    ):
        await until(lambda: all(spoke.stats().path == "direct" for spoke in idle))
        with pytest.raises(TimeoutError):
            await until(lambda: any(spoke.stats().path == "relay" for spoke in idle), IDLE_SECONDS)


@pytest.mark.extended
@pytest.mark.timeout(180)
async def test_an_idle_spoke_keeps_its_spare_path_unless_it_is_metered(rig):
    """iroh abandons a relay path on which nothing has arrived for 30 s."""

    async def relayed_bytes(spoke):
        await asyncio.sleep(40)  # the time is the subject
        before = link_of(spoke).endpoint.counters()["relay_bytes_out"]
        await asyncio.sleep(15)
        assert (spoke.stats().path, spoke.counts()["connects"]) == ("direct", 1)
        return link_of(spoke).endpoint.counters()["relay_bytes_out"] - before

    async with (
        rig.relay() as relay,
        rig.hub(relay.url) as hub,
        spokes(hub.ticket, "usual", options=rig.options) as (usual,),
        spokes(hub.ticket, "metered", options=replace(rig.options, metered=True)) as (metered,),
    ):
        with_spare, without = await asyncio.gather(relayed_bytes(usual), relayed_bytes(metered))
        assert with_spare > without == 0
