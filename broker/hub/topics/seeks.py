"""Looks up in the store where a subscriber's start lies in the log. This runs on the store's worker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from broker.hub.store import StoreReader

__all__ = ["SeekTarget", "seek"]


@dataclass(slots=True)
class SeekTarget:
    """The points at which a subscriber asked to start on one topic, of which the earliest counts."""

    watermark: tuple[int, int] | None = None
    """The watermark from which the subscriber resumes, with a lower bound for the matching topic index."""
    first_seqs: dict[tuple[str, str], int] = field(default_factory=dict)
    """The sequence number at which the subscriber starts, by (publisher, epoch)."""


def seek(
    store: StoreReader, indexes: Mapping[str, int], targets: Mapping[str, SeekTarget]
) -> dict[str, tuple[int, int | None]]:
    """Find where a subscriber starts in each of some topics.

    Args:
        indexes: By topic, the topic index at which it starts at the latest. None exceeds the stored events' end.
        targets: By topic, the earlier starts that it may have.
    Returns:
        By topic, the topic index, and the offset of the first stored event from there on, or None if there is none.
    """
    watermarks = {name: target.watermark for name, target in targets.items() if target.watermark}
    found = {**indexes, **_after_watermarks(store, watermarks, indexes)}
    for name, target in targets.items():
        for key, first in target.first_seqs.items():
            for run in store.find(name, *key, first, 1):
                found[name] = min(found[name], run.start + max(0, first - run.first))
    rows = store.rows_at(found, None)
    return {
        name: (index, row.offsets[max(0, index - row.start)] if (row := rows[name]) else None)
        for name, index in found.items()
    }


def _after_watermarks(
    store: StoreReader, watermarks: Mapping[str, tuple[int, int]], ends: Mapping[str, int]
) -> dict[str, int]:
    """Return the index of each topic's first row that arrived after a watermark, or else its value in ``ends``.

    Watermarks rise within a topic, but not quite along the log, so the topics are bisected side by side. The first
    probe is at the lower bound, which is exact unless the hub has restarted.
    """
    bounds = {name: (min(low, ends[name]), ends[name]) for name, (_, low) in watermarks.items()}
    probes = {name: low for name, (low, high) in bounds.items() if low < high}
    while probes:
        for name, run in store.rows_at(probes, None).items():
            low, high = bounds[name]
            if run and run.watermark < watermarks[name][0]:
                bounds[name] = min(run.end, high), high
            else:
                bounds[name] = low, min(probes[name], run.start) if run else probes[name]
        probes = {name: (low + high) // 2 for name, (low, high) in bounds.items() if low < high}
    return {name: low for name, (low, _) in bounds.items()}
