"""Calls cross to and from a released hub of the cluster, unless it is older than 0.3.0."""

from __future__ import annotations

import asyncio
import os
import sys
from dataclasses import replace

import pytest

from broker.errors import ExecutionFailed, OperationNotFound
from broker.protocol.ticket import Ticket
from tests import releases
from tests.faults.hub_process import hub_process
from tests.hub.calls.rig import assert_reaches, becomes, kiosk
from tests.hub.cluster.rig import echo, invite_ticket, knows, only
from tests.rig import a_hub, serving, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


@pytest.mark.parametrize("commit", releases.peers(releases.before("76e1512")))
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


@pytest.mark.parametrize("commit", releases.peers(releases.since("76e1512")))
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


@pytest.mark.parametrize("commit", releases.peers(releases.since("76e1512")))
async def test_a_call_to_one_spoke_crosses_to_a_released_hub_and_starts_there_since_0_4_0(commit, tmp_path):
    release = await asyncio.to_thread(releases.environment, commit)
    async with (
        a_hub() as hub,
        kiosk(only(hub), "near") as near,
        hub_process(tmp_path, env=release, join=invite_ticket(hub, "realm").encode()) as (_, old),
        kiosk(old_ticket := replace(Ticket.decode(old["ticket"]), others=()).encode(), "k1") as k1,
        kiosk(old_ticket, "k2") as k2,
        spokes(only(hub), "caller") as (caller,),
    ):
        await knows(hub, "who", providers=3)
        for spoke in (near, k1, k2):
            await assert_reaches(caller, spoke)
        if commit in releases.before("c40fe2a"):
            with pytest.raises(ExecutionFailed, match="upgrade"):
                await k1.call("who", to="k2")
        else:
            for spoke in (k2, near):
                await assert_reaches(k1, spoke)
        await k2.close()
        await becomes("unknown", caller, "k2")


@pytest.mark.parametrize("commit", releases.peers(releases.since("76e1512")))
async def test_a_released_spoke_is_called_by_name(commit):
    release = await asyncio.to_thread(releases.environment, commit)
    async with a_hub() as hub, kiosk(hub.ticket, "caller") as caller:
        command = ["-m", "broker", "serve", hub.ticket, "--name", "k1", "--exec", "who=echo 1"]
        process = await asyncio.create_subprocess_exec(sys.executable, *command, env=os.environ | release)
        try:
            await until(lambda: hub.router.calls.count_providers("who") == 2, timeout=120)
            assert [await caller.call("who", to="k1") for _ in range(3)] == [1, 1, 1]
        finally:
            process.kill()
            await process.wait()
