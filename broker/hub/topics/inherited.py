"""Tracks the history that may be incomplete at this hub because it is incomplete at other hubs of the cluster.

It concerns only subscribers that ask for earlier events without a watermark of this hub. Hubs exchange it in
cluster/history.py; what this hub itself has forgotten is in watermarks.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

from pydantic import FailFast

from broker.protocol.topics.retention import all_durable
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import HUB_TOPIC_PREFIXES

__all__ = ["InheritedHistory", "UnknownHistory"]

MAX_TOPICS: Final = 4_096
MAX_RULE_SETS: Final = 16
"""The most sets of retention rules in an `UnknownHistory`. Beyond this or `MAX_TOPICS`, all history counts
as unknown."""


@dataclass(frozen=True)
class UnknownHistory:
    """The topics whose earlier events may be missing: ``all``, those that a set of ``rules`` does not store, and the
    listed ``topics``."""

    all: bool = False
    rules: Annotated[list[dict[str, bool]], FailFast()] = field(default_factory=list)
    topics: Annotated[list[str], FailFast()] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.all or self.rules or self.topics)

    def __or__(self, other: UnknownHistory) -> UnknownHistory:
        rules = self.rules + [one for one in other.rules if one not in self.rules]
        topics = list(dict.fromkeys(self.topics + other.topics))
        if len(rules) > MAX_RULE_SETS or len(topics) > MAX_TOPICS:
            return UnknownHistory(all=True)
        return UnknownHistory(self.all or other.all, rules, topics)


class InheritedHistory:
    """Records which topics' earlier events may be missing according to the other hubs of the cluster."""

    def __init__(self) -> None:
        self.unknown = UnknownHistory()
        self.joining = False
        """Whether this hub has no history of its own, and has not learned yet which events the other hubs have."""
        self.copied_rules: Mapping[str, bool] | None = None
        """This hub's retention rules if it shares a Redis store, from which it copies durable topics before it starts;
        else None."""
        self._topics = TopicTrie()

    def add(self, unknown: UnknownHistory) -> bool:
        """Take over another hub's unknown history, whose topics are valid. Return whether any of it is new."""
        before, self.unknown = self.unknown, self.unknown | unknown
        for topic in set(self.unknown.topics).difference(before.topics):
            self._topics.add(topic)
        return self.unknown != before

    def unknown_history_reason(self, patterns: Sequence[str]) -> Literal["inherited", "joining"] | None:
        """Return why earlier events that match valid patterns may be missing, or None."""
        unknown, copied = self.unknown, self.copied_rules
        if not (unknown or self.joining):
            return None
        patterns = [one for one in patterns if not one.startswith(HUB_TOPIC_PREFIXES)]
        by_gossip = any(copied is None or not all_durable(copied, one) for one in patterns)
        if (
            (unknown.all and by_gossip)
            or any(not all_durable(rules, one) for rules in unknown.rules for one in patterns)
            or any(map(self._topics.topics_matching, patterns))
        ):
            return "inherited"
        return "joining" if self.joining and by_gossip else None
