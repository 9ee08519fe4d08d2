"""Lists, redelivers and discards a consumer group's dead letters. The id of one is its index in ``hub.dead.GROUP``.

The group has a progress in that topic, as in those that it consumes. The letters before its end have been redelivered,
and later ones are *open* unless they are settled, which means discarded. A retry moves the end past all letters, and
*parks* the open ones that it leaves out: they stay open, and count as settled so that no member gets them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any, Final

from broker.errors import ValidationFailed
from broker.hub.groups.log import bounds_of
from broker.hub.groups.manager import GroupManager
from broker.hub.store import StoredRun
from broker.hub.store.topic_store import TopicStore
from broker.protocol.codec import decode
from broker.protocol.groups.group import ConsumerGroup
from broker.protocol.groups.tracks import IndexRanges

__all__ = ["check_ids", "discard", "list_open", "retry"]

log = logging.getLogger("broker.hub")

LETTER_OVERHEAD_BYTES: Final = 64
PAGE_OVERHEAD_BYTES: Final = 512
"""Upper bounds on the bytes that the answer to a listing needs besides the stored letters: for each, and in all."""


def check_ids(ids: object) -> list[int]:
    """Return ``ids``, or raise ValidationFailed if it is not a list of ids of dead letters."""
    if not isinstance(ids, list) or not all(type(id) is int and id >= 0 for id in ids):
        raise ValidationFailed(f"the ids of dead letters must be a list of whole numbers from 0; got {ids!r:.80}")
    return ids


def retry(groups: GroupManager, group: ConsumerGroup, ids: list[int] | None) -> dict[str, int]:
    """Redeliver to their group the open dead letters with these ids, or all for None.

    Raises:
        ValidationFailed: An id is not that of an open dead letter. Nothing is redelivered then.
    """
    if chosen := _select(groups.store, group, ids):
        letters, progress = groups.store.topics[group.dead_letter_topic], group.progress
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


def discard(groups: GroupManager, group: ConsumerGroup, ids: list[int] | None) -> dict[str, int]:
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


def list_open(store: TopicStore, group: ConsumerGroup, after: int, then: Callable[[dict[str, Any]], object]) -> None:
    """Pass to ``then`` a page of the open dead letters whose id is above ``after``, and as ``next`` the value of
    ``after`` for the following page, or None.

    A letter that is too large for a page is listed with ``cut``, without its payload and metadata.
    """

    def on_read(runs: list[StoredRun]) -> None:
        open_ids, letters = _open_ids(store, group), list[dict[str, Any]]()
        room, last = store.max_frame_bytes - PAGE_OVERHEAD_BYTES, runs[-1].end - 1 if runs else None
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
