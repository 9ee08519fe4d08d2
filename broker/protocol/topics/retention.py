"""Which topics are kept, and for how long. Not here: where (hub/store/)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from broker.protocol.topics.patterns import contains, matches

__all__ = [
    "MAX_KEY_CHARS",
    "MAX_TTL",
    "RetentionPolicy",
    "all_durable",
    "any_durable",
    "event_options",
    "matching_rule",
    "ttl_of",
]

MAX_KEY_CHARS: Final = 255
"""Characters of an event's key."""
MAX_TTL: Final = 10 * 365 * 86_400


class RetentionPolicy(NamedTuple):
    """Seconds, bytes and events beyond which a topic's oldest go; 0 is no bound."""

    age: float = 604_800.0
    bytes: int = 1 << 30
    events: int = 0


def matching_rule(rules: Mapping[str, object], topic: str) -> str | None:
    """The pattern that counts for a topic: the longest that matches."""
    return max((pattern for pattern in rules if matches(pattern, topic)), key=_rank, default=None)


def all_durable(rules: Mapping[str, bool], pattern: str) -> bool:
    """Whether every topic of a pattern is kept, as those are for which there is no rule. In doubt, no."""
    return not _rule_may_apply(rules, pattern, False)


def any_durable(rules: Mapping[str, bool], pattern: str) -> bool:
    """Whether any is. In doubt, yes."""
    return pattern.startswith("hub.") or _rule_may_apply({">": True, **rules}, pattern, True)


def _rule_may_apply(rules: Mapping[str, bool], pattern: str, durable: bool) -> bool:
    """Whether a rule that ``says`` so meets the pattern, and longer ones do not cover all of the pattern."""
    return any(
        not contains([other for other in rules if _rank(other) > _rank(rule)], pattern)
        for rule, kept in rules.items()
        if kept is durable and _overlap(rule, pattern)
    )


def _rank(pattern: str) -> tuple[int, int, int, str]:
    return len(pattern), -pattern.count(">"), -pattern.count("*"), pattern


def _overlap(one: str, other: str) -> bool:
    """Whether a topic can match both."""
    for tokens in zip(one.split("."), other.split("."), strict=False):
        if ">" in tokens:
            return True
        if "*" not in tokens and tokens[0] != tokens[1]:
            return False
    return one.count(".") == other.count(".")


def ttl_of(meta: Mapping[str, Any]) -> float | None:
    """An event's time to live, if its meta has what can be one."""
    ttl = meta.get("ttl")
    return ttl if isinstance(ttl, int | float) and not isinstance(ttl, bool) and 0 <= ttl <= MAX_TTL else None


def event_options(key: object, ttl: object, carrier: str) -> dict[str, Any]:
    """What an author adds to an event's meta; None is left out. ValueError says what is wrong."""
    meta = {name: value for name, value in (("key", key), ("ttl", ttl)) if value is not None}
    if key is not None and not (isinstance(key, str) and 0 < len(key) <= MAX_KEY_CHARS):
        raise ValueError(f"key {key!r:.60}: a string of 1 to {MAX_KEY_CHARS} characters")
    if ttl is not None and ttl_of(meta) is None:
        raise ValueError(f"ttl {ttl!r:.60}: seconds from 0 to {MAX_TTL}")
    if meta and carrier == "datagram":
        raise ValueError("a datagram is not kept, so it has neither key nor ttl")
    return meta
