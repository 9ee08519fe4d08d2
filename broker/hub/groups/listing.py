"""Describes a consumer group for the listing ``hub.names``, from which its metrics are also taken."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from broker.hub.groups.log import GroupLog
from broker.hub.store.topic_store import TopicStore
from broker.protocol.groups.group import ConsumerGroup

__all__ = ["describe_group"]

MAX_LISTED_MEMBERS: Final = 20


def describe_group(
    group: ConsumerGroup, members: Sequence[str], store: TopicStore, log: GroupLog, *, unknown: bool, monotonic: float
) -> dict[str, Any]:
    """Return a consumer group's row of the listing, given the labels of its connected members."""
    progress, topics, now = group.progress, store.topics, store.now()
    ages = {topic: max(now - at, 0.0) for topic, at in group.dispatcher.oldest_unsettled().items() if topic in topics}
    shares = [age / max_age for topic, age in ages.items() if (max_age := topics[topic].policy.age)]
    out = sum(len(state.in_flight) for state in group.dispatcher.members.values())
    return {
        "name": group.name,
        "patterns": group.patterns,
        "inOrder": group.dispatcher.in_order,
        "policy": group.dispatcher.policy.to_json(),
        "members": members[:MAX_LISTED_MEMBERS],
        "connected": len(members),
        "waiting": max(progress.waiting - out, 0),
        "out": out,
        "failed": progress.failed,
        "dead": group.dead_count,
        "unhandled": _count_unhandled_dead_letters(group, store, log),
        "lost": progress.lost,
        "losses": [loss._asdict() for loss in progress.losses],
        "unknown": unknown,
        "oldest": round(max(ages.values(), default=0.0), 3),
        "due": round(group.dispatcher.longest_due(monotonic, now), 3),
        "aged": round(max(shares, default=0.0), 3),
    }


def _count_unhandled_dead_letters(group: ConsumerGroup, store: TopicStore, log: GroupLog) -> int:
    """Return how many of a consumer group's dead letters are stored and not settled, either by the group itself after a
    redelivery or by a group that consumes them."""
    if (letters := store.topics.get(group.dead_letter_topic)) is None:
        return 0
    unsettled = (
        track.settled.count_missing(letters.first, letters.stored)
        + sum(end - begin for begin, end in track.parked.spans())
        for _, track in log.tracks_of(letters.name)
    )
    return min(unsettled, default=max(letters.stored - letters.first, 0))
