"""Issues *watermarks*: hub-wide resume positions, which let a subscriber reconnect without guessing what it has missed.

A watermark is a hub-wide counter. A subscriber that holds one has been told of every event before it. The reply to each
subscribe request carries one, and while its topics have events, a subscriber that is caught up gets a new one each
second. A reconnecting subscriber sends its watermark and is told of the sequences that have had events since. If the
hub has forgotten some of them, it reports unknown history (the ``gap`` field of ``topic.begin``).

An old watermark is as good as a new one while the subscriber's topics are idle, unless the hub forgets which topics had
the events since. A restart does that to topics that are not durable, and so does the eviction of many topics.

history/losses.py knows what the hub has forgotten, and in which incarnation of its history a watermark is valid.

A client without ``topic.begin`` sends its position in each sequence instead, and topics.py answers with ``topic.head``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from broker.hub.cluster_state import Cluster
from broker.hub.history.losses import Losses, LossListener
from broker.hub.store.shared_store import SharedStore
from broker.hub.store.topic_store import TopicStore
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.registry import TopicRegistry
from broker.hub.topics.requests import SubscribeRequest
from broker.hub.topics.state import TopicState
from broker.protocol.chunks import MORE, split_message
from broker.protocol.codec import encode
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.patterns import SubscriptionTable
from broker.protocol.topics.positions import BACKLOG_KEY, WATERMARKS_KEY, RingSince, SequenceStart, compact_entry
from broker.protocol.topics.retention import all_durable
from broker.runtime.clock import Clock

__all__ = ["SharedWatermarks", "Watermarks"]

WATERMARK_INTERVAL: Final = 1.0
"""Seconds between the resume positions (watermarks) that the hub sends to subscribers. Up to this much of a stream is
sent twice after a connection breaks."""
IDLE_WATERMARK_INTERVAL: Final = 300.0
"""Seconds between the watermarks for a subscriber whose topics are durable and have had no event."""
MAX_WATERMARK_RATE: Final = 500
"""The most periodic watermarks that the hub sends per second. With more subscribers their interval grows, or they would
double the packets of a slow broadcast."""
INTERVALS_PER_SWARM_WATERMARK: Final = 10
"""How many times less often gossip subscribers are sent a resume position (watermark) than stream subscribers, who get
one every `WATERMARK_INTERVAL`.

