"""All subscriptions of a spoke: which patterns the hub is asked for, and who gets what arrives.

Patterns are counted by reference: the first subscription to a pattern asks the hub, the last one leaves. Not here: what
happens inside a subscription (subscription.py).
"""

from __future__ import annotations

import logging
import marshal
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

from broker import _gossip_ext as ext
from broker.errors import AccessDenied, FrameError, TopicError
from broker.events import Event
from broker.protocol.codec import decode_parts
from broker.protocol.messages import BeginMessage, HeadMessage, LostMessage, PendingMessage, SyncMessage
from broker.protocol.reports.sizes import parts_bytes
from broker.protocol.topics.handshake import CONFIRMED, HubWatermark
from broker.protocol.topics.patterns import PatternRefCounts, matches
from broker.protocol.topics.positions import SequenceStart
from broker.protocol.topics.sequence import MAX_REPAIR_REQUESTS, Repair
from broker.protocol.topics.trie import TopicTrie
from broker.protocol.wire import BEGIN, GROUPS_CAPABILITY, PENDING, SYNC, CloseCode
from broker.runtime.clock import Alarm, Clock, SystemClock
from broker.spoke.component import Component, ConnectedHub, HubRefusal
from broker.spoke.topics.observer import Observer
from broker.spoke.topics.subscription import Policy, Subscription

__all__ = ["SubscriptionManager"]

log = logging.getLogger("broker.spoke")

MAX_PATTERNS_PER_MESSAGE = 1_000
"""So that a subscribe fits in a frame, with its positions."""

STRICTNESS: tuple[Policy, ...] = ("disconnect", "drop_oldest", "block")

ASSUMED_MAX_BLOCK = 2.0
"""The default patience, in seconds, of a hub that does not announce its own."""

MAX_CACHED_ROUTES = 10_000
"""Topics whose subscriptions are remembered; beyond it the memory starts anew."""

MAX_RUN_EVENTS = 1_024
"""Events handled as one: enough that what is done once does not count, few beside a subscription's queue."""

MAX_REASON_CHARS = 16
"""Characters of the hub's word for a loss."""

SYNC_TIMEOUT = 300.0
"""Seconds that the answer to ``topic.sync`` is waited for: the megabytes ahead of it, on a link of 100 kbit/s."""

CHUNK_WAIT = 0.5
"""Seconds by which the repair of an event is postponed while its chunks arrive."""

REFUSAL_CODES = ("BAD_PATTERN", "RESERVED_TOPIC", "ACCESS_DENIED", "LIMIT")


async def _no_swarm(topic: str) -> None:
    raise TopicError(f"{topic}: this spoke does not gossip", code="NO_SWARM")


