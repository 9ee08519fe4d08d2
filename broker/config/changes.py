"""Compares two configs, to decide what a reload applies and to describe that in the log."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, TypeVar

from broker.config.table import Table

__all__ = ["describe_changes", "differing_keys", "with_keys_of"]

T = TypeVar("T", bound=Table)

MAX_LISTED: Final = 10
"""The most entries of one list that a description names. The rest are counted."""
ORDERED_KEYS: Final = ("metrics.topic_patterns",)
"""The lists whose order has a meaning."""


def differing_keys(old: T, new: T) -> list[str]:
    """Return the dotted keys whose values differ between two configs."""
    return [key for key, _, _ in _differences(old, new)]


def describe_changes(old: T, new: T) -> list[str]:
    """Describe each key that differs between two configs, with its values. Never use it for keys that hold secrets."""
    changes = []
    for key, before, after in _differences(old, new):
        if text := _describe(before, after):
            changes.append(f"{key}: {text}")
        elif key in ORDERED_KEYS:
            changes.append(f"{key}: reordered")
    return changes


def with_keys_of(config: T, source: T, keys: Collection[str]) -> T:
    """Return a copy of ``config`` that has the values of ``source`` for these dotted keys."""
    for key in keys:
        name, _, rest = key.partition(".")
        value = getattr(source, name)
        config = config.model_copy(update={name: with_keys_of(getattr(config, name), value, [rest]) if rest else value})
    return config


def _differences(old: Table, new: Table, prefix: str = "") -> Iterator[tuple[str, Any, Any]]:
    for name in type(old).model_fields:
        before, after = getattr(old, name), getattr(new, name)
        if isinstance(before, Table):
            yield from _differences(before, after, f"{prefix}{name}.")
        elif before != after:
            yield prefix + name, before, after


def _describe(before: Any, after: Any) -> str:
    """Describe the change of one value. The result is empty if only the order of a list has changed."""
    if isinstance(after, float):
        return f"now {after:.15g}"
    if not isinstance(before, tuple | Mapping):
        return f"now {str(after).lower() if isinstance(after, bool) else after}"
    old, new = (one if isinstance(one, Mapping) else dict.fromkeys(one) for one in (before, after))
    groups = {
        "added": [name for name in new if name not in old],
        "removed": [name for name in old if name not in new],
        "changed": [name for name in new if name in old and old[name] != new[name]],
    }
    return "; ".join(f"{verb} {_listing(names)}" for verb, names in groups.items() if names)


def _listing(names: list[str]) -> str:
    more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(names[:MAX_LISTED]) + more
