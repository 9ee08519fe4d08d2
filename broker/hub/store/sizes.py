"""Finds the largest of a changing set of topics without visiting the others."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

__all__ = ["SizeIndex"]


class SizeIndex:
    """A set of topic names, ordered by size to within a factor of two. Every change takes constant time."""

    def __init__(self) -> None:
        self._classes: dict[str, int] = {}
        self._names: list[dict[str, None]] = [{} for _ in range(65)]
        """The names by the bit length of their size."""

    def __contains__(self, name: str) -> bool:
        return name in self._classes

    def __len__(self) -> int:
        return len(self._classes)

    def put(self, name: str, size: int) -> None:
        """Add a topic or update its size. A topic of size 0 is left out."""
        if self._classes.get(name) != (bits := size.bit_length()):
            self.discard(name)
            if size > 0:
                self._classes[name], self._names[bits][name] = bits, None

    def discard(self, name: str) -> bool:
        """Remove a topic, and return whether it was there."""
        if (bits := self._classes.pop(name, None)) is not None:
            del self._names[bits][name]
        return bits is not None

    def estimate_total(self) -> int:
        """Return the sum of the sizes, each rounded up to a power of two."""
        return sum(len(names) << bits for bits, names in enumerate(self._names))

    def largest_first(self) -> Iterator[str]:
        return chain.from_iterable(reversed(self._names))
