"""Decides whether a resume token belongs to the history of a store.

A store that is restored from a backup issues the same offsets again, for other events. So each run of the hub is an
*incarnation* with a random id, and the store records where each earlier one ended. A token that was issued beyond that
end comes from a history that the store no longer has.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple

from broker.protocol.groups.durability import hides_events
from broker.protocol.log.stamp import Stamp
from broker.protocol.log.token import Token

__all__ = ["MAX_INCARNATIONS", "Ended", "Incarnations"]

MAX_INCARNATIONS: Final = 1_000
"""Maximum number of ended incarnations that a store remembers. A token of an older one is not recognised."""


class Ended(NamedTuple):
    """An incarnation with its last head and version. ``rules`` are its durability rules if the next one had others."""

    id: int
    head: int
    version: int
    rules: Mapping[str, bool] | None


class Incarnations(NamedTuple):
    """The current incarnation of a store, and a bounded list of the earlier ones.

    Attributes:
        store: The id of the store's first incarnation.
        rules: By pattern, whether topics are stored now.
        forgot_rules: Whether the rules changed at the end of an incarnation that is no longer listed.
    """

    store: int
    current: int
    rules: Mapping[str, bool]
    ended: Sequence[Ended] = ()
    forgot_rules: bool = False

    @classmethod
    def begin(
        cls, saved: Mapping[str, Any] | None, new_id: int, head: int, version: int, rules: Mapping[str, bool]
    ) -> Incarnations:
        """Return a store's incarnations with a new one.

        Args:
            saved: The result of `record` in the previous incarnation, or None for a new store.
            new_id: A random 63-bit number.
            head: The offset at which the stored log ends.
            version: The store's version, which every commit of events raises.
            rules: By pattern, whether topics are stored from now on.
        """
        if not saved:
            return cls(new_id, new_id, rules)
        last = Ended(saved["current"], head, version, None if saved["rules"] == rules else saved["rules"])
        ended = [*map(Ended._make, saved["ended"]), last]
        forgot_rules = saved["forgot_rules"] or any(one.rules is not None for one in ended[:-MAX_INCARNATIONS])
        return cls(saved["store"], new_id, rules, ended[-MAX_INCARNATIONS:], forgot_rules)

    def record(self) -> dict[str, Any]:
        """Return the incarnations as JSON, to be stored before any token is issued."""
        return self._asdict() | {"ended": list(map(list, self.ended))}

    def check(
        self, token: Token, patterns: Sequence[str], head: int, version: int
    ) -> tuple[int | None, Literal["", "other_log", "restored", "rules"]]:
        """Return the offset at which a token resumes, and a key of `messages.REASONS` if its history is unknown.

        The offset is None if the token says nothing about this log. ``head`` and ``version`` are the store's now.
        """
        if token.store != self.store:
            return None, "other_log"
        if token.incarnation == self.current:
            return (token.offset, "") if token.issued <= version and token.offset <= head else (None, "restored")
        at = next((at for at, one in enumerate(self.ended) if one.id == token.incarnation), None)
        if at is None:
            return None, "restored"
        if token.issued > (ended := self.ended[at]).version or token.offset > ended.head:
            return min(token.offset, ended.head), "restored"
        return token.offset, "rules" if self._hid_events(patterns, at) else ""

    def maker_of(self, version: int) -> int:
        """Return the id of the incarnation that has brought the store to a version."""
        if not self.ended or version > self.ended[-1].version:
            return self.current
        return next(one.id for one in self.ended if version <= one.version)

    def find_fork(self, stamp: Stamp, head: int, version: int, *, may_vanish: bool) -> int | None:
        """Return an offset before which the log may be older than a stamp, or None if the store has reached the stamp.

        ``head`` and ``version`` are the store's now. With ``may_vanish``, an incarnation can be missing although its
        commits are not, as when a hub has written them again after a failover.
        """
        known = [*self.ended, Ended(self.current, head, version, None)]
        if maker := next((one for one in known if one.id == stamp.incarnation), None):
            return maker.head if stamp.version > maker.version else None
        if not self.ended:
            return 0
        # The hub has restarted since the copy was made, so the store cannot tell which of its runs the copy ended in.
        last = self.ended[-1]
        is_explained = may_vanish or len(self.ended) >= MAX_INCARNATIONS
        return None if is_explained and stamp.version <= last.version else last.head

    def ever_hid_events(self, patterns: Sequence[str]) -> bool:
        """Return whether a change of the retention rules may ever have kept matching events out of the log."""
        return self.forgot_rules or self._hid_events(patterns, 0)

    def _hid_events(self, patterns: Sequence[str], since: int) -> bool:
        rules = [*(one.rules for one in self.ended[since:] if one.rules is not None), self.rules]
        return any(hides_events(old, new, pattern) for old, new in pairwise(rules) for pattern in patterns)
