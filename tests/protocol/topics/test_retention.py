"""Retention rules, checked against every topic of a small alphabet."""

import itertools
import random

import pytest

from broker.protocol.topics.patterns import matches
from broker.protocol.topics.retention import all_durable, any_durable, matching_rule

TOPICS = [".".join(one) for length in (1, 2, 3) for one in itertools.product("abc", repeat=length)]
PATTERNS = [*"ab*>", *map(".".join, itertools.product("ab*", "ab*>"))]


@pytest.mark.slow
def test_no_pattern_counts_as_durable_if_one_of_its_topics_is_not():
    chance = random.Random(1)
    for _ in range(150):
        rules = {pattern: chance.random() < 0.5 for pattern in chance.sample(PATTERNS, 3)}
        for pattern in PATTERNS:
            kept = [rules.get(matching_rule(rules, topic), True) for topic in TOPICS if matches(pattern, topic)]
            assert all(kept) >= all_durable(rules, pattern)
            assert any(kept) <= any_durable(rules, pattern)
            if pattern in TOPICS:
                assert [all_durable(rules, pattern)] == [any_durable(rules, pattern)] == kept


def test_the_longer_rule_applies_and_then_the_narrower():
    rules = {">": False, "jobs.>": True, "jobs.x": False}
    assert matching_rule(rules, "jobs.x") == "jobs.x"
    assert all_durable(rules, "jobs.a.*")
    assert not any_durable(rules, "ticks.>")
