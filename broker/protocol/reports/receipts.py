"""Merges what several hubs know about one subscriber into its delivery receipt, and decides who is listed.

A subscriber that has moved between hubs is listed by each. The result is the status that one hub would give it.
If it is connected to several, those are programs with one key, and the worst counts.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from broker.protocol.reports.departures import FORGOTTEN, KEYLESS_MAX_OFFLINE, is_unnamed
from broker.protocol.reports.steps import FileDetails, merge_details, merge_step_since

__all__ = ["merge_receipts", "select_receipts", "severity"]

PRECEDENCE: Final = ("received", "missed", "behind", "unreported", "offline", "late")
"""The statuses of a receipt. Of those that the hubs give a subscriber, the first in this order applies."""
_BEST_FIRST: Final = ("late", "received", "unreported", "offline", "behind", "missed")


def severity(status: str) -> int:
    """Rank the statuses of programs with one key. One that came late says nothing against the others."""
    return _BEST_FIRST.index(status)


def merge_receipts(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return one row for the rows that hubs list for the same NodeId. Its other fields come from the hub that has seen
    the subscriber last."""
    if len(rows) == 1 and not rows[0].get("rank"):
        return dict(rows[0])
    rows = [row for row in rows if "is_look" not in row] or rows
    latest = min(rows, key=lambda row: -1 if row["offline_for"] is None else row["offline_for"])
    # The newest file receipt overrules the other hubs, unless the subscriber now uses a client that sends none.
    rank = max(row.get("rank", 0) for row in rows) if "rank" in latest else 0
    statuses = {row["status"] for row in rows if row.get("rank", 0) >= rank}
    if rank and latest["offline_for"] is None:
        statuses.add("behind")
    status = min(statuses, key=PRECEDENCE.index)
    if statuses == {"offline", "late"}:
        status = "missed"  # it is new only to the second hub, and may have been offline when the event was published
    live = [row for row in rows if row["offline_for"] is None]
    # A program that has gone overrules none that has spoken of this very event.
    worst = max(live, key=lambda row: (_has_failed(row), severity(row["status"])), default=None)
    if worst and worst["status"] != "late" and (len(live) > 1 or "failure" in worst or "has_spoken" in worst):
        latest, status = worst, worst["status"]
        rows = [row for row in rows if row is worst or row["offline_for"] is not None]
    merged = {**latest, "status": status}
    if latest["node_id"] == FORGOTTEN and not all("is_keyless" in row for row in rows):
        merged.pop("is_keyless", None)
    # If the latest hub has no details, the subscriber has sent it no file receipt, and the others' may be out of date.
    if "file" in latest and len(rows) > 1:
        merged["file"] = merge_details(rows, status)
        merged["step_since"] = merge_step_since(rows, merged["file"].step)
    return merged


def _has_failed(row: Mapping[str, Any]) -> bool:
    return "failure" in row or ("file" in row and row["file"][0] == "failed")


def select_receipts(rows: Collection[dict[str, Any]], max_offline: float | None) -> tuple[dict[str, Any], Counter[str]]:
    """Return the rows to list by NodeId, and the number of the others by reason.

    Without ``max_offline``, only subscribers without a lasting key expire.

    This removes the fields that only hubs exchange: ``rank``, ``connected_for``, ``has_spoken``, ``is_look``,
    ``is_keyless``, and ``is_gone``, which marks a subscriber without a key that closed normally before the events. It
    expands ``file`` and a handler's ``failure`` into their fields.
    """
    lasting_limit, keyless_limit = (math.inf, KEYLESS_MAX_OFFLINE) if max_offline is None else (max_offline,) * 2
    listed = dict[str, Any]()
    left_out = Counter[str]()
    youngest = dict[str, float]()
    for row in rows:
        youngest[row["name"]] = min(row.pop("connected_for", math.inf), youngest.get(row["name"], math.inf))
    for row in rows:
        node_id = row["node_id"]
        name = row["name"]
        offline_for = row["offline_for"]
        row.pop("rank", None)
        row.pop("has_spoken", None)
        is_gone = row.pop("is_gone", False) and row["status"] == "offline"
        if "file" in row:
            row |= FileDetails(*row.pop("file")).to_row()
        if "failure" in row:
            error = row.pop("failure")
            if row["status"] != "received":
                row |= {"step": "failed", "error": error}
        limit = keyless_limit if row.pop("is_keyless", False) else lasting_limit
        if "is_look" in row:
            if offline_for <= keyless_limit:
                left_out["observer"] += 1
        elif is_gone and (is_unnamed(node_id, name) or youngest[name] <= offline_for):
            left_out["closed"] += 1
        elif offline_for is None or offline_for < limit:
            listed[node_id] = row
        elif node_id != FORGOTTEN:
            left_out["offline"] += 1
    return listed, left_out
