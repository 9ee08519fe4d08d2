"""Released hubs join the fragments in which a spoke sends a long message over WebSocket."""

import asyncio

import pytest

from tests import releases
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher
from tests.ports import free_port
from tests.rig import details, spokes, take, until

pytestmark = pytest.mark.system

PICTURE = "€" * 50_000


@pytest.mark.parametrize("commit", releases.peers(releases.since("b985b8f")))
async def test_a_released_hub_joins_fragments(commit, tmp_path):
    old = await asyncio.to_thread(releases.environment, commit)
    address = f"127.0.0.1:{free_port()}"
    with ProcessLauncher(tmp_path) as processes:
        hub = processes.start("hub", "hub", "--open", "--json", "--http", address, **old)
        await until(lambda: hub.rows() or not hub.running, START_TIMEOUT)
        assert hub.rows(), hub.errors
        async with spokes(f"ws://{address}/ws", "till") as (spoke,), spoke.subscribe("t") as events:
            await spoke.publish("t", PICTURE)
            assert details(await take(events, 1)) == [PICTURE]
