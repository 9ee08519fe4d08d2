"""The operation ``hub.name``: rewinds or deletes a consumer group, redelivers its dead letters, or accepts a loss of
the store. A change that drops unacknowledged events returns and logs how many.

Not here: who may call it (part.py), and which hub runs it (hub/sharing/dealers.py).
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


def change(names: GroupManager, input: Any) -> Future[dict[str, Any]]:
    """Apply the input of ``hub.name``.

    Returns:
        The operation's output, once the change is stored.
    Raises:
        ValidationFailed: The input is invalid, the group does not exist, or its members must be stopped first.
    """
    answer: Future[dict[str, Any]] = Future()

    def finish(**output: Any) -> None:
        names.store.when_stored(lambda: answer.set_result({"name": input.get("name"), **output}))

    match input:
        case {"acceptLoss": True, **rest} if not rest:
            finish(accepted=names.accept_all_losses())
        case {"name": str(name), "acceptLoss": True, **rest} if not rest:
            finish(accepted=names.accept_loss_for(_get_existing(names, name)))
        case {"name": str(name), "forget": True, **rest} if not rest:
            finish(forgotten=True, dropped=_delete(names, _get_idle(names, name)))
        case {"name": str(name), "retryDead": True, **rest} if not rest:
            finish(retried=_retry_dead(names, _get_existing(names, name)))
        case {"name": str(name), "rewind": "start" | "now" | int() | float() as to, **rest} if (
            not rest and type(to) is not bool
        ):

            def on_found(starts: dict[StoredTopic, int]) -> None:
                try:
                    finish(**_rewind(names, _get_idle(names, name), starts))
                except CallError as error:
                    answer.set_exception(error)

            _find_starts(names, names.topics_of(_get_idle(names, name)), to, on_found)
        case _:
            raise ValidationFailed(
                "the input must have name, and one of forget: true, retryDead: true, acceptLoss: true, "
                'rewind: "start", "now" or Unix time; acceptLoss without name applies to all groups'
            )
    return answer


def _get_existing(names: GroupManager, name: str) -> ConsumerGroup:
    if (group := names.get(name)) is None:
        raise ValidationFailed(f"there is no name {name[:80]!r}; `broker ls TICKET names` lists them")
    return group


def _get_idle(names: GroupManager, name: str) -> ConsumerGroup:
    group = _get_existing(names, name)
    if count := names.count_members(group):
        raise ValidationFailed(f"name {name} has members ({count}): stop them first")
    return group


def _delete(names: GroupManager, group: ConsumerGroup) -> int:
    names.delete(group)
    if dropped := group.progress.waiting:
        log.warning("consumer group %s was deleted with %d unacknowledged events", group.name, dropped)
    return dropped


def _retry_dead(names: GroupManager, group: ConsumerGroup) -> int:
    progress, before = group.progress, group.progress.waiting
    if (letters := names.store.topics.get(DEAD_LETTER_PREFIX + group.name)) is not None:
        progress.skip(track := group.track(letters.name), letters.first)
        progress.grow(track, letters.stored)
        names.schedule(group)
    return progress.waiting - before


def _find_starts(
    names: GroupManager, topics: list[StoredTopic], to: str | float, then: Callable[[dict[StoredTopic, int]], None]
) -> None:
    """Find each topic's first index at or after ``to``. For a time, the store is read for one topic at a time."""
    if isinstance(to, str):
        then({topic: names.start_index(topic, to) for topic in topics})
        return
    starts: dict[StoredTopic, int] = {}

    def find_next() -> None:
        if topics:
            names.store.index_at(topics[-1].name, to, on_found)
        else:
            then(starts)

    def on_found(index: int) -> None:
        starts[topics.pop()] = index
        find_next()

    find_next()


def _rewind(names: GroupManager, old: ConsumerGroup, starts: dict[StoredTopic, int]) -> dict[str, int]:
    """Replace a group by one that begins at ``starts``, without failed attempts or losses."""
    names.delete(old)
    new = names.create(old.name, old.patterns, in_order=old.dispatcher.in_order)
    new.dead_count, new.accepted_loss = old.dead_count, names.store.last_loss
    dropped = 0
    for topic in names.topics_of(new):
        start = max(starts.get(topic, 0), topic.first)
        new.progress.skip(new.track(topic.name), start)
        dropped += old.track(topic.name).settled.count_missing(0, start)
    for before in [track for track in old.progress.tracks.values() if track.topic in names.store.topics]:
        new.track(before.topic).dispatched = before.dispatched
        if before.topic == DEAD_LETTER_PREFIX + new.name:
            new.progress.skip(new.track(before.topic), before.settled.first_missing(0))
            dropped += before.settled.count_missing(0, before.end)
    names.catch_up(new)
    if dropped:
        log.warning("consumer group %s was moved past %d unacknowledged events", new.name, dropped)
    return {"waiting": new.progress.waiting, "dropped": dropped}
