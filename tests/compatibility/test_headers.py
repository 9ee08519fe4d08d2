"""Released hubs carry the headers of events, and since 0.3.0 those of calls. Released spokes tolerate both."""

from __future__ import annotations

import asyncio

import pytest

from broker.errors import ExecutionFailed
from tests import releases
from tests.compatibility.rig import first_row
from tests.faults.gossip_rig import ProcessLauncher
from tests.rig import a_hub, serving, spokes, take
from tests.spoke.rig import HEADERS, Tracing, echo, traced

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


@pytest.mark.parametrize("commit", releases.peers())
async def test_a_released_hub(commit, tmp_path):
    old = await asyncio.to_thread(releases.environment, commit)
    with ProcessLauncher(tmp_path) as processes:
        ticket = (await first_row(processes.start("hub", "hub", "--open", "--json", "--http", "off", **old)))["ticket"]
        async with serving(ticket, "provider", echo=echo) as provider, traced(ticket, Tracing()) as caller:
            if commit in releases.before("76e1512"):
                with pytest.raises(ExecutionFailed, match="cannot carry the headers of calls"):
                    await caller.call("echo", headers=HEADERS)
                assert await caller.call("echo") == {}
            else:
                assert await caller.call("echo", headers=HEADERS) == {**HEADERS, "trace": "none"}
            for carrier in ("stream", "gossip"):
                await caller.publish(carrier, carrier=carrier, headers=HEADERS)
                await caller.flush()
                async with provider.subscribe(carrier, since="start") as events:
                    assert (await take(events, 1))[0].headers == {**HEADERS, "trace": "none"}


@pytest.mark.parametrize("commit", releases.peers())
async def test_a_released_provider_and_subscriber(commit, tmp_path):
    old = await asyncio.to_thread(releases.environment, commit)
    async with a_hub() as hub, spokes(hub.ticket, "new") as (spoke,):
        await spoke.publish("t", headers=HEADERS)
        await spoke.flush()
        with ProcessLauncher(tmp_path) as processes:
            provider = processes.start("provider", "serve", hub.ticket, "--exec", "echo=cat", "--json", **old)
            subscriber = processes.start("subscriber", "sub", hub.ticket, "t", "--since", "start", "--json", **old)
            assert (await first_row(subscriber))["meta"]["headers"] == HEADERS
            await first_row(provider)
            assert await spoke.call("echo", {"a": 1}, headers=HEADERS) == {"a": 1}
