"""Faults that the core once had, each put back as changed methods: false verdicts, and events lost in silence.

The simulator must find them by itself (test_old_faults.py). Not here: those of commands, of the extension and of
closing times, which it does not run. Each function takes pytest's MonkeyPatch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from broker.hub.gossip.forwarding import HeadTimers, Key
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.publication import Publication
from broker.protocol.topics.sequence import Sequences
from broker.protocol.topics.sequence_table import SequenceTable
from broker.protocol.topics.tracker import Tracker
from broker.spoke.topics.subscription import Subscription, combined_status

__all__ = ["FOUND"]

Patch = Callable[[pytest.MonkeyPatch], None]


def a_sequence_begins_where_its_swarm_is_first_heard(patch: pytest.MonkeyPatch) -> None:
    def first(self: Sequences[Any], key: Any, seq: int, now: float, *, new: bool = False) -> Tracker:
        return self._track(key, seq, now, heard=seq)

    patch.setattr(Sequences, "_track_first_seen", first)


def the_word_forgets_what_was_put_away(patch: pytest.MonkeyPatch) -> None:
    def verdict(self: Subscription) -> str:
        open = not self._owner.connected or bool(self.questions) or not self.placed or self._paused
        return combined_status(self.verdicts, Sequences[Any]().parked_summary, open=open, unsure=bool(self.why))

    patch.setattr(Subscription, "verdict", property(verdict))


def who_was_away_is_told_of_the_newest_authors_alone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SequenceTable, "all", lambda self: list(self.current.values()))


def complete_before_the_hub_has_said_a_word(patch: pytest.MonkeyPatch) -> None:
    def verdict(self: Subscription) -> str:
        open = not self._owner.connected or not self.placed or self._paused
        return combined_status(self.verdicts, self._sequences.parked_summary, open=open, unsure=bool(self.why))

    patch.setattr(Subscription, "verdict", property(verdict))


def an_author_lets_go_of_what_its_swarm_was_not_given(patch: pytest.MonkeyPatch) -> None:
    def at_once(what: Callable[[Publication], Any]) -> Callable[[Publication], Any]:
        def early(self: Publication) -> Any:
            given = self.gossiped_offline
            self.gossiped_offline = None if given is None else self.next_seq - 1
            found = what(self)
            self.gossiped_offline = given
            return found

        return early

    patch.setattr(Publication, "_evict_gossiped", at_once(Publication._evict_gossiped))
    patch.setattr(Publication, "full", property(at_once(Publication.full.fget)))  # type: ignore[attr-defined]


def acknowledgements_have_a_smaller_table(patch: pytest.MonkeyPatch) -> None:
    remember = TopicState.remember_publisher

    def few(self: TopicState, key: tuple[str, str], peer: int) -> None:
        remember(self, key, peer)
        while len(self.publishers) > 1:
            self.publishers.pop(next(iter(self.publishers)))

    patch.setattr(TopicState, "remember_publisher", few)


def a_number_is_for_authors_that_begin_later_too(patch: pytest.MonkeyPatch) -> None:
    told = Sequences.expect_starts

    def keeps(self: Sequences[Any]) -> None:
        base = self._base
        told(self)
        self._base = base or 0

    patch.setattr(Sequences, "expect_starts", keeps)


def what_comes_before_the_answer_is_taken(patch: pytest.MonkeyPatch) -> None:
    """One from the start begins beside one from now on."""
    patch.setattr(Subscription, "takes", lambda _subscription, _topic: True)


def a_first_answer_that_was_cut_off_counts(patch: pytest.MonkeyPatch) -> None:
    """The connection breaks before the hub's first word: the subscription is taken for one that comes back."""
    asks, asked = Subscription.asks, set[int]()

    def again(self: Subscription, *, exact: bool = False) -> tuple[Any, bool]:
        if id(self) in asked and not self.placed:
            return "start", False
        asked.add(id(self))
        return asks(self, exact=exact)

    patch.setattr(Subscription, "asks", again)


def an_unknown_author_is_taken_to_have_begun_since(patch: pytest.MonkeyPatch) -> None:
    """A subscription from now on, opened beside another one, gets all there ever was."""
    beginnings = TopicState.beginnings

    def silent(self: TopicState, since: Any, after: int | None = None, *, moved: bool = False) -> list[SequenceStart]:
        return [] if since is None and after is None else beginnings(self, since, after, moved=moved)

    patch.setattr(TopicState, "beginnings", silent)


def a_topic_that_made_room_was_never_there(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Watermarks, "on_topic_evicted", lambda self, channel: None)


def a_subscription_that_has_ended_goes_on_after_its_pause(patch: pytest.MonkeyPatch) -> None:
    def resume(self: Subscription) -> None:
        if len(self._unread) <= self._bound // 2:
            self._paused = False
            self._owner.resume(self, again=False)

    patch.setattr(Subscription, "_resume", resume)


def the_end_of_a_sequence_is_told_of_few_authors(patch: pytest.MonkeyPatch) -> None:
    moved = HeadTimers.on_event

    def few(self: HeadTimers, key: Key, seq: int, now: float, *, gossips: bool) -> list[tuple[Key, int]]:
        moved(self, key, seq, now, gossips=gossips)
        while len(self._known) > 1:
            del self._known[next(iter(self._known))]
        return []

    patch.setattr(HeadTimers, "on_event", few)
    patch.setattr(Watermarks, "broadcast", lambda self, *, swarms: (self.incarnation, self.advance()))


FOUND: dict[str, Patch] = {
    one.__name__: one
    for one in (
        a_sequence_begins_where_its_swarm_is_first_heard,
        the_word_forgets_what_was_put_away,
        who_was_away_is_told_of_the_newest_authors_alone,
        complete_before_the_hub_has_said_a_word,
        an_author_lets_go_of_what_its_swarm_was_not_given,
        acknowledgements_have_a_smaller_table,
        a_number_is_for_authors_that_begin_later_too,
        what_comes_before_the_answer_is_taken,
        a_first_answer_that_was_cut_off_counts,
        an_unknown_author_is_taken_to_have_begun_since,
        a_topic_that_made_room_was_never_there,
        a_subscription_that_has_ended_goes_on_after_its_pause,
        the_end_of_a_sequence_is_told_of_few_authors,
    )
}
