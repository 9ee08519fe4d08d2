"""A hub reloads its access rules while released spokes are connected."""

from __future__ import annotations

import asyncio

import pytest

from broker.errors import OperationNotFound
from tests import releases
from tests.compatibility.rig import first_row
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher
from tests.hub.access.rig import ALL, NODE, SECRET, reload, spoke
from tests.rig import TIMEOUT, MetricValues, a_hub, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


def access(**changed):
    """Return rules by which `NODE` may do everything, and all others have these patterns."""
    return {"scopes": {"all": ALL, "old": ALL | changed}, "nodes": {NODE: ["all"]}, "default": ["old"]}


@pytest.mark.parametrize("commit", releases.peers(releases.since("b985b8f")))
async def test_released_spokes_lose_and_regain_only_what_a_reload_changes(commit, tmp_path):
    old = await asyncio.to_thread(releases.environment, commit)
    async with a_hub(access=access()) as hub, spoke(hub, SECRET) as new:
        for topic in ("kept", "revoked"):
            await new.publish(topic, 1, confirm=True)
        with ProcessLauncher(tmp_path) as processes:
            provider = processes.start("provider", "serve", hub.ticket, "--exec", "echo=cat", "--json", **old)
            kept, revoked = (
                processes.start(topic, "sub", hub.ticket, topic, "--since", "start", "--json", **old)
                for topic in ("kept", "revoked")
            )
            for program in (provider, kept, revoked):
                await first_row(program)
            assert await new.call("echo", {"n": 1}) == {"n": 1}

            reload(hub, access=access(subscribe=["kept"], offer=[]))
            for topic in ("revoked", "kept"):
                await new.publish(topic, 2, confirm=True)
            with pytest.raises(OperationNotFound):
                await new.call("echo")
            await until(lambda: len(kept.rows()) == 2 and not revoked.running, START_TIMEOUT)
            assert [row["detail"] for row in kept.rows()] == [1, 2]
            assert [row["detail"] for row in revoked.rows() if "detail" in row] == [1]
            assert "ACCESS_DENIED" in revoked.errors

            reload(hub, access=access())
            assert await new.call("echo", {"n": 2}, timeout=TIMEOUT) == {"n": 2}
            assert MetricValues(hub)("connects_total") == 4
