"""Retention rules: which topics are durable, and for how long their events are stored (by hub/store/)."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final, NamedTuple

from broker.protocol.topics.patterns import contains, matches

__all__ = [
    "MAX_KEY_CHARS",
    "MAX_TTL",
    "RetentionPolicy",
    "all_durable",
    "any_durable",
    "any_protected",
    "event_options",
    "matching_rule",
    "ttl_of",
]

MAX_KEY_CHARS: Final = 255
"""The maximum length of an event's ordering key, in characters."""
MAX_TTL: Final = 10 * 365 * 86_400
"""The maximum time to live of an event, in seconds: ten years."""


class RetentionPolicy(NamedTuple):
    """The limits beyond which a durable topic's oldest events are deleted: seconds, bytes and events. 0
    means no limit. With ``until_acked``, no limit deletes an event that a consumer group has yet to acknowledge.
    With ``spares``, the age leaves the topic's last value, its newest file, and the files that patches need."""

    age: float = 604_800.0
    bytes: int = 1 << 30
    events: int = 0
    until_acked: bool = False
    spares: bool = True


def matching_rule(rules: Mapping[str, object], topic: str) -> str | None:
    """Return the pattern of the retention rule that applies to a topic: the longest one that matches, or None."""
    return max((pattern for pattern in rules if matches(pattern, topic)), key=_rank, default=None)


def all_durable(rules: Mapping[str, bool], pattern: str) -> bool:
    """Return whether every topic that matches ``pattern`` is durable. In doubt, return False.

    ``rules`` maps patterns to whether their topics are durable. A topic without a rule is durable.
    """
    return not _rule_may_apply(rules, pattern, False)


def any_durable(rules: Mapping[str, bool], pattern: str) -> bool:
    """Return whether at least one topic that matches ``pattern`` is durable under ``rules``. In doubt, return True."""
    return pattern.startswith("hub.") or _rule_may_apply({">": True, **rules}, pattern, True)


def any_protected(rules: Mapping[str, bool], pattern: str) -> bool:
    """Return whether at least one topic that matches ``pattern`` is retained until it is acknowledged. In doubt, return
    True. ``rules`` maps the pattern of each rule to its ``until_acked``."""
    return _rule_may_apply(rules, pattern, True)


def _rule_may_apply(rules: Mapping[str, bool], pattern: str, durable: bool) -> bool:
    """Return whether some topic that matches ``pattern`` may be governed by a retention rule whose durability equals
    ``durable``.

    Such a rule must overlap the pattern, and the rules that take precedence over it must not cover the whole pattern.
    """
    return any(
        not contains([other for other in rules if _rank(other) > _rank(rule)], pattern)
        for rule, rule_is_durable in rules.items()
        if rule_is_durable is durable and _overlap(rule, pattern)
    )


def _rank(pattern: str) -> tuple[int, int, int, str]:
    """Return the precedence of a retention rule's pattern, as a sort key: a longer one wins, then one with fewer
    wildcards."""
    return len(pattern), -pattern.count(">"), -pattern.count("*"), pattern


def _overlap(one: str, other: str) -> bool:
    """Return whether some topic matches both patterns."""
    for tokens in zip(one.split("."), other.split("."), strict=False):
        if ">" in tokens:
            return True
        if "*" not in tokens and tokens[0] != tokens[1]:
            return False
    return one.count(".") == other.count(".")


def ttl_of(meta: Mapping[str, Any]) -> float | None:
    """Return the time to live in an event's metadata, in seconds, or None if it is missing or invalid."""
    ttl = meta.get("ttl")
    return ttl if isinstance(ttl, int | float) and not isinstance(ttl, bool) and 0 <= ttl <= MAX_TTL else None


def event_options(key: object, ttl: object, carrier: str) -> dict[str, Any]:
    """Validate the ``key`` and ``ttl`` of an event, and return those that are set as metadata fields.

    Raises:
        ValueError: One of them is invalid, or is set for a datagram.
    """
    ttl = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    meta = {name: value for name, value in (("key", key), ("ttl", ttl)) if value is not None}
    if key is not None and not (isinstance(key, str) and 0 < len(key) <= MAX_KEY_CHARS):
        raise ValueError(f"key must be a string of 1 to {MAX_KEY_CHARS} characters, not {key!r:.60}")
    if ttl is not None and ttl_of(meta) is None:
        raise ValueError(f"ttl must be from 0 to {MAX_TTL} seconds, not {ttl!r:.60}")
    if meta and carrier == "datagram":
        raise ValueError("a datagram is not stored, so it cannot have a key or ttl; omit them or use another carrier")
    return meta
