"""Limits ``help()`` and the API reference to the members of a class that are meant for programs."""

from __future__ import annotations

from abc import ABCMeta

__all__ = ["Listed"]


class Listed(ABCMeta):
    """The type of a class whose ``dir()`` has only the public names in its ``_for_programs``.

    Releases have exposed the members that only the spoke uses, so those cannot get an underscore. They keep working,
    and unlike a ``__getattr__`` that forwards them, this does not slow down access to attributes.
    """

    _for_programs: tuple[str, ...]

    def __dir__(cls) -> list[str]:
        return [name for name in super().__dir__() if name.startswith("_") or name in cls._for_programs]
