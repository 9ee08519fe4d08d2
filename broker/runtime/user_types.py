"""Loads pydantic when a program first uses a type of its own (docs/decisions/0043)."""

from __future__ import annotations

import logging  # noqa: F401 - so that a fork takes its lock, which imports need, only after IMPORT_LOCK
import threading
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from pydantic_core import ValidationError

from broker.protocol.values import describe_validation_error, validate_value
from broker.runtime import system

if TYPE_CHECKING:
    from pydantic import TypeAdapter

__all__ = ["IMPORT_LOCK", "convert_to"]

T = TypeVar("T")

IMPORT_LOCK: Final = threading.RLock()
"""Held while pydantic is imported or builds a schema, which imports more of it, and while a schema is first used.

A fork waits for this lock. Otherwise the child would wait for ever for a half-imported module, or for a constant that
pydantic-core was initialising.
"""
system.register_at_fork(
    before=IMPORT_LOCK.acquire, after_in_parent=IMPORT_LOCK.release, after_in_child=IMPORT_LOCK.release
)


def convert_to(kind: type[T], value: Any) -> T:
    """Convert a decoded JSON value to ``kind``, which may be any type that pydantic supports. Raises ValueError."""
    try:
        if cached := _adapter_slot(cast("Any", kind)):
            return cast("T", validate_value(cached[0], value))
        with IMPORT_LOCK:
            from pydantic import TypeAdapter

            cached.append(TypeAdapter(kind))
            return cast("T", validate_value(cached[0], value))
    except ValidationError as error:
        name = getattr(kind, "__name__", None) or str(kind)
        raise ValueError(f"{value!r:.60} is not a valid {name}: {describe_validation_error(error)}") from None


@lru_cache(maxsize=1_024)
def _adapter_slot(_kind: Any) -> list[TypeAdapter[Any]]:
    """Return the list that caches a type's adapter. Creating one takes a thousand times as long as using it."""
    return []
