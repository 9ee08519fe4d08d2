"""A released hub and a current one share a log on Redis, as they do while a cluster is upgraded hub by hub."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from broker.protocol.ticket import Ticket
from tests import releases
from tests.faults.hub_process import hub_process
from tests.hub.cluster.rig import invite_ticket, only
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import TIMEOUT, a_hub, details, spokes, take

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


@pytest.fixture
def url(tmp_path_factory):
    with RedisServer(tmp_path_factory.mktemp("redis"), *DURABLE) as server:
        yield server.url


@pytest.mark.parametrize("commit", releases.peers(releases.since("76e1512")))
async def test_both_hubs_append_and_each_resumes_the_positions_of_the_other(commit, url, tmp_path):
    release = await asyncio.to_thread(releases.environment, commit)
    async with (
        a_hub(data=tmp_path / "current", store={"engine": url}) as hub,
        hub_process(tmp_path, env=release, store__engine=url, join=invite_ticket(hub, "realm").encode()) as (_, old),
        spokes(only(hub), "near") as (near,),
        spokes(replace(Ticket.decode(old["ticket"]), others=()).encode(), "far") as (far,),
    ):
        assert far.node_id not in hub.router.sessions.by_node
        for number, publisher in enumerate((near, far) * 3):
            await publisher.publish(f"t.{number % 3}", number, confirm=True)
        saved = "start"
        for reader, numbers in ((far, [0, 1]), (near, [2, 3]), (far, [4, 5])):
            async with reader.subscribe("t.*", carrier="log", since=saved) as events:
                assert (details(await take(events, 2)), await events.settle(TIMEOUT)) == (numbers, "complete")
                saved = events.positions()
