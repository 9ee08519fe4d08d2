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
from broker.hub.groups.names import Names
from broker.hub.store.kept import KeptTopic
from broker.protocol.groups.name import Name
from broker.protocol.wire import DEAD

__all__ = ["change"]

log = logging.getLogger("broker.hub")


def change(names: Names, input: Any) -> Future[dict[str, Any]]:
    """Apply the input of ``hub.name``.

    Returns:
        The operation's output, once the change is stored.
    Raises:
        ValidationFailed: The input is invalid, the group does not exist, or its members must be stopped first.
    """
    answer: Future[dict[str, Any]] = Future()

    def finish(**output: Any) -> None:
        names.kept.when_stored(lambda: answer.set_result({"name": input.get("name"), **output}))

    match input:
        case {"acceptLoss": True, **rest} if not rest:
            finish(accepted=names.accept_all_losses())
        case {"name": str(name), "acceptLoss": True, **rest} if not rest:
            finish(accepted=names.accept_loss_for(_existing(names, name)))
        case {"name": str(name), "forget": True, **rest} if not rest:
            finish(forgotten=True, dropped=_forget(names, _idle(names, name)))
        case {"name": str(name), "retryDead": True, **rest} if not rest:
            finish(retried=_retry_dead(names, _existing(names, name)))
        case {"name": str(name), "rewind": "start" | "now" | int() | float() as to, **rest} if (
            not rest and type(to) is not bool
        ):

            def on_found(starts: dict[KeptTopic, int]) -> None:
                try:
                    finish(**_rewind(names, _idle(names, name), starts))
                except CallError as error:
                    answer.set_exception(error)

            _find_starts(names, names.topics_of(_idle(names, name)), to, on_found)
        case _:
            raise ValidationFailed(
                "the input must have name, and one of forget: true, retryDead: true, acceptLoss: true, "
                'rewind: "start", "now" or Unix time; acceptLoss without name applies to all groups'
            )
    return answer


def _existing(names: Names, name: str) -> Name:
    if (group := names.get(name)) is None:
        raise ValidationFailed(f"there is no name {name[:80]!r}; `broker ls TICKET names` lists them")
    return group


def _idle(names: Names, name: str) -> Name:
    group = _existing(names, name)
    if count := names.count_members(group):
        raise ValidationFailed(f"name {name} has members ({count}): stop them first")
    return group


def _forget(names: Names, group: Name) -> int:
    names.delete(group)
    if dropped := group.progress.waiting:
        log.warning("consumer group %s was deleted with %d unacknowledged events", group.name, dropped)
    return dropped


def _retry_dead(names: Names, group: Name) -> int:
    progress, before = group.progress, group.progress.waiting
    if (letters := names.kept.topics.get(DEAD + group.name)) is not None:
        progress.skip(track := group.track(letters.name), letters.first)
        progress.grow(track, letters.stored)
        names.schedule(group)
    return progress.waiting - before


def _find_starts(
    names: Names, topics: list[KeptTopic], to: str | float, then: Callable[[dict[KeptTopic, int]], None]
) -> None:
    """Find each topic's first index at or after ``to``. For a time, the store is read for one topic at a time."""
    if isinstance(to, str):
        then({topic: names.start_index(topic, to) for topic in topics})
        return
    starts: dict[KeptTopic, int] = {}

    def find_next() -> None:
        if topics:
            names.kept.place_at(topics[-1].name, to, on_found)
        else:
            then(starts)

    def on_found(index: int) -> None:
        starts[topics.pop()] = index
        find_next()

    find_next()


def _rewind(names: Names, old: Name, starts: dict[KeptTopic, int]) -> dict[str, int]:
    """Replace a group by one that begins at ``starts``, without failed attempts or losses."""
    names.delete(old)
    new = names.create(old.name, old.patterns, in_order=old.dealer.in_order)
    new.dead, new.accepted = old.dead, names.kept.loss
    dropped = 0
    for topic in names.topics_of(new):
        start = max(starts.get(topic, 0), topic.first)
        new.progress.skip(new.track(topic.name), start)
        dropped += old.track(topic.name).settled.lacks(0, start)
    for before in [track for track in old.progress.tracks.values() if track.topic in names.kept.topics]:
        new.track(before.topic).dealt = before.dealt
        if before.topic == DEAD + new.name:
            new.progress.skip(new.track(before.topic), before.settled.skip(0))
            dropped += before.settled.lacks(0, before.end)
    names.catch_up(new)
    if dropped:
        log.warning("consumer group %s was moved past %d unacknowledged events", new.name, dropped)
    return {"waiting": new.progress.waiting, "dropped": dropped}
