"""``settle()`` covers the spoke's own events, and those that its hub holds back."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker.errors import AccessDenied
from tests.hub.access.rig import SECRET, access, spoke
from tests.hub.cluster.rig import two_hubs
from tests.rig import TIMEOUT, a_hub, cut, spokes, until
from tests.spoke.topics.rig import throttling

BRIEFLY = 0.1
WHOLE = ("complete", "repaired")
CARRIERS = pytest.mark.parametrize("carrier", ["auto", "log"])
READERS = pytest.mark.parametrize("kind", [{}, {"carrier": "log"}, {"group": "g"}], ids=str)


@asynccontextmanager
async def subscribed(tmp_path, **kind):
    async with (
        a_hub(data=tmp_path) as hub,
        spokes(hub.ticket, "reader", "other") as (reader, other),
        reader.subscribe("t", **kind) as events,
    ):
        assert await events.settle(TIMEOUT) == "complete"
        yield hub, reader, other, events


@CARRIERS
async def test_own_events_have_arrived(tmp_path, carrier):
    async with subscribed(tmp_path, carrier=carrier) as (_, reader, _, events):
        for count in range(1, 21):
            await reader.publish("t", count)
            assert (await events.settle(TIMEOUT), events.queued) == ("complete", count)


@READERS
async def test_only_own_events_on_the_subscribed_topics_are_awaited(tmp_path, kind):
    async with subscribed(tmp_path, **kind) as (hub, reader, _, events):
        with throttling(hub, "u"):
            await reader.publish("u", 1)
            assert await events.settle(TIMEOUT) == "complete"
            await reader.publish("t", 1)  # waits behind the other
            assert await events.settle(BRIEFLY) == "pending"


@READERS
async def test_a_refusal_is_left_for_flush(kind):
    async with a_hub(access=access(publish=[])) as hub, spoke(hub, SECRET) as own, own.subscribe("t", **kind) as events:
        await own.publish("t", 1)
        assert await events.settle(TIMEOUT) == "complete"
        with pytest.raises(AccessDenied):
            await own.flush()


@CARRIERS
async def test_the_wait_for_own_events_ends_with_the_subscription(tmp_path, carrier):
    async with subscribed(tmp_path) as (hub, reader, _, _):
        with throttling(hub, "t"):
            async with reader.subscribe("t", carrier=carrier) as events:
                await events.settle(TIMEOUT)
                await reader.publish("t", 1)
                settling = asyncio.create_task(events.settle(2 * TIMEOUT))
                await until(lambda: hub.router.throttle.bytes)
            assert await asyncio.wait_for(settling, TIMEOUT) == "pending"


@CARRIERS
@pytest.mark.parametrize(("topics", "reconnects"), [("t", False), ("t", True), ("ut", False)])
async def test_throttled_events_are_pending(tmp_path, carrier, topics, reconnects):
    async with subscribed(tmp_path, carrier=carrier) as (hub, _, other, events):
        with throttling(hub, topics[0]):
            for topic in topics:
                await other.publish(topic, "x" * 1_000)
            await until(lambda: hub.router.throttle.bytes > 1_000 * len(topics))
            if reconnects:
                cut(hub, "reader")
            assert await events.settle(3 * BRIEFLY if reconnects else BRIEFLY) == "pending"
        assert (await events.settle(TIMEOUT)).startswith(WHOLE)
        assert events.queued == 1


async def test_events_are_pending_while_the_streams_wait_for_the_choice_of_a_mode(tmp_path):
    async with subscribed(tmp_path) as (hub, _, other, events):
        hub.router.lagging.hold_back(state := hub.router.topics.get_or_open("t"))
        await other.publish("t", 1)
        await until(lambda: len(state.ring))
        assert (await events.settle(BRIEFLY), events.queued) == ("pending", 0)
        hub.router.lagging.end_hold_back(state)
        assert (await events.settle(TIMEOUT)).startswith(WHOLE)
        assert events.queued == 1


@CARRIERS
@pytest.mark.slow
async def test_throttled_events_that_another_hub_has_acknowledged_come_from_the_log(tmp_path, carrier):
    async with (
        two_hubs(tmp_path) as (one, two),
        spoke(one) as publisher,
        spoke(two) as reader,
        reader.subscribe("t", carrier=carrier) as events,
    ):
        await events.settle(TIMEOUT)
        await publisher.publish("t", 1)
        await until(lambda: events.queued)
        with throttling(two, "t"):
            await publisher.publish("t", 2, confirm=True)
            assert (await events.settle(TIMEOUT)).startswith(WHOLE)
            assert events.queued == 2
