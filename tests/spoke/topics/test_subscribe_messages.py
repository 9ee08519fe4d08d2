"""What subscriptions send to the hub: their patience, and long lists of patterns."""

from contextlib import AsyncExitStack

import pytest

from broker.errors import TopicError
from broker.protocol.messages import MAX_PATTERNS_PER_MESSAGE
from tests.rig import PATIENCE, a_hub, spokes, take

PATTERNS = [f"t.{number}" for number in range(MAX_PATTERNS_PER_MESSAGE + 1)]


@pytest.mark.parametrize(
    ("configured", "given", "expected"),
    [
        (0, [{}], 0),
        (6, [{}], 6),
        (6, [{"patience": 2}], 2),
        (0, [{"patience": 1}, {}], 1),
        (6, [{}, {"patience": 3}], 6),
    ],
)
async def test_the_hubs_patience_applies_unless_the_program_gives_one(configured, given, expected):
    async with (
        a_hub(topics={"patience": configured}) as hub,
        spokes(hub.ticket, "one") as (spoke,),
        AsyncExitStack() as stack,
    ):
        for options in given:
            events = await stack.enter_async_context(spoke.subscribe("a", **options))
            await events.settle(PATIENCE)
        assert [one.max_block for one in hub.router.topics.subscriptions.match("a").values()] == [expected]


async def test_a_subscription_with_too_many_patterns_fails_alone():
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,), spoke.subscribe("a") as other:
        with pytest.raises(TopicError, match="10000"):
            async with spoke.subscribe(*PATTERNS) as events:
                await take(events, 1)
        assert await other.settle(PATIENCE) == "complete"
        assert spoke.counts()["connects"] == 1
        assert not hub.router.topics.subscriptions.match(PATTERNS[0])
