"""Resolves arguments that have a current name and an older one."""

from __future__ import annotations

from typing import TypeVar

__all__ = ["resolve_alias"]

T = TypeVar("T")


def resolve_alias(name: str, value: T | None, alias: str, alias_value: T | None) -> T | None:
    """Return the value of an argument that has two spellings, or None if it was given under neither."""
    if value is not None and alias_value is not None and value != alias_value:
        raise ValueError(f"{name}={value!r} conflicts with its alias {alias}={alias_value!r}; pass only {name}")
    return alias_value if value is None else value
