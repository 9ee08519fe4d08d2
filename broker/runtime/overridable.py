"""A property that a program can replace with an attribute of its own.

Programs keep their own state on library objects and their subclasses. A read-only property that a later release adds
under the same name would break them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

__all__ = ["overridable"]

if TYPE_CHECKING:
    overridable = property
else:

    class overridable(property):
        """Like ``property``, but a value that is assigned to the attribute hides the computed one."""

        def __init__(self, compute: Callable[[Any], Any]) -> None:
            super().__init__(compute)
            self._name = compute.__name__

        def __get__(self, instance: object, owner: type | None = None) -> Any:
            if instance is not None and self._name in vars(instance):
                return vars(instance)[self._name]
            return super().__get__(instance, owner)

        def __set__(self, instance: object, value: object) -> None:
            vars(instance)[self._name] = value

        def __delete__(self, instance: object) -> None:
            if self._name not in vars(instance):
                raise AttributeError(self._name)
            del vars(instance)[self._name]
