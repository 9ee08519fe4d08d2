"""A hub exchanges every event with a released hub, whichever of them has the topic first."""

import asyncio

import pytest

from broker import connect
from tests import releases
from tests.faults.hub_process import hub_process
from tests.hub.cluster.rig import invite_ticket, only
from tests.hub.gossip.rig import publish
from tests.rig import TIMEOUT, a_hub, details, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


@pytest.mark.parametrize("commit", releases.peers())
async def test_events_cross_in_both_directions(commit, tmp_path):
    release = await asyncio.to_thread(releases.environment, commit)
    async with a_hub() as hub:
        await publish(hub, "t.early")
        async with (
            hub_process(tmp_path, env=release, join=invite_ticket(hub, "realm").encode()) as (_, old),
            connect(only(hub)) as near,
            connect(old["ticket"]) as far,
            near.subscribe("t.*", since="start") as at_near,
            far.subscribe("t.*", since="start") as at_far,
        ):
            await until(hub.router.sessions.hubs)
            assert far.hub_node_id == old["node_id"]
            assert details(await take(at_near, 1)) == details(await take(at_far, 1)) == ["t.early"]
            for spokes in ((near, far), (far, near)):
                for number in range(70):  # 0.3.0 has swarms for 64 topics
                    await spokes[number % 2].publish(f"t.{number}", number)
                for events in (at_near, at_far):
                    assert sorted(details(await take(events, 70))) == list(range(70))
            assert (await at_near.settle(TIMEOUT)).startswith(("complete", "repaired"))
