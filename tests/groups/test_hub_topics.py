"""The hub's own topics match only patterns that name them explicitly."""

import pytest

from broker.errors import TopicError
from broker.protocol.topics.patterns import (
    SubscribeOptions,
    SubscriptionTable,
    check_pattern,
    check_topic,
    contains,
    matches,
)
from broker.protocol.topics.trie import TopicTrie


@pytest.mark.parametrize(
    "pattern", [">", "*.>", "*.dead.w", "hub.presence.*", "hub.dead.*", "hub.dead.>", "hub.dead.w"]
)
def test_every_matcher_agrees(pattern):
    topic, table, topics, patterns = "hub.dead.w", SubscriptionTable(), TopicTrie(), TopicTrie()
    table.add(1, pattern, SubscribeOptions())
    topics.add(topic)
    patterns.add(pattern)
    found = [table.match(topic), topics.topics_matching(pattern), patterns.patterns_matching(topic)]
    assert {*map(bool, found), matches(pattern, topic), contains([pattern], topic)} == {pattern.startswith("hub.dead")}


def test_hub_topics_stay_reserved():
    for check, name in [(check_topic, "hub.dead.w"), (check_pattern, "hub.>"), (check_pattern, "hub.register")]:
        with pytest.raises(TopicError, match="reserved"):
            check(name)
    assert contains([">"], "hub.spokes"), "operations are no topics"
