"""Keep rules, against every topic of a small world."""

import itertools
import random

from broker.protocol.topics.keeping import keeps_all, keeps_some, rule_of
from broker.protocol.topics.patterns import matches

TOPICS = [".".join(one) for length in (1, 2, 3) for one in itertools.product("abc", repeat=length)]
PATTERNS = [*"ab*>", *map(".".join, itertools.product("ab*", "ab*>"))]


def test_no_pattern_is_called_kept_that_has_a_topic_which_is_not():
    chance = random.Random(1)
    for _ in range(150):
        rules = {pattern: chance.random() < 0.5 for pattern in chance.sample(PATTERNS, 3)}
        for pattern in PATTERNS:
            kept = [rules.get(rule_of(rules, topic), True) for topic in TOPICS if matches(pattern, topic)]
            assert all(kept) >= keeps_all(rules, pattern)
            assert any(kept) <= keeps_some(rules, pattern)
            if pattern in TOPICS:
                assert [keeps_all(rules, pattern)] == [keeps_some(rules, pattern)] == kept


def test_the_longer_rule_counts_and_then_the_narrower():
    rules = {">": False, "jobs.>": True, "jobs.x": False}
    assert rule_of(rules, "jobs.x") == "jobs.x"
    assert keeps_all(rules, "jobs.a.*")
    assert not keeps_some(rules, "ticks.>")
