"""Services at an in-memory hub, and that each subscription gets its own copy of an event."""

from __future__ import annotations

import asyncio

import pytest

from broker import Spoke
from broker.errors import OperationNotFound
from broker.spoke.direct.shortcuts import TRIGGER_CALLS
from broker.testing import in_memory
from tests.rig import TIMEOUT, a_hub, spokes
from tests.spoke.lifecycle_rig import shortcut_demands


@pytest.mark.parametrize("group", [None, "billing"])
async def test_a_service_runs_without_an_endpoint_again_and_again_and_then_with_one(group):
    app = Spoke("billing")

    @app.operation
    async def double(n: int) -> int:
        return 2 * n

    @app.on("orders", group=group)
    async def bill(event):
        await app.publish("bills", event.detail)

    for number in range(2):
        async with asyncio.timeout(TIMEOUT), in_memory(app) as client, client.subscribe("bills") as bills:
            await client.publish("orders", number)
            assert ((await anext(bills)).detail, await bills.settle()) == (number, "complete")
            assert {await client.call("double", {"n": 2}) for _ in range(2 * TRIGGER_CALLS)} == {4}
            assert (app.endpoint, client.endpoint, shortcut_demands(client)) == (None, None, {})
            with pytest.raises(OperationNotFound):
                await client.call("triple")
    async with a_hub() as hub:
        app.start(hub.ticket)
        await app.wait_connected(TIMEOUT)
        await app.close()


@pytest.mark.parametrize("carrier", ["stream", "gossip", "datagram"])
async def test_each_subscription_has_its_own_event(carrier):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "author", "reader") as (publisher, reader),
        reader.subscribe("t", carrier=carrier) as one,
        reader.subscribe("t", carrier=carrier) as other,
        asyncio.timeout(TIMEOUT),
    ):
        await reader.call("hub.topics")
        for _ in range(3):
            await publisher.publish("t", {"items": [1]}, carrier=carrier)
        for _ in range(3):
            mine = await anext(one)
            mine.detail["items"].clear()
            mine.meta["seen"] = True
            theirs = await anext(other)
            assert (theirs.detail, "seen" in theirs.meta) == ({"items": [1]}, False)
