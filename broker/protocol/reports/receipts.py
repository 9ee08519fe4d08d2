"""Merges what several hubs know about one subscriber into its delivery receipt.

A subscriber that has moved between hubs is listed by each. The result is the status that one hub would give it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

__all__ = ["merge_receipts"]

PRECEDENCE: Final = ("received", "missed", "behind", "unreported", "offline", "late")
"""The statuses of a receipt. Of those that the hubs give a subscriber, the first in this order applies."""


def merge_receipts(rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return one row for the rows that hubs list for the same NodeId. Its other fields come from the hub that has seen
    the subscriber last."""
    statuses = {row["status"] for row in rows}
    status = min(statuses, key=PRECEDENCE.index)
    if statuses == {"offline", "late"}:
        status = "missed"  # it is new only to the second hub, and may have been offline when the event was published
    latest = min(rows, key=lambda row: -1 if row["offline_for"] is None else row["offline_for"])
    return {**latest, "status": status}
