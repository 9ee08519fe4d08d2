"""Idle spokes that have a direct path keep it, although their hub also has a relay."""

from __future__ import annotations

import pytest

from tests.rig import spokes, until

pytestmark = pytest.mark.slow

IDLE_SECONDS = 9
"""The time in which nothing must happen: four rounds of keep-alives."""


async def test_idle_spokes_stay_on_their_direct_paths(rig):
    async with (
        rig.relay() as relay,
        rig.hub(relay.url) as hub,
        spokes(hub.ticket, *(f"idle-{n}" for n in range(12)), options=rig.options) as idle,
    ):
        await until(lambda: all(spoke.stats().path == "direct" for spoke in idle))
        with pytest.raises(TimeoutError):
            await until(lambda: any(spoke.stats().path == "relay" for spoke in idle), IDLE_SECONDS)
