"""What subscriptions send to the hub: their ``max_block``, and long lists of patterns."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from broker.errors import TopicError
from broker.protocol.messages import MAX_PATTERNS_PER_MESSAGE
from tests.rig import FAST, TIMEOUT, a_hub, spokes, take, until

PATTERNS = [f"t.{number}" for number in range(MAX_PATTERNS_PER_MESSAGE + 1)]


@pytest.mark.parametrize(
    ("configured", "given", "expected"),
    [
        (0, [{}], 0),
        (6, [{}], 6),
        (6, [{"max_block": 2}], 2),
        (0, [{"max_block": 1}, {}], 1),
        (6, [{}, {"max_block": 3}], 6),
    ],
)
async def test_the_hubs_max_block_applies_unless_the_program_gives_one(configured, given, expected):
    async with (
        a_hub(topics={"max_block": configured}) as hub,
        spokes(hub.ticket, "one") as (spoke,),
        AsyncExitStack() as stack,
    ):
        for options in given:
            events = await stack.enter_async_context(spoke.subscribe("a", **options))
            await events.settle(TIMEOUT)
        assert [one.max_block for one in hub.router.subscriptions.match("a").values()] == [expected]


@pytest.mark.slow
async def test_a_subscription_with_too_many_patterns_fails_alone():
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,), spoke.subscribe("a") as other:
        with pytest.raises(TopicError, match="10000"):
            async with spoke.subscribe(*PATTERNS) as events:
                await take(events, 1)
        assert await other.settle(TIMEOUT) == "complete"
        assert spoke.counts()["connects"] == 1
        assert not hub.router.subscriptions.match(PATTERNS[0])


@pytest.mark.slow
@pytest.mark.parametrize("max_block", [0, 60])
async def test_a_stalled_subscriber_with_default_options_delays_flush_only_if_the_hub_allows_it(max_block):
    async def publish_and_flush():
        for number in range(20_000):
            await publisher.publish("a", number)
        await publisher.flush(None)

    async with (
        a_hub(topics={"max_block": max_block, "ring_events": 5_000}) as hub,
        spokes(hub.ticket, "publisher") as (publisher,),
        spokes(hub.ticket, "stalled", options=replace(FAST, subscription_events=64)) as (subscriber,),
        subscriber.subscribe("a") as events,
    ):
        await events.settle(TIMEOUT)
        for number in range(64):
            await publisher.publish("a", number)
        topics = hub.router.topics.by_name
        await until(lambda: "a" in topics and topics["a"].ring.lagging_count)
        ring, publishing, was_blocked = topics["a"].ring, asyncio.create_task(publish_and_flush()), False
        while not (publishing.done() or was_blocked):
            await asyncio.wait([publishing], timeout=0.01)
            was_blocked = ring.blocked
        assert (was_blocked, publishing.done()) == ((True, False) if max_block else (False, True))
        publishing.cancel()
