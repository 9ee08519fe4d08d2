"""On Redis, a hub without gossip cannot reach the hub that coordinates consumer groups, and says so."""

import asyncio

import pytest

from broker import connect, keys
from broker.errors import ExecutionFailed
from tests.hub.gossip.test_unshared import NO_GOSSIP, joined
from tests.rig import a_hub, until

pytestmark = pytest.mark.system


async def test_the_hub_names_the_reason_why_members_wait(server, tmp_path, caplog):
    store = {"engine": server.url}
    async with (
        a_hub(data=tmp_path / "first", store=store) as first,
        joined(first, tmp_path, store=store, **NO_GOSSIP) as second,
        connect(second.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "second"))) as admin,
    ):
        joining = asyncio.create_task(admin.subscribe("jobs", group="workers").__aenter__())
        await until(lambda: "members of consumer groups wait" in caplog.text)
        with pytest.raises(ExecutionFailed, match=r"gossip\.enabled"):
            await admin.call("hub.name", {"acceptLoss": True})
        joining.cancel()
        await asyncio.wait([joining])
