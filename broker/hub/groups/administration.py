"""The operation ``hub.name``: rewinds or deletes a consumer group, changes its patterns, handles its dead letters,
or accepts a loss. A change that drops unacknowledged events returns and logs how many.

Access is checked in handler.py, and coordinator_proxy.py decides which hub runs the operation.

The id of a dead letter is its index in ``hub.dead.GROUP``. The group has a progress in that topic, as in those that it
consumes. The letters before its end have been redelivered, and later ones are *open* unless they are settled, which
means discarded. A retry moves the end past all letters, and *parks* the open ones that it leaves out: they stay open,
and count as settled so that no member gets them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Final

from broker.errors import CallError, TopicError, ValidationFailed
from broker.hub.groups.log import Start, bounds_of
from broker.hub.groups.manager import GroupManager
from broker.hub.store import StoredRun
from broker.hub.store.topic_store import TopicStore
from broker.protocol.codec import decode
from broker.protocol.groups.durability import rules_for
from broker.protocol.groups.group import ConsumerGroup
from broker.protocol.groups.messages import MAX_PATTERNS
from broker.protocol.groups.tracks import IndexRanges
from broker.protocol.topics.patterns import check_pattern

__all__ = ["change"]

log = logging.getLogger("broker.hub")

LETTER_OVERHEAD_BYTES: Final = 64
PAGE_OVERHEAD_BYTES: Final = 512
"""Upper bounds on the bytes that the answer to a listing needs besides the stored letters: for each, and in all."""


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
        ids = _check_ids(selection["ids"]) if selection else None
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
            change_dead_letters(_retry, name, rest)
        case {"name": str(name), "discardDead": True, **rest} if rest.keys() <= {"ids"}:
            change_dead_letters(_discard, name, rest)
        case {"name": str(name), "listDead": True, **rest} if rest.keys() <= {"after"}:
            group = _get_existing(groups, name)
            (after,) = (-1,) if rest.get("after") is None else _check_ids([rest["after"]])
            groups.store.when_stored(lambda: _list_open(groups.store, group, after, lambda page: finish(**page)))
        case {"name": str(name), "rewind": to, **rest} if not rest and _is_start(to):
            group = _get_idle(groups, name)
            patterns = group.patterns

            def rewind(start: Start) -> None:
                finish_later(lambda: _rewind(groups, _unchanged(_get_idle(groups, name), patterns), to, start))

            groups.log.find_start(groups.log.topics_of(name, patterns), patterns, to, rewind)
        case {"name": str(name), "patterns": list(new), **rest} if rest.keys() <= {"since"} and _is_start(
            rest.get("since", "start")
        ):
            group = _get_existing(groups, name)
            patterns = group.patterns
            since: Any = rest.get("since")
            _check_patterns(groups, new)

            def apply(start: Start) -> None:
                if since is None:  # nobody has asked for the added topics' removed events
                    start = replace(start, past="")
                finish_later(
                    lambda: _set_patterns(groups, _unchanged(_get_existing(groups, name), patterns), new, since, start)
                )

            added = [topic for topic in groups.log.topics_of(name, new) if not group.consumes(topic.name)]
            when = (group.since or "start") if since is None else since
            groups.log.find_start(added, [one for one in new if one not in patterns], when, apply)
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


def _rewind(groups: GroupManager, old: ConsumerGroup, to: str | float, start: Start) -> dict[str, int]:
    """Rewind a consumer group: replace it by one that begins at ``start``, without failed attempts or old losses."""
    now = groups.store.now.date()
    since = 0.0 if to == "start" else now if isinstance(to, str) else min(to, now)
    groups.delete(old)
    new = groups.create(old.name, old.patterns, start, since, in_order=old.dispatcher.in_order)
    groups.counts[new.name] = new.dispatcher.counts = old.dispatcher.counts
    new.dispatcher.set_policy(old.dispatcher.policy)
    new.dead_count = old.dead_count
    new.accepted_loss = groups.store.last_loss
    new.has_left_topics = old.has_left_topics
    dropped = 0
    for topic, track in new.progress.tracks.items():
        before = old.track(topic, track.created)
        dropped += before.settled.count_missing(0, track.settled.first_missing(0))
        track.dispatched = before.dispatched
    if (letters := old.progress.tracks.get(old.dead_letter_topic)) is not None:
        track = new.track(letters.topic, letters.created)
        new.progress.extend(track, letters.settled.first_missing(0), letters.last_offset)
        for span in letters.settled.spans():
            new.progress.skip(track, *span)
        track.dispatched = letters.dispatched
        track.parked = letters.parked
        dropped += letters.settled.count_missing(0, letters.end)
    new.progress.remember_deliveries()
    if dropped:
        log.warning("consumer group %s was moved past %d unacknowledged events", new.name, dropped)
    return {"waiting": new.progress.waiting, "dropped": dropped}


def _set_patterns(
    groups: GroupManager, group: ConsumerGroup, patterns: list[str], since: str | float | None, start: Start
) -> dict[str, Any]:
    """Change a consumer group's patterns. Its progress stays in the topics that match before and after, and it begins
    at ``start`` in the added ones. Without ``since`` it also gets the events that ``until_acked`` has kept there."""
    progress = group.progress
    had = {topic.name for topic in groups.log.topics_of(group.name, group.patterns)}
    kept = {  # asked before the group consumes the topics, as it would then need all their events
        topic: min(index, groups.store.retention.consumption.first_needed(topic))
        for topic, index in start.indexes.items()
        if since is None and topic.policy.until_acked
    }
    new_patterns = [one for one in patterns if one not in group.patterns]
    groups.log.set_patterns(group, patterns)
    group.durability_rules, waiting = rules_for(groups.store.rules, patterns), progress.waiting
    group.leave_topics(left := [topic for topic in had & progress.tracks.keys() if not group.consumes(topic)])
    dropped = waiting - progress.waiting
    waiting = progress.waiting
    added = [topic for topic in groups.log.topics_of(group.name, patterns) if topic.name not in had]
    groups.log.judge_start(group, added, new_patterns, start)
    for topic in added:
        index = topic.settled_end if since == "now" else kept.get(topic, start.index_in(topic))
        group.join_topic(bounds_of(topic), index, is_due=bool(start.past))
    groups.report_start(group, start)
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


# Dead letters.


def _check_ids(ids: object) -> list[int]:
    """Return ``ids``, or raise ValidationFailed if it is not a list of ids of dead letters."""
    if not isinstance(ids, list) or not all(type(id) is int and id >= 0 for id in ids):
        raise ValidationFailed(f"the ids of dead letters must be a list of whole numbers from 0; got {ids!r:.80}")
    return ids


def _retry(groups: GroupManager, group: ConsumerGroup, ids: list[int] | None) -> dict[str, int]:
    """Redeliver to their group the open dead letters with these ids, or all for None.

    Raises:
        ValidationFailed: An id is not that of an open dead letter. Nothing is redelivered then.
    """
    if chosen := _select(groups.store, group, ids):
        letters = groups.store.topics[group.dead_letter_topic]
        progress = group.progress
        parked = _open_ids(groups.store, group)
        track = group.start_topic(bounds_of(letters), letters.first)
        track.parked = parked
        for span in parked.spans():
            progress.skip(track, *span)
        for span in chosen:
            progress.unpark(track, *span)
        progress.reread()
        groups.schedule(group)
    return {"retried": sum(end - begin for begin, end in chosen)}


def _discard(groups: GroupManager, group: ConsumerGroup, ids: list[int] | None) -> dict[str, int]:
    """Close the open dead letters with these ids, or all for None. They stay in their topic.

    Raises:
        ValidationFailed: An id is not that of an open dead letter. Nothing is discarded then.
    """
    chosen = _select(groups.store, group, ids)
    if count := sum(end - begin for begin, end in chosen):
        letters = groups.store.topics[group.dead_letter_topic]
        track = group.track(letters.name, letters.created_offset)
        group.progress.skip(track, track.end, letters.first)
        for span in chosen:
            group.progress.skip(track, *span)
            track.parked.remove(*span)
        groups.schedule(group)
        log.warning("%d dead letter(s) of consumer group %s were discarded", count, group.name)
    return {"discarded": count}


def _list_open(store: TopicStore, group: ConsumerGroup, after: int, then: Callable[[dict[str, Any]], object]) -> None:
    """Pass to ``then`` a page of the open dead letters whose id is above ``after``, and as ``next`` the value of
    ``after`` for the following page, or None.

    A letter that is too large for a page is listed with ``cut``, without its payload and metadata.
    """

    def on_read(runs: list[StoredRun]) -> None:
        open_ids = _open_ids(store, group)
        letters = list[dict[str, Any]]()
        room = store.max_frame_bytes - PAGE_OVERHEAD_BYTES
        last = runs[-1].end - 1 if runs else None
        for id, at, frame in _events(runs):
            if id not in open_ids:
                continue
            if (room := room - len(frame) - LETTER_OVERHEAD_BYTES) < 0 and letters:
                last = id - 1
                break
            topic, detail, meta = decode(frame)
            content = {"detail": detail, "meta": meta} if room >= 0 else {"detail": None, "meta": {}, "cut": True}
            letters.append({"id": id, "at": at + store.now.jump, "type": topic, **content})
        has_more = last is not None and _first_open(store, group, last) is not None
        then({"letters": letters, "next": last if has_more else None})

    if (first := _first_open(store, group, after)) is not None:
        store.read(group.dead_letter_topic, first, on_read)
    else:
        on_read([])


def _select(store: TopicStore, group: ConsumerGroup, ids: list[int] | None) -> list[tuple[int, int]]:
    """Return the ranges of these ids, or of all open dead letters for None. Raise ValidationFailed for an id that is
    not open."""
    open_ids = _open_ids(store, group)
    if ids is None:
        return list(open_ids.spans())
    if wrong := [id for id in ids if id not in open_ids]:
        raise ValidationFailed(f"consumer group {group.name} has no open dead letter {wrong[0]}; list them again")
    return [(id, id + 1) for id in sorted(set(ids))]


def _open_ids(store: TopicStore, group: ConsumerGroup) -> IndexRanges:
    """Return the ids of the stored dead letters that are neither redelivered nor discarded."""
    ids = IndexRanges()
    if (letters := store.topics.get(group.dead_letter_topic)) is not None:
        ids.add(0, letters.stored)
        if (track := group.progress.tracks.get(letters.name)) is not None:
            for span in ((0, track.end), *track.settled.spans()):
                ids.remove(*span)
            for span in track.parked.spans():
                ids.add(*span)
        ids.remove(0, letters.first)
    return ids


def _first_open(store: TopicStore, group: ConsumerGroup, after: int) -> int | None:
    """Return the lowest id of an open dead letter that is above ``after``, or None."""
    return next((max(begin, after + 1) for begin, end in _open_ids(store, group).spans() if end > after + 1), None)


def _events(runs: list[StoredRun]) -> Iterator[tuple[int, float, bytes]]:
    return ((id, run.at, frame) for run in runs for id, frame in enumerate(run.frames, run.start))