Gossip subscribers need each publisher's newest sequence number with it, because the hub cannot see what they have
received.
"""
MAX_SWARM_ROWS: Final = 1_000
"""Maximum number of a topic's publishers whose newest sequence numbers are sent to gossip subscribers together with a
resume position (watermark). If more have changed, those subscribers keep their old watermark."""
MAX_PENDING_TAGS: Final = 1_000
"""Maximum number of one subscriber's requests, identified by tag, that wait for a notification that it has caught up.
The oldest is dropped, since the spoke no longer waits for it."""


Listed = dict[TopicState, list[RingSequence]]


class StartPosition(NamedTuple):
    """Where in one topic's events a subscriber starts or resumes.

    Attributes:
        since: The requested start, in the form that the topic's ring buffer accepts.
        after: If given, a position in the topic's log before which the subscriber knows all events. It corresponds to
            ``watermark``, or without one is the position of the topic's last event.
        push: Whether the hub sends the events from ``after`` on. Otherwise the subscriber requests them.
        watermark: The value of the hub-wide resume counter that the subscriber resumes from, if any.
    """

    since: RingSince
    after: int | None = None
    push: bool = True
    watermark: int | None = None

    def beginnings(
        self, state: TopicState, *, changed_only: bool = False, among: Sequence[RingSequence] | None = None
    ) -> list[SequenceStart]:
        if self.after is not None and self.watermark is None:
            return state.beginnings_from_last(self.after, among)
        return state.beginnings(self.since, self.after, changed_only=changed_only, among=among)


def _may_have_returned(state: TopicState, start: SequenceStart) -> bool:
    """Return whether a sequence seems to start above 1, perhaps only because the hub had forgotten it. The store would
    then have earlier events."""
    sequence = state.ring.sequences.get(start.publisher, start.epoch)
    return start.first > 1 and (sequence is None or start.first <= sequence.first)


class Watermarks(LossListener):
    """Issues the watermarks that a hub sends to subscribers, and builds the replies to subscribe requests.

    ``max_frame_bytes`` limits each chunk of a reply.
    """

    def __init__(
        self,
        node_id: str,
        registry: TopicRegistry,
        lagging: LaggingSubscribers,
        subscriptions: SubscriptionTable,
        store: TopicStore,
        losses: Losses,
        cluster: Cluster,
        max_frame_bytes: int,
        clock: Clock,
    ) -> None:
        self._node_id = node_id
        self._max_frame_bytes = max_frame_bytes
        self._clock = clock
        self._registry = registry
        self._lagging = lagging
        self._subscriptions = subscriptions
        self._store = store
        self._losses = losses
        self._cluster = cluster
        self._number = losses.saved_watermark
        self._evicting: dict[TopicState, list[SequenceStart]] = {}
        """The evicted topics whose deletion is not committed yet, each with its publishers' last sequence numbers. A
        crash would bring their events back, so a new subscriber is told that it begins after them."""
        self.awaiting_catch_up: dict[int, dict[str, None]] = {}
        """The connections that wait to be told when they have caught up on past events, each with the tags that
        identify its requests."""
        self._sent_at = self._clock.monotonic()
        self._intervals = 0.0
        self._any_stale = False
        """Whether a subscriber in ``_owed`` has not yet been sent the hub's current watermark."""
        self._owed: set[int] = set()
        """The subscribers that get the next periodic watermark."""
        self._owed_topics: set[TopicState] = set()
        """The topics whose subscribers get it too. Only `broadcast` visits those, so that a subscribe does not."""
        self._always_owed: set[int] = set()
        """The subscribers of topics that are not durable."""
        self._all_due: float | None = None
        """When all subscribers get a watermark, if any has been left out."""
        losses.add_listener(self)

    # The counter.

    @property
    def number(self) -> int:
        """The newest resume position (watermark) that any subscriber may have been sent."""
        return self._number

    def advance(self) -> int:
        """Return the hub's current resume position (watermark), incrementing it first if any topic has had new events.
        Events that have not been sent to subscribers yet come after it."""
        if self._registry.changed:
            self._issue(self._number + 1)
        return self._number

    def _issue(self, number: int) -> None:
        self._owed_topics.update(self._registry.changed)
        self._number = number
        self._registry.add_watermark(number)

    def _owe_subscribers(self, states: set[TopicState]) -> None:
        for state in self._owed_topics & states:
            self._owed.update(state.fan_out_set.members(), state.lagging, state.gossip_subscribers)
            self._owed_topics.remove(state)

    def on_topic_evicted(self, state: TopicState) -> None:
        """Record that an evicted topic's events are gone, so that subscribers resuming from before them are told that
        they may have missed some. The topic may have been evicted before, and have had no event since."""
        self.advance()
        self._owe_subscribers({state})
        self._losses.record_evicted(state.topic, state.ring.last_watermark - 1)
        if state.stored:
            self._evicting[state] = state.beginnings(None)
            self._store.when_stored(lambda: self._evicting.pop(state, None))

    def watermark_of(self, since: Any, *, is_stored: bool = True) -> int | None:
        """Return this hub's watermark in the ``since`` of a subscribe request.

        Return 0 if ``since`` has no watermarks at all, which asks for the whole history, and None if none of them is
        valid here. ``is_stored`` is as for `Losses.find_watermark`.
        """
        if not isinstance(since, Mapping) or WATERMARKS_KEY not in since:
            return 0
        return self._losses.find_watermark(since[WATERMARKS_KEY], self._node_id, self._number, is_stored=is_stored)

    def compact_watermark(self, since: Any) -> int | None:
        """Return the watermark in ``since``, if it is valid here and the positions leave out sequences that it
        covers."""
        return self.watermark_of(since) if compact_entry(since) else None

    @property
    def can_cover(self) -> bool:
        """Whether a watermark can stand for the sequences of durable topics that a subscriber does not name. In a
        cluster it cannot, because the other hubs do not know the watermark."""
        return self._store.persistent and not self._cluster.has_other_hubs

    @property
    def are_shared(self) -> bool:
        """Whether all hubs of the cluster know this one's watermarks."""
        return self._cluster.shares_store

    def _notice(self, number: int) -> dict[str, Any]:
        """Return the message which tells a subscriber that it has been sent everything before a watermark."""
        if number == self._number and not self._registry.changed and self.can_cover:
            return {"mark": [self._losses.incarnation, number], "durable": self._store.rules}
        return {"mark": [self._losses.incarnation, number]}

    # Replies to subscribers.

    def start_position(self, state: TopicState, since: Any) -> StartPosition:
        """Translate the ``since`` of a subscribe request into a start position on one topic."""
        if since == "last":
            has_last = state.has_last(self._store.now()) and not self.withholds(state)
            settled = (
                state.stored.settled_end if state.stored and self._store.has_other_hubs() else state.ring.next_index
            )
            if has_last and self._store.failure and 0 < state.ring.stored < state.ring.next_index and state.durable:
                return StartPosition(None, state.ring.stored - 1)  # the later events may never be stored
            if settled < state.ring.next_index - 1:  # a shared log may put any of the later events last
                return StartPosition(None, settled)
            return StartPosition(None, state.ring.next_index - 1 if has_last else None)
        if not isinstance(since, Mapping):
            return StartPosition(since)
        if WATERMARKS_KEY not in since:
            return StartPosition(state.without_returned(since.get(state.topic, {})))
        known = self.watermark_of(since, is_stored=state.stored is not None)
        return StartPosition(
            since.get(state.topic), state.ring.index_after_watermark(known or 0), known is not None, known or 0
        )

    def withholds(self, state: TopicState) -> bool:
        """Return whether subscribers start without a topic's last value, because it is from before a restore."""
        return state.stored is not None and self._losses.withholds(state.stored)

    def expired_in_backlog(self, states: Iterable[TopicState], since: Any) -> set[TopicState]:
        """Return the topics whose newest forgotten sequence expired, and ended in the backlog of saved positions."""
        if not ((start := self.watermark_of(since)) and (end := since[WATERMARKS_KEY].get(BACKLOG_KEY))):
            return set()
        ends = ((one, one.ring.index_after_watermark) for one in states if one.forgot_only_expired)
        return {one for one, after in ends if after(start) <= one.ring.sequences.newest_evicted_index < after(end[1])}

    def queue_subscribe_reply(
        self, request: SubscribeRequest, states: Sequence[TopicState], since: Any, listed: Listed
    ) -> None:
        """Queue the reply to a subscribe request (``topic.begin``).

        The reply gives the sequence number at which the subscriber starts for each publisher. It also says whether the
        subscriber may have missed events that the hub no longer knows of.

        Args:
            since: The start on ``states``, which replaces that of the request.
            listed: For the topics of which the reply omits sequences, the other ones.
        """
        peer = request.peer
        tag = request.tag
        patterns = request.patterns
        resubscribe = request.resubscribe
        continuations = request.continuations
        is_durable = self._store.persistent and all(all_durable(self._store.rules, one) for one in patterns)
        if not is_durable:
            self._always_owed.add(peer)
        is_stored = is_durable or not self._cluster.shares_store
        number = self.advance()
        known = self.watermark_of(since, is_stored=is_stored)
        last_sent = self._lagging.last_watermarks.setdefault(peer, number)
        checked = () if since == "last" else states  # forgotten publishers do not matter for a last value
        if known == 0 and isinstance(since, Mapping):
            checked = [state for state in states if not state.is_past_forgotten(since.get(state.topic))]
        if expired := self.expired_in_backlog(checked, since):
            checked = [state for state in checked if state not in expired]
        unlisted = self._unlisted_events(checked, known) if tag and since is not None and known is not None else {}
        rows: list[list[Any]] = []
        for state in states:
            position = self.start_position(state, since)
            starts = position.beginnings(state, changed_only=resubscribe, among=listed.get(state))
            if firsts := request.firsts:
                starts = [one._replace(first=firsts.get((state.topic, *one[:2]), one.first)) for one in starts]
            if request.settle:
                starts = state.with_held(starts, is_shared=self._cluster.has_other_hubs)
            if state in unlisted:
                starts = [one for one in starts if not _may_have_returned(state, one)]
            rows += [[state.topic, *one] for one in self._lagging.rows_for(state, peer, starts)]
        if since is None:
            for state, ends in self._evicting.items():
                if self._subscriptions.matches(peer, state.topic):
                    rows += [[state.topic, *one] for one in ends]
        # A resubscribing spoke may receive other topics by gossip, so it keeps its current watermark.
        detail: dict[str, Any] = {"at": rows, "mark": [self._losses.incarnation, last_sent if resubscribe else number]}
        if tag is not None:
            detail["tag"] = tag
        if unlisted:  # until it has those events, the subscriber must resume from where it does now
            detail |= {"mark": [self._losses.incarnation, known], "unlisted": True, "gap": "unlisted"}
            checked = [state for state in checked if not unlisted.get(state)]
        if request.refused:  # the hub.error travels in another lane, and may arrive later
            detail["gap"] = "refused"
        elif since is not None and (gap := self._gap(known, patterns, checked, since)):
            detail["gap"] = gap
        elif expired:
            detail["gap"] = "expired"
        lacks_history = detail.get("gap") in ("life", "forgot")
        if request.is_restored or (lacks_history and self._losses.is_restored_since(known or 0)):
            detail["restored"] = True
        if resubscribe and self._losses.restore.at and not self._losses.is_withholding:
            detail["released"] = True
        if continuations and continuations.unsure:  # before the rows, which would make the sequences known
            unsure = {"unsure": continuations.unsure, "gap": "trimmed", "tag": tag or "", **MORE}
            self._lagging.queue_reply(
                peer, split_message("topic.begin", unsure, self._max_frame_bytes, cut=("unsure",))
            )
        if tag and unlisted:
            self.notify_when_caught_up(peer, tag)
        self.notify_when_caught_up(peer)
        self._lagging.queue_reply(
            peer, split_message("topic.begin", detail, self._max_frame_bytes, cut=("at",), first=MORE)
        )

    def _gap(self, watermark: int | None, patterns: Sequence[str], states: Sequence[TopicState], since: Any) -> str:
        """Return why a subscriber may have missed events after its watermark that the hub cannot name, if it may."""
        if watermark is None:
            return "life"
        if any(one.ring.sequences.newest_evicted_index >= one.ring.index_after_watermark(watermark) for one in states):
            return "forgot"
        fresh = not isinstance(since, Mapping)
        return self._losses.since_watermark(watermark, patterns, fresh=fresh, only_values=since == "last")

    def _unlisted_events(self, states: Sequence[TopicState], watermark: int) -> dict[TopicState, bool]:
        """Return the stored topics that have had events after ``watermark`` in sequences that the hub has forgotten,
        each with whether the store still has all of those."""
        return {
            state: state.stored.first <= after
            for state in states
            if state.stored
            and (after := state.ring.index_after_watermark(watermark)) <= state.ring.sequences.newest_evicted_index
        }

    def notify_when_caught_up(self, peer: int, tag: str = "") -> None:
        """Arrange to notify a subscriber, with a resume position (watermark), once it has been sent all past events
        that it asked for. A ``tag`` identifies the request that this answers."""
        tags = self.awaiting_catch_up.setdefault(peer, {})
        tags[tag] = None
        if len(tags) > MAX_PENDING_TAGS:
            del tags[next(iter(tags))]

    def notify_caught_up(self) -> None:
        """Notify each subscriber that was waiting to catch up on past events and now has, by sending it a resume
        position (watermark).

        Each gets the watermark that it already holds, because the hub does not know what it has received by gossip
        since.
        """
        behind = self._lagging.behind
        for peer in [peer for peer in self.awaiting_catch_up if peer not in behind]:
            tags = self.awaiting_catch_up[peer]
            number = self._lagging.last_watermarks.get(peer, self._number)
            self._any_stale = self._any_stale or number < self._number
            self._owed.add(peer)
            details = [
                {"mark": [self._losses.incarnation, number], "tag": tag} if tag else self._notice(number)
                for tag in tags
            ]
            if self._lagging.try_send(peer, [encode("topic.begin", detail) for detail in details]):
                del self.awaiting_catch_up[peer]

    # Losses.

    def announce_loss(self, *, is_restored: bool) -> None:
        """Tell all subscribers that they may have missed events of any topic."""
        self._tell_all({"gap": "forgot", "restored": is_restored})

    def on_restored(self) -> None:
        self._losses.fork(self.advance())
        self._issue(self._losses.saved_watermark)
        self.announce_loss(is_restored=True)
        self.broadcast(swarms=True)  # with its old watermark, a subscriber would resume from the hub's start

    def on_released(self) -> None:
        self._tell_all({"released": True})

    def _tell_all(self, detail: Mapping[str, Any]) -> None:
        self._lagging.send_replies()
        frame = encode("topic.begin", detail)
        for peer in list(self._lagging.last_watermarks):
            self._lagging.send_now(peer, [frame])

    # Periodic watermarks.

    def next_deadline(self) -> float | None:
        """Return when subscribers are next due to be sent a resume position (watermark), or None if all hold the
        current one."""
        return self._sent_at + self._interval() if self._registry.changed or self._any_stale else self._all_due

    def _interval(self) -> float:
        return max(WATERMARK_INTERVAL, len(self._lagging.last_watermarks) / MAX_WATERMARK_RATE)

    def tick(self, now: float) -> None:
        """Send subscribers the hub's current resume position (watermark), if that is due. Gossip subscribers are
        included every `INTERVALS_PER_SWARM_WATERMARK` times."""
        if self._all_due is not None and now >= self._all_due:
            self.broadcast(swarms=True)
        elif (self._registry.changed or self._any_stale) and now >= self._sent_at + (interval := self._interval()):
            self._intervals += interval / WATERMARK_INTERVAL
            if swarms := self._intervals >= INTERVALS_PER_SWARM_WATERMARK:
                self._intervals = 0.0
            self.broadcast(swarms=swarms, idle=self._registry.is_full)
            self._sent_at = now

    def broadcast(self, *, swarms: bool, idle: bool = True) -> tuple[str, int]:
        """Send the current resume position (watermark) to every subscriber that is caught up, and return it with the id
        of the hub's unbroken history.

        Gossip subscribers get it only if ``swarms`` is true, and those of idle, durable topics only if ``idle`` is.
        """
        in_swarms = [state for state in self._registry.by_name.values() if state.gossip_subscribers]
        number = self.advance()
        skipped = set(self._lagging.behind)
        last_sent = self._lagging.last_watermarks
        self._owe_subscribers(self._owed_topics)
        owed = set(last_sent) if idle else last_sent.keys() & (self._owed | self._always_owed)
        for state in in_swarms:
            members = [peer for peer in state.gossip_subscribers if peer in owed and peer not in skipped]
            after = state.ring.index_after_watermark(min((last_sent[peer] for peer in members), default=number))
            rows = state.beginnings(None, after, changed_only=True) if swarms else []
            if not swarms or len(rows) > MAX_SWARM_ROWS:
                skipped.update(members)
            elif rows:
                self._lagging.send_ranges(state, members, rows)
        # Those that wait for a commit have not been sent everything yet. In a flood they never have.
        if waiting := {peer for state in self._lagging.withholding for peer in state.fan_out_set.members()}:
            self._store.when_stored(partial(self._send_notices, (owed - skipped) & waiting, number))
        self._send_notices(owed - skipped - waiting, number)
        self._owed = {peer for peer in owed if last_sent.get(peer, number) < number}
        self._any_stale = bool(self._owed)
        all_due = self._all_due or self._clock.monotonic() + IDLE_WATERMARK_INTERVAL
        self._all_due = all_due if len(owed) < len(last_sent) else None
        return self._losses.incarnation, number

    def _send_notices(self, peers: set[int], number: int) -> None:
        lagging = self._lagging
        last_sent = lagging.last_watermarks
        frame = encode("topic.begin", self._notice(number))
        for peer in filter(peers.difference(lagging.behind).__contains__, last_sent):
            if last_sent[peer] <= number and lagging.try_send(peer, [frame]):
                last_sent[peer] = number

    def checkpoint(self) -> tuple[str, int]:
        """Return the id of the hub's unbroken history and its current resume position (watermark), to be saved for the
        hub's next start."""
        return self._losses.incarnation, self.advance()

    def on_disconnected(self, peer: int) -> None:
        self.awaiting_catch_up.pop(peer, None)
        self._owed.discard(peer)
        self._always_owed.discard(peer)


class SharedWatermarks(Watermarks):
    """The `Watermarks` of a hub on a shared log. A watermark is a version of the log.

    For stored topics it is valid at every hub, and events that are not committed yet come after it. For other topics it
    is valid only at the hub that issued it, which makes the version rise when they have had events.
    """

    _store: SharedStore

    def advance(self) -> int:
        if (version := self._store.log_head.version) > self._number:
            self._issue(version)
        elif any(state.stored is None for state in self._registry.changed):
            self._store.raise_version()
        return self._number

    def checkpoint(self) -> tuple[str, int]:
        incarnation, number = super().checkpoint()
        return incarnation, number + any(state.stored is None for state in self._registry.changed)

    def on_topic_evicted(self, state: TopicState) -> None:
        self._owe_subscribers({state})
        if state.stored is None:
            watermark = self._number if state in self._registry.changed else state.ring.last_watermark - 1
            self._losses.record_evicted(state.topic, watermark)

    def on_reset(self) -> None:
        """Start again from the version of a log that has gone back."""
        self._number = self._store.log_head.version

    def on_restored(self) -> None:
        """Do nothing: the log has begun a new era, and shared_topics.py announces its losses."""
