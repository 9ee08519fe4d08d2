"""The operation ``hub.name``: rewinds or deletes a consumer group, redelivers its dead letters, or accepts a loss of
the store. A change that drops unacknowledged events returns and logs how many.

Access is checked in handler.py, and coordinator_proxy.py decides which hub runs the operation.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from broker.errors import CallError, ValidationFailed
from broker.hub.groups.manager import GroupManager
from broker.hub.store.topic_store import StoredTopic
from broker.protocol.groups.group import ConsumerGroup
from broker.protocol.wire import DEAD_LETTER_PREFIX

__all__ = ["change"]

log = logging.getLogger("broker.hub")


def change(groups: GroupManager, input: Any) -> Future[dict[str, Any]]:
    """Run the administrative operation ``hub.name``: rewind or delete a consumer group, redeliver its dead letters, or
    accept a loss of stored data.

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

    match input:
        case {"acceptLoss": True, **rest} if not rest:
            finish(accepted=groups.accept_all_losses())
        case {"name": str(name), "acceptLoss": True, **rest} if not rest:
            finish(accepted=groups.accept_loss_for(_get_existing(groups, name)))
        case {"name": str(name), "forget": True, **rest} if not rest:
            finish(forgotten=True, dropped=_delete(groups, _get_idle(groups, name)))
        case {"name": str(name), "retryDead": True, **rest} if not rest:
            _get_existing(groups, name)
            # Subscribers receive a dead letter before it is stored, and only stored ones can be redelivered.
            groups.store.when_stored(lambda: finish_later(lambda: _retry_dead(groups, _get_existing(groups, name))))
        case {"name": str(name), "rewind": "start" | "now" | int() | float() as to, **rest} if (
            not rest and type(to) is not bool
        ):

            def on_found(starts: dict[StoredTopic, int]) -> None:
                finish_later(lambda: _rewind(groups, _get_idle(groups, name), starts))

            _find_starts(groups, groups.topics_of(_get_idle(groups, name)), to, on_found)
        case _:
            raise ValidationFailed(
                "the input must have name, and one of forget: true, retryDead: true, acceptLoss: true, "
                'rewind: "start", "now" or Unix time; acceptLoss without name applies to all groups'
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


def _delete(groups: GroupManager, group: ConsumerGroup) -> int:
    groups.delete(group)
    if dropped := group.progress.waiting:
        log.warning("consumer group %s was deleted with %d unacknowledged events", group.name, dropped)
    return dropped


def _retry_dead(groups: GroupManager, group: ConsumerGroup) -> dict[str, int]:
    progress, before = group.progress, group.progress.waiting
    if (letters := groups.store.topics.get(DEAD_LETTER_PREFIX + group.name)) is not None:
        progress.skip(track := group.track(letters.name), letters.first)
        progress.grow(track, letters.stored)
        groups.schedule(group)
    return {"retried": progress.waiting - before}


def _find_starts(
    groups: GroupManager, topics: list[StoredTopic], to: str | float, then: Callable[[dict[StoredTopic, int]], None]
) -> None:
    """Find the index of the event in each topic from which a rewound consumer group will read, and pass these to
    ``then``.

    ``to`` is "start", "now" or a Unix time. For a time, the store is read for one topic at a time.
    """
    if isinstance(to, str):
        then({topic: groups.start_index(topic, to) for topic in topics})
        return
    starts: dict[StoredTopic, int] = {}

    def find_next() -> None:
        if topics:
            groups.store.index_at(topics[-1].name, to, on_found)
        else:
            then(starts)

    def on_found(index: int) -> None:
        starts[topics.pop()] = index
        find_next()

    find_next()


def _rewind(groups: GroupManager, old: ConsumerGroup, starts: dict[StoredTopic, int]) -> dict[str, int]:
    """Rewind a consumer group: replace it by one that begins at the log positions ``starts``, without failed attempts
    or losses."""
    groups.delete(old)
    new = groups.create(old.name, old.patterns, in_order=old.dispatcher.in_order)
    groups.counts[new.name] = new.dispatcher.counts = old.dispatcher.counts
    new.dead_count, new.accepted_loss = old.dead_count, groups.store.last_loss
    dropped = 0
    for topic in groups.topics_of(new):
        start = max(starts.get(topic, 0), topic.first)
        new.progress.skip(new.track(topic.name), start)
        dropped += old.track(topic.name).settled.count_missing(0, start)
    for before in [track for track in old.progress.tracks.values() if track.topic in groups.store.topics]:
        new.track(before.topic).dispatched = before.dispatched
        if before.topic == DEAD_LETTER_PREFIX + new.name:
            new.progress.skip(new.track(before.topic), before.settled.first_missing(0))
            dropped += before.settled.count_missing(0, before.end)
    groups.catch_up(new)
    if dropped:
        log.warning("consumer group %s was moved past %d unacknowledged events", new.name, dropped)
    return {"waiting": new.progress.waiting, "dropped": dropped}
