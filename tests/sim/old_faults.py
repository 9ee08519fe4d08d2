"""Past bugs that gave a false verdict, or lost, swapped or delayed events, each reintroduced by patching a method.

The simulator must find every one by itself (test_old_faults.py, test_outboxes.py, test_full_stores.py). Bugs in
commands, the extension and shutdown timing are not included, because the simulator does not run those. Each function
takes pytest's MonkeyPatch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from broker.hub.gossip.forwarding import HeadTimers, Key
from broker.hub.store import shortage
from broker.hub.topics.state import TopicState
from broker.hub.topics.watermarks import Watermarks
from broker.protocol.topics.handshake import Handshake
from broker.protocol.topics.outbox_queue import OutboxQueue
from broker.protocol.topics.outbox_window import OutboxWindow
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.publication import Publication
from broker.protocol.topics.sequence import Sequences
from broker.protocol.topics.sequence_table import SequenceTable
from broker.protocol.topics.verdict import combined_status
from broker.spoke.topics.publisher import Publisher
from broker.spoke.topics.stream import StreamSender
from broker.spoke.topics.subscription import Subscription
from tests.sim.mutations import rely_on_heads

__all__ = ["FOUND", "OF_FULL_STORES", "OF_OUTBOXES"]

Patch = Callable[[pytest.MonkeyPatch], None]


def a_sequence_starts_at_its_first_gossiped_event(patch: pytest.MonkeyPatch) -> None:
    receive = Subscription.receive_marked

    def receive_marked(self: Subscription, arrival: Any, now: float) -> None:
        if self.handshake.accepts(arrival.key[0]):
            self._sequences.begin(*arrival.key, arrival.first, now)
        receive(self, arrival, now)

    patch.setattr(Subscription, "receive_marked", receive_marked)


def the_verdict_ignores_parked_sequences(patch: pytest.MonkeyPatch) -> None:
    def status(self: Handshake[Any], *, connected: bool, paused: bool) -> str:
        pending, nothing = self.is_pending(connected=connected, paused=paused), Sequences[Any]().parked_summary
        return combined_status(self.verdicts(), nothing, pending=pending, unsure=bool(self.unknown_reason))

    patch.setattr(Handshake, "status", status)


def a_returning_subscriber_hears_only_of_current_publishers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SequenceTable, "all", lambda self: list(self.current.values()))


def the_verdict_is_complete_before_the_hub_has_replied(patch: pytest.MonkeyPatch) -> None:
    def is_pending(self: Handshake[Any], *, connected: bool, paused: bool) -> bool:
        return not connected or not self.has_start or paused

    patch.setattr(Handshake, "is_pending", is_pending)


def a_publisher_evicts_events_that_it_has_not_gossiped(patch: pytest.MonkeyPatch) -> None:
    def as_if_all_gossiped(method: Callable[[Publication], Any]) -> Callable[[Publication], Any]:
        def early(self: Publication) -> Any:
            given = self.gossiped_offline
            self.gossiped_offline = None if given is None else self.next_seq - 1
            found = method(self)
            self.gossiped_offline = given
            return found

        return early

    patch.setattr(Publication, "_evict_gossiped", as_if_all_gossiped(Publication._evict_gossiped))
    patch.setattr(Publication, "full", property(as_if_all_gossiped(Publication.full.fget)))  # type: ignore[attr-defined]


def acknowledgements_have_a_smaller_table(patch: pytest.MonkeyPatch) -> None:
    remember = TopicState.remember_publisher

    def few(self: TopicState, key: tuple[str, str], peer: int) -> None:
        remember(self, key, peer)
        while len(self.publishers) > 1:
            self.publishers.pop(next(iter(self.publishers)))

    patch.setattr(TopicState, "remember_publisher", few)


def a_numeric_since_also_applies_to_later_publishers(patch: pytest.MonkeyPatch) -> None:
    original = Sequences.expect_starts

    def expect_starts(self: Sequences[Any]) -> None:
        base = self._base
        original(self)
        self._base = base or 0

    patch.setattr(Sequences, "expect_starts", expect_starts)


def events_are_accepted_before_the_hub_has_replied(patch: pytest.MonkeyPatch) -> None:
    """A subscription from now on takes the history that was sent for a second subscription with ``since="start"``."""
    patch.setattr(Handshake, "accepts", lambda _handshake, _topic: True)


def an_unanswered_first_subscribe_counts_as_confirmed(patch: pytest.MonkeyPatch) -> None:
    """The connection breaks before the hub's first reply, and the subscription then asks for the whole history."""
    original, subscribed = Handshake.subscribe_position, set[Handshake[Any]]()

    def subscribe_position(self: Handshake[Any], **how: bool) -> tuple[Any, bool]:
        if self in subscribed and not self.has_start:
            return "start", False
        subscribed.add(self)
        return original(self, **how)

    patch.setattr(Handshake, "subscribe_position", subscribe_position)


def an_unlisted_publisher_is_assumed_to_be_new(patch: pytest.MonkeyPatch) -> None:
    """A subscription from now on that is opened beside another one receives the whole history."""
    beginnings = TopicState.beginnings

    def silent(self: TopicState, since: Any, after: int | None = None, **options: bool) -> list[SequenceStart]:
        return [] if since is None and after is None else beginnings(self, since, after, **options)

    patch.setattr(TopicState, "beginnings", silent)


