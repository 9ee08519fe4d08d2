"""The runs of ``broker sub`` for which receipts do not wait."""

import asyncio
import signal

import pytest

from broker import _gossip_ext as ext
from broker import connect, keys
from tests.hub.cluster.rig import cluster_invite
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub

pytestmark = pytest.mark.slow


async def test_only_a_look_is_left_out(start, tmp_path):
    flags = {
        "count": ("--count", 1),
        "observer": ("--observer",),
        "stopped": ("--count", 9),
        "named": ("--count", 1, "--spoke-name", "kiosk"),
        "device": ("--count", 1),
    }
    ids = {name: ext.node_id(keys.load_or_create(tmp_path / name)) for name in flags}
    admins = [ids[name] for name in ("count", "stopped", "named")]

    async def look(name, *flags):
        command = start("sub", hub.ticket, "price", "--since", "last", "--key", tmp_path / name, *flags)
        await asyncio.to_thread(command.row)
        await asyncio.to_thread(command.end, *([] if 1 in flags else [signal.SIGTERM]))

    async with (
        a_hub(**on_redis(), admission={"admins": admins}) as hub,
        a_hub(**on_redis(), join=cluster_invite(hub)) as far,
        connect(hub.ticket) as spoke,
        connect(far.ticket) as far_spoke,
    ):
        first = await spoke.publish("price", 1, confirm=True)
        for name in flags:
            await look(name, *flags[name])
        assert len((await spoke.receipts("price", first, timeout=TIMEOUT)).received) == 4
        second = await spoke.publish("price", 2, confirm=True)
        await look("device", "--observer")  # neither excuses nor confirms for the device with that key
        third = await far_spoke.publish("price", 3, confirm=True)
        for receipts in (await spoke.receipts("price", second), await far_spoke.receipts("price", third)):
            assert {one.node_id for one in receipts.missing} == {ids[name] for name in ("named", "device")}
            assert receipts.left_out == {"observer": 3}
