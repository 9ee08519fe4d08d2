"""Entering a subscription waits for the hub while that is connected."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker import Spoke
from broker.errors import AccessDenied, CallTimeout
from tests.rig import FAST, TIMEOUT, a_hub, details, not_reading, spokes, take
from tests.spoke.link.rig import hub_link

each_carrier = pytest.mark.parametrize("carrier", ["auto", "log"])


def enter(stack, events):
    return asyncio.create_task(stack.enter_async_context(events))


async def is_waiting(task):
    return not (await asyncio.wait([task], timeout=0.05))[0]


@each_carrier
async def test_the_block_begins_when_the_hub_has_answered(tmp_path, carrier):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub", "pub") as (sub, pub), AsyncExitStack() as stack:
        with not_reading(sub):
            entering = enter(stack, sub.subscribe("t", carrier=carrier))
            assert await is_waiting(entering)
        events = await asyncio.wait_for(entering, TIMEOUT)
        assert events.verdict == "complete"
        await pub.publish("t", 1)
        assert details(await take(events, 1)) == [1]


@each_carrier
async def test_a_spoke_without_a_hub_is_not_held_up_and_gets_its_own_events(tmp_path, carrier):
    spoke = Spoke(options=FAST)
    async with a_hub(data=tmp_path) as hub, asyncio.timeout(TIMEOUT), spoke.subscribe("t", carrier=carrier) as events:
        await spoke.publish("t", 1)
        async with spoke.running(hub.ticket):
            assert details(await take(events, 1)) == [1]


@each_carrier
async def test_a_lost_connection_ends_the_wait(tmp_path, carrier):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub") as (sub,), AsyncExitStack() as stack:
        with not_reading(sub):
            entering = enter(stack, sub.subscribe("t", carrier=carrier))
            assert await is_waiting(entering)
            hub_link(sub).disconnect("cut by a test")
            assert (await asyncio.wait_for(entering, TIMEOUT)).verdict == "pending"


@each_carrier
async def test_the_wait_has_a_deadline(tmp_path, monkeypatch, carrier):
    monkeypatch.setattr("broker.spoke.topics.readable.ANSWER_TIMEOUT", 0.01)
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub", "pub") as (sub, pub), AsyncExitStack() as stack:
        with not_reading(sub), pytest.raises(CallTimeout, match="has not confirmed the subscription to t"):
            await enter(stack, events := sub.subscribe("t", carrier=carrier))
        await pub.publish("t", 1, confirm=True)
        await sub.call("hub.topics")
        assert not events.queued


@each_carrier
async def test_a_refusal_ends_the_wait_and_is_raised_to_the_reader(tmp_path, carrier):
    access = {"default": ["guest"], "scopes": {"guest": {"subscribe": ["other"]}}}
    async with (
        a_hub(data=tmp_path, access=access) as hub,
        spokes(hub.ticket, "sub") as (sub,),
        AsyncExitStack() as stack,
    ):
        events = await asyncio.wait_for(enter(stack, sub.subscribe("t", carrier=carrier)), TIMEOUT)
        with pytest.raises(AccessDenied):
            await anext(events)