def an_evicted_topic_leaves_no_trace(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Watermarks, "on_topic_evicted", lambda self, state: None)


def an_ended_subscription_resumes_after_its_pause(patch: pytest.MonkeyPatch) -> None:
    def resume(self: Subscription) -> None:
        if len(self._unread) <= self._bound // 2:
            self._paused = False
            self._owner.resume(self, again=False)

    patch.setattr(Subscription, "_resume_if_drained", resume)


def heads_are_announced_for_too_few_publishers(patch: pytest.MonkeyPatch) -> None:
    on_event = HeadTimers.on_event

    def few(self: HeadTimers, key: Key, seq: int, now: float) -> list[tuple[Key, int]]:
        on_event(self, key, seq, now)
        while len(self._known) > 1:
            del self._known[next(iter(self._known))]
        return []

    patch.setattr(HeadTimers, "on_event", few)
    rely_on_heads(patch)


FOUND: dict[str, Patch] = {
    one.__name__: one
    for one in (
        a_sequence_starts_at_its_first_gossiped_event,
        the_verdict_ignores_parked_sequences,
        a_returning_subscriber_hears_only_of_current_publishers,
        the_verdict_is_complete_before_the_hub_has_replied,
        a_publisher_evicts_events_that_it_has_not_gossiped,
        acknowledgements_have_a_smaller_table,
        a_numeric_since_also_applies_to_later_publishers,
        events_are_accepted_before_the_hub_has_replied,
        an_unanswered_first_subscribe_counts_as_confirmed,
        an_unlisted_publisher_is_assumed_to_be_new,
        an_evicted_topic_leaves_no_trace,
        an_ended_subscription_resumes_after_its_pause,
        heads_are_announced_for_too_few_publishers,
    )
}


def an_outbox_passes_a_topic_that_the_hub_has_not_answered(patch: pytest.MonkeyPatch) -> None:
    advance = OutboxQueue.advance

    def guessing(self: OutboxQueue, now: float, *args: Any, **options: Any) -> None:
        advance(self, now, *args, **options)
        if self._unsent and not (topic := self._topic_of(self._unsent[0])).is_answered:
            self.on_held(topic.name, "silence", now)
            advance(self, now, *args, **options)

    patch.setattr(OutboxQueue, "advance", guessing)


def a_publisher_passes_a_topic_that_the_hub_has_not_answered(patch: pytest.MonkeyPatch) -> None:
    def give_up(self: StreamSender) -> None:
        self._unanswered.clear()
        self._on_ready()

    patch.setattr(StreamSender, "_check_deadline", give_up)


def an_outbox_fills_the_line_with_its_backlog(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OutboxWindow, "admits", lambda *_: True)


def an_outbox_keeps_a_full_connection_from_draining(patch: pytest.MonkeyPatch) -> None:
    """A publisher that the connection has refused waits until that is half empty, but the outbox tops it up."""
    patch.setattr(Publisher, "is_congested", False)


def an_outbox_passes_a_waiting_key(patch: pytest.MonkeyPatch) -> None:
    is_passed = OutboxQueue._is_passed
    patch.setattr(
        OutboxQueue, "_is_passed", lambda self, topic, event, now: is_passed(self, topic, event._replace(key=None), now)
    )


OF_OUTBOXES: dict[Patch, str] = {
    an_outbox_passes_a_topic_that_the_hub_has_not_answered: "outbox order",
    a_publisher_passes_a_topic_that_the_hub_has_not_answered: "publisher order",
    an_outbox_fills_the_line_with_its_backlog: "late alarm",
    an_outbox_passes_a_waiting_key: "outbox order",
}
"""The bugs that need a scenario with outboxes, each with the check that must find it."""


def _change_ranks(patch: pytest.MonkeyPatch, change: Callable[[Any, list[Any]], list[Any]]) -> None:
    """Change the order in which a full store deletes. ``change`` gets the `Consumption` and the true order."""
    list_ranks = shortage._list_ranks
    patch.setattr(shortage, "_list_ranks", lambda *args: change(args[0], list_ranks(*args)))


def a_last_value_is_cut_like_history(patch: pytest.MonkeyPatch) -> None:
    def change(consumption: Any, order: list[Any]) -> list[Any]:
        return [shortage.Shortage(shortage.EVERYTHING, [consumption.spare.last], takes_last=True), *order]

    _change_ranks(patch, change)


def a_groups_backlog_outlasts_newest_files(patch: pytest.MonkeyPatch) -> None:
    _change_ranks(patch, lambda consumption, order: _with_backlog_after(consumption, order, "takes_files"))


def a_groups_backlog_outlasts_last_values(patch: pytest.MonkeyPatch) -> None:
    _change_ranks(patch, lambda consumption, order: _with_backlog_after(consumption, order, "takes_last"))


def _with_backlog_after(consumption: Any, order: list[Any], takes: str) -> list[Any]:
    """Return the order with the last rank that ``takes`` something just before the events that groups wait for."""
    moved = next(one for one in reversed(order) if getattr(one, takes))
    at = [one.rank for one in order].index([consumption.awaited.history])
    return [*order[:at], moved, *order[at:]]


OF_FULL_STORES: dict[Patch, str] = {
    a_last_value_is_cut_like_history: "last value",
    a_groups_backlog_outlasts_last_values: "last value",
    a_groups_backlog_outlasts_newest_files: "newest file",
}
"""The bugs that need a scenario with a full store, each with the check that must find it."""
