"""The operation ``hub.name``: rewinds or deletes a consumer group, changes its patterns, handles its dead letters
(dead_letters.py), or accepts a loss. A change that drops unacknowledged events returns and logs how many.

Access is checked in handler.py, and coordinator_proxy.py decides which hub runs the operation.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from broker.errors import CallError, TopicError, ValidationFailed
from broker.hub.groups import dead_letters
from broker.hub.groups.log import Starts, bounds_of
from broker.hub.groups.manager import GroupManager
from broker.hub.store.topic_store import StoredTopic
from broker.protocol.groups.durability import rules_for
from broker.protocol.groups.group import ConsumerGroup
from broker.protocol.groups.messages import MAX_PATTERNS
from broker.protocol.topics.patterns import check_pattern

__all__ = ["change"]

log = logging.getLogger("broker.hub")


def change(groups: GroupManager, input: Any) -> Future[dict[str, Any]]:
    """Run the administrative operation ``hub.name``: rewind or delete a consumer group, change its patterns, list,
    redeliver or discard its dead letters, or accept a loss.

    Returns:
        The operation's output, once the change is stored.
    Raises:
        ValidationFailed: The input is invalid, the group does not exist, or its members must be stopped first.
    """
    answer: Future[dict[str, Any]] = Future()

    def finish(**output: Any) -> None:
        groups.store.when_stored(lambda: answer.set_result({"name": input.get("name"), **output}))

    def finish_later(make_output: Callable[[], dict[str, Any]]) -> None:
        try:
            finish(**make_output())
        except CallError as error:  # the group has changed meanwhile
            answer.set_exception(error)

    def change_dead_letters(action: Callable[..., dict[str, int]], name: str, selection: dict[Any, Any]) -> None:
        _get_existing(groups, name)
        ids = dead_letters.check_ids(selection["ids"]) if selection else None
        # Subscribers receive a dead letter before it is stored, and only stored ones can be changed.
        groups.store.when_stored(lambda: finish_later(lambda: action(groups, _get_existing(groups, name), ids)))

    match input:
        case {"acceptLoss": True, **rest} if not rest:
            finish(accepted=groups.accept_all_losses())
        case {"name": str(name), "acceptLoss": True, **rest} if not rest:
            finish(accepted=groups.accept_loss_for(_get_existing(groups, name)))
        case {"name": str(name), "forget": True, **rest} if not rest:
            finish(forgotten=True, dropped=_delete(groups, _get_idle(groups, name)))
        case {"name": str(name), "retryDead": True, **rest} if rest.keys() <= {"ids"}:
            change_dead_letters(dead_letters.retry, name, rest)
        case {"name": str(name), "discardDead": True, **rest} if rest.keys() <= {"ids"}:
            change_dead_letters(dead_letters.discard, name, rest)
        case {"name": str(name), "listDead": True, **rest} if rest.keys() <= {"after"}:
            group = _get_existing(groups, name)
            (after,) = (-1,) if rest.get("after") is None else dead_letters.check_ids([rest["after"]])
            groups.store.when_stored(
                lambda: dead_letters.list_open(groups.store, group, after, lambda page: finish(**page))
            )
        case {"name": str(name), "rewind": to, **rest} if not rest and _is_start(to):
            group = _get_idle(groups, name)
            patterns = group.patterns

            def rewind(cursor: int | None, starts: Starts) -> None:
                finish_later(lambda: _rewind(groups, _unchanged(_get_idle(groups, name), patterns), to, cursor, starts))

            _find_starts(groups, groups.log.topics_of(name, patterns), to, rewind)
        case {"name": str(name), "patterns": list(new), **rest} if rest.keys() <= {"since"} and _is_start(
            rest.get("since", "start")
        ):
            group = _get_existing(groups, name)
            patterns = group.patterns
            since: Any = rest.get("since")
            _check_patterns(groups, new)

            def apply(_: int | None, starts: Starts) -> None:
                finish_later(
                    lambda: _set_patterns(groups, _unchanged(_get_existing(groups, name), patterns), new, since, starts)
                )

            added = [topic for topic in groups.log.topics_of(name, new) if not group.consumes(topic.name)]
            _find_starts(groups, added, (group.since or "start") if since is None else since, apply)
        case _:
            raise ValidationFailed(
                "the input must have name, and one of forget: true, acceptLoss: true, retryDead: true or "
                "discardDead: true (optionally with ids), listDead: true (optionally with after), rewind: WHEN, "
                'and patterns: a list (optionally with since: WHEN). WHEN is "start", "now" or a Unix time. '
                "acceptLoss without name applies to all groups"
            )
    return answer


def _get_existing(groups: GroupManager, name: str) -> ConsumerGroup:
    if (group := groups.get(name)) is None:
        raise ValidationFailed(f"there is no consumer group {name[:80]!r}; `broker ls TICKET groups` lists them")
    return group


def _get_idle(groups: GroupManager, name: str) -> ConsumerGroup:
    group = _get_existing(groups, name)
    if count := groups.count_members(group):
        raise ValidationFailed(f"consumer group {name} has members ({count}): stop them first")
    return group


def _unchanged(group: ConsumerGroup, patterns: list[str]) -> ConsumerGroup:
    if group.patterns != patterns:
        raise ValidationFailed(f"the patterns of consumer group {group.name} were changed meanwhile; try again")
    return group


def _is_start(value: object) -> bool:
    return value in ("start", "now") or type(value) in (int, float)


def _check_patterns(groups: GroupManager, patterns: list[Any]) -> None:
    if not 1 <= len(patterns) <= MAX_PATTERNS:
        raise ValidationFailed(f"a consumer group must have 1 to {MAX_PATTERNS} patterns, not {len(patterns)}")
    try:
        for pattern in patterns:
            check_pattern(pattern)
        groups.check_durable(patterns)
    except TopicError as error:
        raise ValidationFailed(str(error)) from None


def _delete(groups: GroupManager, group: ConsumerGroup) -> int:
    groups.delete(group)
    if dropped := group.progress.waiting:
        log.warning("consumer group %s was deleted with %d unacknowledged events", group.name, dropped)
    return dropped


def _find_starts(
    groups: GroupManager, topics: list[StoredTopic], when: str | float, then: Callable[[int | None, Starts], None]
) -> None:
    """Pass to ``then`` the offset, if there is one, and the index in each topic for "start", "now" or a Unix time."""
    if when == "start":
        then(0, {})
    elif isinstance(when, str):
        then(None, {topic: topic.settled_end for topic in topics})
    else:
        groups.log.find_starts(topics, when, then)


def _rewind(
    groups: GroupManager, old: ConsumerGroup, to: str | float, cursor: int | None, starts: Starts
) -> dict[str, int]:
    """Rewind a consumer group: replace it by one that begins at ``starts``, without failed attempts or losses."""
    now = groups.store.now.date()
    since = 0.0 if to == "start" else now if isinstance(to, str) else min(to, now)
    groups.delete(old)
    new = groups.create(old.name, old.patterns, starts, since, cursor, in_order=old.dispatcher.in_order)
    groups.counts[new.name] = new.dispatcher.counts = old.dispatcher.counts
    new.dispatcher.set_policy(old.dispatcher.policy)
    new.dead_count, new.accepted_loss = old.dead_count, groups.store.last_loss
    new.has_left_topics = old.has_left_topics
    dropped = 0
    for topic, track in new.progress.tracks.items():
        start, before = track.settled.first_missing(0), old.track(topic, track.created)
        dropped += before.settled.count_missing(0, start)
        track.dispatched = before.dispatched
    if (letters := old.progress.tracks.get(old.dead_letter_topic)) is not None:
        track = new.track(letters.topic, letters.created)
        new.progress.extend(track, letters.settled.first_missing(0), letters.last_offset)
        for span in letters.settled.spans():
            new.progress.skip(track, *span)
        track.dispatched, track.parked = letters.dispatched, letters.parked
        dropped += letters.settled.count_missing(0, letters.end)
    new.progress.remember_deliveries()
    if dropped:
        log.warning("consumer group %s was moved past %d unacknowledged events", new.name, dropped)
    return {"waiting": new.progress.waiting, "dropped": dropped}


def _set_patterns(
    groups: GroupManager, group: ConsumerGroup, patterns: list[str], since: str | float | None, starts: Starts
) -> dict[str, Any]:
    """Change a consumer group's patterns. Its progress stays in the topics that match before and after, and it begins
    at ``starts`` in the added ones. Without ``since`` it also gets the events that ``until_acked`` has kept there."""
    progress, had = group.progress, {topic.name for topic in groups.log.topics_of(group.name, group.patterns)}
    kept = {  # asked before the group consumes the topics, as it would then need all their events
        topic: min(starts[topic], groups.store.retention.first_needed(topic))
        for topic in starts
        if since is None and topic.policy.until_acked
    }
    groups.log.set_patterns(group, patterns)
    group.durability_rules, waiting = rules_for(groups.store.rules, patterns), progress.waiting
    group.leave_topics(left := [topic for topic in had & progress.tracks.keys() if not group.consumes(topic)])
    dropped, waiting = waiting - progress.waiting, progress.waiting
    for topic in groups.log.topics_of(group.name, patterns):
        if topic.name not in had:
            group.join_topic(
                bounds_of(topic), topic.settled_end if since == "now" else kept.get(topic, starts.get(topic, 0))
            )
    group.has_left_topics |= bool(left)
    progress.reread()
    groups.schedule(group)
    if dropped:
        log.warning("the new patterns of consumer group %s leave out %d unacknowledged events", group.name, dropped)
    return {
        "patterns": group.patterns,
        "added": progress.waiting - waiting,
        "dropped": dropped,
        "waiting": progress.waiting,
    }
