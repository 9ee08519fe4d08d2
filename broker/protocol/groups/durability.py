"""Decides whether a change of the retention rules hides events from a consumer group, which sees only
durable topics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from broker.protocol.topics.patterns import matches
from broker.protocol.topics.retention import all_durable, any_durable, matching_rule
from broker.protocol.wire import HUB_TOPIC_PREFIXES

__all__ = ["hides_events", "rules_for"]

OTHER_TOKEN: Final = " "
"""A placeholder topic token that stands for any token which no pattern names."""

DurabilityRules = Mapping[str, bool]


def rules_for(rules: DurabilityRules, patterns: Sequence[str]) -> dict[str, bool]:
    """Return the copy of the durability rules (pattern to whether it is durable) to store with a consumer group.

    The copy lets the hub detect a later change of the rules. It is empty if all the group's topics are durable.
    """
    return {} if all(all_durable(rules, pattern) for pattern in patterns) else dict(rules)


def hides_events(old: DurabilityRules, new: DurabilityRules, pattern: str) -> bool:
    """Return whether changing the retention rules from ``old`` to ``new`` hides events from a consumer group on
    ``pattern``.

    That is so if one of its topics stops being durable, or if none is durable before or after the change.
    """
    if pattern.startswith(HUB_TOPIC_PREFIXES):
        return False
    if not (any_durable(old, pattern) and any_durable(new, pattern)):
        return True
    if old == new:
        return False
    depth = max(one.count(".") for one in (pattern, *old, *new)) + 2
    return any(
        _is_durable(old, topic) and not _is_durable(new, topic)
        for durable in (">", *(rule for rule in old if old[rule]))
        for volatile in (rule for rule in new if not new[rule])
        for topic in _common_topics((pattern, durable, volatile), depth)
    )


def _is_durable(rules: DurabilityRules, topic: str) -> bool:
    rule = matching_rule(rules, topic)
    return rule is None or rules[rule]


def _common_topics(patterns: Sequence[str], depth: int) -> Iterator[str]:
    """Yield example topic names that match all ``patterns``, at most one for each number of tokens up to ``depth``.

    A token that no pattern names is `OTHER_TOKEN`, so that the example matches as few other patterns as possible.
    """
    named = {at: token for one in patterns for at, token in enumerate(one.split(".")) if token not in ("*", ">")}
    for length in range(1, depth + 1):
        topic = ".".join(named.get(at, OTHER_TOKEN) for at in range(length))
        if all(matches(one, topic) for one in patterns):
            yield topic