class SubscriptionManager(Component):
    """``send`` hands the hub a control message, which it hears unless the connection ends. The owner of every
    subscription here. ``swarm`` returns when the swarm of a topic is heard; ``ask_members`` asks others than the hub
    for a hole; ``arriving`` names topic, author, epoch and number of the events whose chunks are arriving.

    What is missing may be waiting in a queue on the way. So before holes are asked for or given up, the hub is sent
    ``topic.sync``, which it answers behind all that it has sent. No event is sent twice or counts as lost for being
    late.
    """

    def __init__(
        self,
        send: Callable[[str, Any], None],
        clock: Clock = SystemClock(),  # noqa: B008 - it has no state
        *,
        swarm: Callable[[str], Awaitable[None]] = _no_swarm,
        ask_members: Callable[[Repair], bool] = lambda _hole: False,
        arriving: Callable[[], Iterable[tuple[str, str, str, int]]] = tuple,
    ) -> None:
        self._arriving = arriving
        self._send, self.clock, self.swarm, self.ask_members = send, clock, swarm, ask_members
        self._all: dict[Subscription, None] = {}
        self._count = 0
        self._by_pattern: dict[str, dict[Subscription, None]] = {}
        """Who wants a pattern."""
        self._patterns = TopicTrie()
        """The same patterns."""
        self._paused: set[str] = set()
        """Patterns that the hub was told to pause."""
        self._with_gaps: dict[Subscription, None] = {}
        """Subscriptions that may have holes."""
        self._references = PatternRefCounts()
        self._routes: dict[str, list[Subscription]] = {}
        self._datagram_routes: dict[str, list[Subscription]] = {}
        self._to_wake: dict[Subscription, None] = {}
        self._alarm = Alarm(clock, self._on_repair_timer)
        self._connected = self._hub_reports_starts = self._hub_has_last_values = self._hub_syncs = False
        self._sync_deadline: float | None = None
        """Set while the answer to ``topic.sync`` is awaited."""
        self._hub = ""
        self._request_count = 0
        self._requests: dict[str, Subscription] = {}
        """By their tags, what the hub has still to answer."""
        self._listed_so_far: dict[str, set[tuple[str, str, str]]] = {}
        """The sequences that answers in parts have named so far."""
        self.controls = {
            "topic.begin": self.on_begin,
            "topic.head": self.on_head,
            "topic.lost": self.on_lost,
            PENDING: self._on_pending,
            SYNC: self._on_sync,
        }
        self.frame_bytes = 1_048_576
        """What the hub takes in one message."""
        self._max_event_bytes = math.inf
        self._hub_max_block = ASSUMED_MAX_BLOCK
        self.received = self.repairs = 0
        self.observer = Observer()
        self.repair_delays: dict[str, float] = {}
        """By topic, of those in whose swarm this spoke is: seconds before a gap is asked for."""

    # The owner's side of a subscription.

    @property
    def connected(self) -> bool:
        return self._connected

    def begin(self, subscription: Subscription) -> None:
        if subscription in self._all:
            raise RuntimeError("this subscription has begun already")
        taken: list[str] = []
        try:
            for pattern in subscription.patterns:
                self._references.add(pattern)
                taken.append(pattern)
        except TopicError:
            for pattern in taken:
                self._references.remove(pattern)
            raise
        self._count += 1
        subscription.attach(str(self._count), self.observer)
        self._all[subscription] = None
        for pattern in subscription.patterns:
            if pattern not in self._by_pattern:
                self._by_pattern[pattern] = {}
                self._patterns.add(pattern)
            self._by_pattern[pattern][subscription] = None
        self._clear_routes()
        if self._connected:
            # Also for patterns that the hub knows already: where it begins is its own matter.
            self._subscribe_from_position(subscription)

    def end(self, subscription: Subscription) -> None:
        if subscription not in self._all:
            return
        self.observer.on_end((one.topic, one.author, one.epoch) for one in subscription.verdicts)
        del self._all[subscription]
        for tag in subscription.handshake.cancel_requests():
            del self._requests[tag]
        self._with_gaps.pop(subscription, None)
        self._to_wake.pop(subscription, None)
        self._clear_routes()
        for pattern in subscription.patterns:
            del self._by_pattern[pattern][subscription]
            if not self._by_pattern[pattern]:
                del self._by_pattern[pattern]
                self._patterns.remove(pattern)
        last = [pattern for pattern in subscription.patterns if self._references.remove(pattern)]
        self._paused.difference_update(last)
        if last and self._connected:
            self._send("__unsubscribe", {"topics": last})
        self._update_pauses([pattern for pattern in subscription.patterns if pattern in self._by_pattern])

    def resubscribe(self, subscription: Subscription) -> None:
        if self._connected:
            self._subscribe_from_position(subscription)

    def pause(self, subscription: Subscription) -> None:
        self._update_pauses(subscription.patterns)

    def resume(self, subscription: Subscription, *, again: bool) -> None:
        if again and self._connected:
            self._subscribe_from_position(subscription, exact=True)
        else:
            self._update_pauses(subscription.patterns, subscription)
        self._with_gaps[subscription] = None
        self._schedule_repairs()

    def _update_pauses(self, patterns: Iterable[str], resumed: Subscription | None = None) -> None:
        """The hub pauses a pattern while all that want it are paused: a program that is slow to read one subscription
        does not miss anything in another. ``resumed`` is told what was held back for it."""
        if not self._connected:
            return
        wanted = {pattern: all(one.paused for one in self._by_pattern[pattern]) for pattern in patterns}
        pause = [pattern for pattern, full in wanted.items() if full and pattern not in self._paused]
        resume = [pattern for pattern, full in wanted.items() if not full and pattern in self._paused]
        self._paused.update(pause)
        self._paused.difference_update(resume)
        if pause:
            self._send("topic.pause", {"topics": pause})
        if resume and resumed is not None and self._hub_reports_starts:
            self._send_request(resumed, "topic.resume", {"topics": resume})
        elif resume:
            self._send("topic.resume", {"topics": resume})

    def on_refusal(self, complaint: HubRefusal) -> None:
        """The hub does not take a pattern: nothing would ever come, so those who wait for it are told."""
        code, message, pattern, action = complaint
        if code not in REFUSAL_CODES or action not in (None, "subscribe"):
            return
        text = f"the hub does not take the subscription to {pattern!r}: {message}"
        error = AccessDenied(text) if code == "ACCESS_DENIED" else TopicError(text, code=code)
        for subscription in list(self._by_pattern.get(pattern, ())):
            self.end(subscription)
            subscription.finish(error)

    async def leave(self) -> None:
        for subscription in list(self._all):
            subscription.finish(None)

    def verdict_counts(self) -> dict[str, int]:
        """Sequences of all subscriptions by the first part of their verdict's word."""
        found: dict[str, int] = {}
        for subscription in self._all:
            for verdict in subscription.verdicts:
                word = verdict.status.partition("(")[0]
                found[word] = found.get(word, 0) + 1
        return found

    # What the link tells.

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self.frame_bytes, self._hub_has_last_values = (
            hub.max_frame_bytes,
            GROUPS_CAPABILITY in hub.registration.capabilities,
        )
        self._hub_syncs = SYNC in hub.registration.capabilities
        self._max_event_bytes = hub.max_event_bytes or math.inf
        self._hub_max_block = ASSUMED_MAX_BLOCK if hub.registration.max_block is None else hub.registration.max_block
        self.resubscribe_all(hub.node_id, begins=BEGIN in hub.registration.capabilities)

    def resubscribe_all(self, hub: str = "", *, begins: bool = False) -> None:
        """Subscribes again, from where each subscription is. ``begins``: this hub says where sequences begin."""
        self._connected, self._hub, self._hub_reports_starts = True, hub, begins
        self._paused.clear()
        self._requests.clear()
        self._listed_so_far.clear()
        now = self.clock.monotonic()
        for subscription in list(self._all):
            subscription.handshake.on_connected()
            if subscription.handshake.has_start:
                subscription.resumed(now, anew=True)
            self._subscribe_from_position(subscription)
        self._update_pauses([pattern for one in self._all if one.paused for pattern in one.patterns])
        self._with_gaps.update(self._all)
        self._schedule_repairs()

    def on_hub_disconnected(self) -> None:
        self._connected, self._sync_deadline = False, None
        self._alarm.cancel()
        self._with_gaps.update(self._all)
        self._schedule_repairs()

    def on_event(self, event: Event, frames: list[bytes], at: int) -> int:
        """The event of ``frames[at]``, together with those after it that go on in its sequence: the extension finds
        them, and they are read as one text, without what they all say. Returns how many frames that took."""
        topic, detail, meta = event
        route, now = self._routes.get(topic) or self._route(topic), self.clock.monotonic()
        size, limit = len(frames[at]), self._max_event_bytes
        if meta is not None and "author" in meta:
            author, epoch, seq = meta["author"], meta.get("epoch"), meta.get("seq")
            if type(author) is not str or type(epoch) is not str or type(seq) is not int or seq < 1:
                raise FrameError(f"an event of {topic} has a malformed meta", close_code=CloseCode.BAD_MESSAGE)
        else:
            author, epoch, seq = "", "", 0
        for subscription in route:
            self._to_wake[subscription] = None
        if size > limit:
            for subscription in route:
                subscription.skip_too_large(topic, author, epoch, seq, now)
            return 1
        events: Sequence[Event] = [event]
        if not seq:
            for subscription in route:
                subscription.receive_unplaced(topic, detail if subscription is route[0] else _copy(detail), now)
        else:
            if at + 1 < len(frames):
                parts = ext.run_parts(frames, at, at + MAX_RUN_EVENTS, (topic, author, epoch), seq)
                if parts[0] > 1 and (limit == math.inf or max(map(len, frames[at : at + parts[0]])) <= limit):
                    with suppress(FrameError):  # one is no JSON: it is met in its turn, after those before it
                        events = decode_parts(parts, topic, author, epoch, seq, Event)
                        size = parts_bytes(topic, seq, parts)
            self.observer.on_events((topic, author, epoch), events, size, now)
            for subscription in route:
                subscription.receive(
                    topic, author, epoch, seq, events if subscription is route[0] else _copy_events(events), now, size
                )
        count = len(events)
        self.received += count
        return count

    def on_datagram(self, event: Event) -> None:
        """An event without a place in a sequence."""
        for subscription in (route := self._datagram_route(event.type)):
            subscription.receive_datagram(event if subscription is route[0] else _copy_events([event])[0])
            self._to_wake[subscription] = None

    def wants(self, topic: str) -> bool:
        return bool(self._route(topic))

    def matching(self, topic: str) -> Sequence[Subscription]:
        """Return the subscriptions that receive a topic's sequenced events."""
        return self._route(topic)

    def on_gossip(
        self,
        topic: str,
        author: str,
        epoch: str,
        seq: int,
        events: Sequence[Event],
        now: float | None = None,
        *,
        size: int = 0,
    ) -> None:
        """Events of the topic's swarm that follow each other in one sequence. Of one that is not placed yet they may
        be: it knows of them then. ``size``: their bytes as frames of a stream."""
        now = self.clock.monotonic() if now is None else now
        self.received += len(events)
        self.observer.on_events((topic, author, epoch), events, size, now, gossip=True)
        for subscription in (route := self._route(topic)):
            if subscription.handshake.phase is CONFIRMED or subscription.handshake.accepts(topic):
                subscription.receive(
                    topic, author, epoch, seq, events if subscription is route[0] else _copy_events(events), now, size
                )
            else:
                subscription.announced(topic, author, epoch, seq + len(events) - 1, now=now)
            self._to_wake[subscription] = None

    def on_swarm_head(self, topic: str, author: str, epoch: str, seq: int) -> None:
        """The newest number of a sequence, as its swarm says; also of an event that is to be had by stream alone."""
        now = self.clock.monotonic()
        for subscription in self._route(topic):
            subscription.announced(topic, author, epoch, seq, now=now)
            self._to_wake[subscription] = None

    def switch_to_stream(self, topic: str) -> None:
        """From here on the topic comes by stream alone: the hub goes on from what is known here."""
        if not self._connected:
            return
        now = self.clock.monotonic()
        for subscription in self._route(topic):
            patterns = [pattern for pattern in subscription.patterns if matches(pattern, topic)]
            if subscription.handshake.has_start:
                subscription.resumed(now, anew=False)
            self._subscribe_from_position(subscription, patterns, exact=True)
            self._with_gaps[subscription] = None
            if subscription.paused:
                self._update_pauses(patterns)
        self._schedule_repairs()

    def on_begin(self, detail: Any) -> None:
        """Where sequences begin and how far they are, or a mark, or both: for everybody, or as the answer to the
        question of one subscription."""
        said = BeginMessage.read(detail)
        rows, tag, mark = said.at or [], said.tag, None if said.mark is None else HubWatermark(self._hub, *said.mark)
        now = self.clock.monotonic()
        asker = self._requests.get(tag) if tag else None
        if tag and asker is None:
            return  # it has ended meanwhile
        if said.gap:
            affected = self._all if said.topics is None else [one for of in said.topics for one in self._matching(of)]
            for subscription in affected if asker is None else [asker]:
                subscription.handshake.on_unknown_history(said.gap)
        for row in rows:
            topic, beginning = row[0], SequenceStart(*row[1:])
            for subscription in self._route(topic):
                if asker is None or asker is subscription:
                    subscription.listed(topic, beginning, now, answer=asker is not None, asked=said.asked)
                    self._with_gaps[subscription] = None
        if asker is not None:
            named = self._listed_so_far.setdefault(tag, set())
            named.update((topic, author, epoch) for topic, author, epoch, *_ in rows)
            if not said.more:
                self._finish_request(asker, tag, mark, now, gap=said.gap is not None)
        if mark is not None and said.at is None:
            for subscription in self._all:
                subscription.sent(mark, now)
            self._with_gaps.update(self._all)
        self._schedule_repairs()

    def _finish_request(
        self, asker: Subscription, tag: str, mark: HubWatermark | None, now: float, *, gap: bool
    ) -> None:
        if mark is None:
            raise FrameError("topic.begin: an answer has a mark", close_code=CloseCode.BAD_MESSAGE)
        del self._requests[tag]
        asker.handshake.close_request(tag)
        asker.answered(mark, self._listed_so_far.pop(tag), now, gap=gap)
        self._to_wake[asker] = None

    def on_head(self, detail: Any) -> None:
        """Of a hub that does not say where sequences begin."""
        if self._hub_reports_starts:
            return
        said, now = HeadMessage.read(detail), self.clock.monotonic()
        for subscription in self._route(said.topic):
            if said.tag in (None, subscription.tag):  # else the answer to another one, which may begin elsewhere
                subscription.head(said.topic, said.author, said.epoch, said.seq, baseline=said.baseline, now=now)
                self._with_gaps[subscription] = None
        self._schedule_repairs()

    def on_lost(self, detail: Any) -> None:
        said, now = LostMessage.read(detail), self.clock.monotonic()
        for subscription in self._route(said.topic):
            subscription.lost(*said.range, now, (said.why or "")[:MAX_REASON_CHARS])
            self._to_wake[subscription] = None

    def _on_pending(self, detail: Any) -> None:
        gap = PendingMessage.read(detail).range
        for subscription in self._route(gap.topic):
            subscription.on_pending(gap)

    def on_batch(self) -> None:
        """After each batch from the network: readers wake once, holes are asked for once."""
        if self._to_wake:
            for subscription in self._to_wake:
                subscription.wake()
                if subscription.next_due() is not None:
                    self._with_gaps[subscription] = None
            self._to_wake.clear()
            self._schedule_repairs()

    # Inside.

    def _subscribe_from_position(
        self, subscription: Subscription, some: Iterable[str] | None = None, *, exact: bool = False
    ) -> None:
        """Subscribes from where it is, or where it is to begin. ``some``: of its patterns; all of them if not given."""
        if (
            subscription.since == "last"
            and not self._hub_has_last_values
            and not (self._hub_reports_starts and subscription.handshake.has_start)
        ):
            self.end(subscription)
            subscription.finish(TopicError("this hub knows no last values; it takes a newer one", code="NOT_KEPT"))
            return
        if self._hub_reports_starts:
            since, again = subscription.handshake.subscribe_position(exact=exact)
            self._subscribe(subscription, {"since": since, "again": again}, some)
            return
        begun = subscription.handshake.has_start
        subscription.handshake.on_legacy_hub()
        # Who had heard of nobody from now on is due all that anybody sent meanwhile.
        positions = subscription.known(self.frame_bytes // 2) if begun else {}
        self._subscribe(subscription, {"since": positions or subscription.since if begun else subscription.since}, some)

    def _send_request(self, subscription: Subscription, type: str, detail: dict[str, Any]) -> None:
        """Says what the hub answers."""
        tag = subscription.tag
        if self._hub_reports_starts:
            self._request_count += 1
            tag = f"{tag}:{self._request_count}"
            self._requests[tag] = subscription
            subscription.handshake.open_request(tag, detail["topics"])
        self._send(type, {**detail, "tag": tag})

    def _subscribe(self, subscription: Subscription, more: dict[str, Any], some: Iterable[str] | None) -> None:
        wanted = subscription.patterns if some is None else tuple(some)
        self._paused.difference_update(wanted)  # the hub takes a subscribe for a resume
        groups: dict[tuple[Policy, float | None], list[str]] = {}
        for pattern in wanted:
            groups.setdefault(self._options(pattern), []).append(pattern)
        for (policy, patience), patterns in groups.items():
            options = {"policy": policy} if patience is None else {"policy": policy, "patience": patience}
            for first in range(0, len(patterns), MAX_PATTERNS_PER_MESSAGE):
                topics = patterns[first : first + MAX_PATTERNS_PER_MESSAGE]
                self._send_request(subscription, "__subscribe", {"topics": topics, **options, **more})

    def _options(self, pattern: str) -> tuple[Policy, float | None]:
        """Return the strictest policy and patience among a pattern's subscriptions: the hub keeps only one of each.
        A patience of None is the hub's default."""
        default = self._hub_max_block
        return max(
            ((one.policy, one.patience) for one in self._by_pattern[pattern]),
            key=lambda options: (STRICTNESS.index(options[0]), default if options[1] is None else options[1]),
        )

    def _route(self, topic: str) -> list[Subscription]:
        if (route := self._routes.get(topic)) is not None:
            return route
        if len(self._routes) >= MAX_CACHED_ROUTES:
            self._routes.clear()
        route = self._routes[topic] = [one for one in self._matching(topic) if not one.only_datagrams]
        return route

    def _datagram_route(self, topic: str) -> list[Subscription]:
        if (route := self._datagram_routes.get(topic)) is not None:
            return route
        if len(self._datagram_routes) >= MAX_CACHED_ROUTES:
            self._datagram_routes.clear()
        route = self._datagram_routes[topic] = list(self._matching(topic))
        return route

    def _matching(self, topic: str) -> dict[Subscription, None]:
        return {one: None for pattern in self._patterns.patterns_matching(topic) for one in self._by_pattern[pattern]}

    def _clear_routes(self) -> None:
        self._routes.clear()
        self._datagram_routes.clear()

    def _schedule_repairs(self) -> None:
        """One timer for the hole that is due first; the trackers space the askings. Without a hub the members of a
        topic's swarm can be asked, if there is one."""
        if not self._with_gaps or not (self._connected or self.repair_delays):
            return
        if self._sync_deadline is not None:
            self._alarm.set(self._sync_deadline)
            return
        due: float | None = None
        for subscription in list(self._with_gaps):
            if (next_due := subscription.next_due()) is None:
                self._with_gaps.pop(subscription, None)
            elif due is None or next_due < due:
                due = next_due
        self._alarm.set(due)

    def _on_repair_timer(self) -> None:
        now = self.clock.monotonic()
        if self._sync_deadline is not None:
            if now >= self._sync_deadline:
                self._request_repairs()
        elif not (self._connected and self._hub_syncs):
            self._request_repairs()
        elif self._is_repair_due(now):
            self._sync_deadline = now + SYNC_TIMEOUT
            self._send(SYNC, {})
        self._schedule_repairs()

    def _on_sync(self, detail: Any) -> None:
        SyncMessage.read(detail)
        if self._sync_deadline is not None:
            self._request_repairs()
            self._schedule_repairs()

    def _is_repair_due(self, now: float) -> bool:
        for topic, author, epoch, seq in self._arriving():
            for subscription in self._route(topic):
                subscription.postpone(topic, author, epoch, seq, now + CHUNK_WAIT)
        return any((due := one.next_due()) is not None and due <= now for one in self._with_gaps)

    def _request_repairs(self) -> None:
        now, self._sync_deadline = self.clock.monotonic(), None
        asked: dict[Repair, None] = {}
        for subscription in list(self._with_gaps):
            if len(asked) < MAX_REPAIR_REQUESTS:  # the hub has room for twice as many; the others are due at once again
                asked.update(dict.fromkeys(subscription.wanted(now)))
            subscription.wake()  # what is given up settles it
        for hole in asked:
            if not self._connected:
                self.repairs += self.ask_members(hole)
            else:
                self.repairs += 1
                self._send("topic.repair", hole.to_json())


def _copy_events(events: Sequence[Event]) -> list[Event]:
    """For a further subscription: what one reader changes in them, another does not see."""
    return [Event(*fields) for fields in _copy([tuple(event) for event in events])]


def _copy(value: Any) -> Any:
    """Of what was JSON. It may be nested deeper than orjson writes, or than `copy.deepcopy` goes."""
    return marshal.loads(marshal.dumps(value))
