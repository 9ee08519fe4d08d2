"""Tells a reader that starts at a time whether later events may have been removed.

Removed events have no times. They are known to be too old only if a retained event after them is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from broker.hub.history.losses import Losses
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore

__all__ = ["seek_cut"]


def seek_cut(
    store: TopicStore,
    losses: Losses,
    topics: Iterable[StoredTopic],
    patterns: Sequence[str],
    offset: int,
    then: Callable[[bool], object],
) -> None:
    """Pass to ``then`` whether a removed event may be from the time at which the log reached ``offset``, or later.

    That concerns the events of ``topics``, and of the deleted topics that match ``patterns``.
    """
    if end := max(losses.removed_end(topics, patterns), losses.floor):
        store.query(lambda reader: reader.next_row(end), lambda row: then(row is None or row.offsets[-1] >= offset))
    else:
        then(False)
