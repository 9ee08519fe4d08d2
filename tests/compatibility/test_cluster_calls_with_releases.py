"""Calls cross to and from a released hub of the cluster, unless it is older than 0.3.0."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from broker.errors import OperationNotFound
from broker.protocol.ticket import Ticket
from tests import releases
from tests.faults.hub_process import hub_process
from tests.hub.cluster.rig import invite_ticket
from tests.hub.cluster.test_cluster_calls import echo, knows, only
from tests.rig import a_hub, serving, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


@pytest.mark.parametrize("commit", releases.before("76e1512"))
async def test_a_released_hub_gets_no_calls_and_is_missing_from_roll_calls(commit, tmp_path):
    release = await asyncio.to_thread(releases.environment, commit)
    async with (
        a_hub() as hub,
        hub_process(tmp_path, env=release, join=invite_ticket(hub, "realm").encode()) as (_, old),
    ):
        await until(hub.router.sessions.hubs)
        async with (
            serving(old["ticket"], "far", t__echo=echo, t__far=echo),
            serving(only(hub), "near", t__echo=echo),
            spokes(only(hub), "caller") as (caller,),
        ):
            roll = await caller.roll_call("t.echo", {"text": "x"})
            assert [one.name for one in roll.answers] == ["near"]
            assert [one.node_id for one in roll.missing] == [old["node_id"]]
            with pytest.raises(OperationNotFound):
                await caller.call("t.far", {"text": "x"})


@pytest.mark.parametrize("commit", releases.since("76e1512"))
async def test_calls_cross_to_and_from_a_released_hub(commit, tmp_path):
    release = await asyncio.to_thread(releases.environment, commit)
    async with (
        a_hub() as hub,
        serving(only(hub), "near", t__echo=echo) as near,
        hub_process(tmp_path, env=release, join=invite_ticket(hub, "realm").encode()) as (_, old),
        serving(replace(Ticket.decode(old["ticket"]), others=()).encode(), "far", t__echo=echo) as far,
    ):
        await knows(hub, "t.echo", providers=2)
        assert far.node_id not in hub.router.sessions.by_node
        for caller in (near, far):
            roll = await caller.roll_call("t.echo", {"text": "x"})
            assert sorted(one.name for one in roll.answers) == ["far", "near"]
            assert not roll.missing
