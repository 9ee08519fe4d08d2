"""Whose events a topic's ring has had, and how far each came: to refuse doubles, and to tell others what they missed.

A *source* is one (author, epoch). The newest `MAX_AUTHORS` are *current*: every subscriber is told of them. Of the
others those that have events in the ring are known as long as they have, and the newest `MAX_SILENT` of the rest.
Not here: the events (entries.py), and who reads them (ring.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Final, NamedTuple

from broker.protocol.topics.cursor import Source
from broker.protocol.topics.positions import RingSince, already_had

__all__ = ["MAX_AUTHORS", "MAX_SILENT", "AuthorLimits", "Authors"]

MAX_AUTHORS: Final = 1_024
"""About 1 KB each. Those without an event in the ring go first."""
MAX_SILENT: Final = 4_096
"""For who comes back and has less of them. Beyond it they are forgotten, and who may have missed them is told so."""

AT_ONCE: Final = 64
"""So many are forgotten together: who has to be told of it hears one word of them all."""

Key = tuple[str, str]


class AuthorLimits(NamedTuple):
    current: int
    silent: int
    at_once: int


class Authors:
    """``current``, by author and epoch, is in the order in which they were first heard.

    ``begun`` are those that begin above 1 and ``gone`` those that were forgotten: subscribers have to be told of both,
    and whoever does so empties them. ``forgot`` is the place of the newest event of all that were forgotten."""

    __slots__ = ("_others", "_silent", "begun", "current", "forgot", "forgotten", "gone", "limits")

    def __init__(self, limits: AuthorLimits | None = None) -> None:
        self.limits = limits or AuthorLimits(MAX_AUTHORS, MAX_SILENT, AT_ONCE)
        self.current: dict[Key, Source] = {}
        self._others: dict[Key, Source] = {}
        """With events in the ring."""
        self._silent: dict[Key, Source] = {}
        """Without."""
        self.begun: list[Source] = []
        self.gone: list[Source] = []
        self.forgot, self.forgotten = -1, 0

    def get(self, author: str, epoch: str) -> Source | None:
        key = author, epoch
        return self.current.get(key) or self._others.get(key) or self._silent.get(key)

    def admit(self, author: str, epoch: str, seq: int) -> Source:
        """Of one that is not current comes an event, or the first one, ``seq``."""
        if len(self.current) >= self.limits.current:
            key = next((key for key, one in self.current.items() if not one.indexes), next(iter(self.current)))
            self._put_away(key, self.current.pop(key))
        key = author, epoch
        source = self._others.pop(key, None) or self._silent.pop(key, None)
        if source is None:
            source = Source(author, epoch, seq)
            if seq > 1:
                self.begun.append(source)
        self.current[key] = source
        return source

    def emptied(self, source: Source) -> None:
        """Its last event has left the ring."""
        key = source.author, source.epoch
        if self._others.pop(key, None) is not None:
            self._put_away(key, source)

    def _put_away(self, key: Key, source: Source) -> None:
        if source.indexes:
            self._others[key] = source
            return
        self._silent[key] = source
        if len(self._silent) < self.limits.silent + self.limits.at_once:
            return
        for oldest in list(islice(self._silent, self.limits.at_once)):
            gone = self._silent.pop(oldest)
            self.gone.append(gone)
            self.forgot = max(self.forgot, gone.last)
        self.forgotten += self.limits.at_once

    def all(self) -> list[Source]:
        return [*self._silent.values(), *self._others.values(), *self.current.values()]

    def had(self, since: RingSince, *, kept: bool = False) -> dict[Source, int]:
        """Up to which number a seeker has each. Positions that do not name a silent one say nothing of it: it may have
        been silent before the seeker ever subscribed, and then it was not told of it. Of a ``kept`` topic its events
        are still to be had, so in doubt they are due."""
        sources = self.all()
        if isinstance(since, Mapping) and not kept:
            named = {(author, epoch) for author, (epoch, _) in since.items()}
            sources = [one for one in sources if (key := (one.author, one.epoch)) in named or key not in self._silent]
        return already_had(since, sources)
