"""A subscription: patterns, a bounded queue, and the truth about what is missing from it.

Arriving events pass the sequence tracker (protocol/topics/sequence.py), which drops duplicates and knows holes, and
wait in the queue until the program reads them. The queue is bounded in events and in bytes. When it reaches either
bound, the subscription's policy applies:

* ``block``: the hub is asked to pause; it holds publishers back for as long as ``patience`` allows. What is still
under way is
  taken up to a hard bound; beyond it events are left out, which the tracker sees as a hole and asks for again.
* ``drop_oldest``: the oldest unread event makes room and is named lost.
* ``disconnect``: the subscription ends with SlowConsumer once what it holds has been read.

Datagrams have no sequence and wait in a queue of their own, which is read when the other one is empty: they hold up
nothing. The oldest of too many goes, counted.

It guesses nothing: the hub says where it begins (`placed`), and until then nothing is taken and the verdict is pending.
With each answer comes a mark: the hub's number for all that it knew. Who comes back names it and is told of what has
spoken since, or that nobody can say (`Subscription.why`).

Not here: the wire (link.py) and other subscriptions.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from types import TracebackType
from typing import Any, Literal, NamedTuple, Protocol, Self, get_args

from broker.errors import BrokerError, SlowConsumer
from broker.events import Event
from broker.protocol.codec import Run
from broker.protocol.reports.positions import SequenceKey
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.positions import WATERMARKS_KEY, Positions, SequenceStart, without_extra_epochs
from broker.protocol.topics.sequence import MAX_TRACKERS, Repair, Sequences, Summary, Verdict
from broker.runtime.clock import Clock, Timer
from broker.spoke.topics.observer import Observer
from broker.spoke.topics.unread import UnreadQueue, estimate_size

__all__ = ["Policy", "Since", "Subscription"]

log = logging.getLogger("broker.spoke")

Policy = Literal["block", "drop_oldest", "disconnect"]
Since = Literal["start", "last"] | int | Positions | None

MAX_IN_TRANSIT_EVENTS = 65_536
"""Events that a full queue still takes after the hub was asked to pause: more small ones than the hub's lane, QUIC's
windows and the inbox hold, so that only a hub that does not know the request ever sends so many."""

DEFAULT_QUEUE_BYTES, DEFAULT_BYTES_PER_EVENT = 64 * 1024 * 1024, 16 * 1024
"""The default byte limit of a queue is the first, or the second for each event that it may hold if that is more."""

MIN_SPARE_BYTES = 16 * 1024 * 1024
"""A paused queue takes as many bytes again as its limit, and as many may wait behind gaps; but at least these, which
exceed what is in transit when the hub is asked to pause."""

MAX_UNREAD_DATAGRAMS = 1_024
"""Unread datagrams of one subscription: a second's worth at a rate at which nobody minds one more or less."""

MAX_UNSEQUENCED_TOPICS = 16_384
"""Topics without places that one subscription counts on; beyond it it counts anew, in a new epoch."""


FIRST_LOSS_LOG_DELAY, LOSS_LOG_INTERVAL = 1.0, 60.0
"""Seconds in which losses are collected before the log hears of them: the first ones, and further ones."""

MAX_PENDING_WATERMARKS = 64
"""Marks that came while the program had yet to read what came before them; the newest takes the place of the last."""


UNKNOWN_HISTORY_REASONS = {
    "life": "the hub was killed, or is another one than before: an author that spoke only then cannot be ruled out",
    "forgot": "the hub has forgotten some of what came: it was restarted, or had too many authors or topics",
    "refused": "the hub has refused a pattern",
    "no_gossip": "the hubs of this cluster do not exchange events: gossip is disabled at one, or set up differently",
    "no_swarm": "events at another hub do not reach this hub: one of them has no swarm for a subscribed topic",
    "not_copied": "events at another hub do not reach this hub: it does not copy a subscribed topic from Redis",
    "joining": "the hub has not learned yet which earlier events the other hubs of its cluster have",
    "inherited": "the hub got its history from another hub, which cannot tell whether earlier events are missing",
    "old": "this hub does not say where sequences begin",
}
"""Why nobody can say whether something was missed, by the hub's word for it."""


class HubWatermark(NamedTuple):
    """A hub's number: who knows it knew all that had come there."""

    hub: str
    incarnation: str
    number: int


class SubscriptionOwner(Protocol):
    """What a subscription asks of the spoke that it belongs to."""

    clock: Clock
    swarm: Callable[[str], Awaitable[None]]
    """Returns when the swarm of a topic is heard."""

    @property
    def connected(self) -> bool: ...
    def begin(self, subscription: Subscription) -> None:
        """From now on it is told what arrives; the hub hears of its patterns."""

    def end(self, subscription: Subscription) -> None: ...
    def resubscribe(self, subscription: Subscription) -> None:
        """The hub is to say once more what there is; if it is away, when it is back."""

    def pause(self, subscription: Subscription) -> None: ...
    def resume(self, subscription: Subscription, *, again: bool) -> None:
        """``again``: events were left out, so the hub is to start from the subscription's positions."""


class Subscription:
    """``async with spoke.subscribe(...) as events: async for event in events: ...``"""

    def __init__(
        self,
        patterns: tuple[str, ...],
        *,
        since: Since,
        policy: Policy,
        patience: float | None,
        bound: int,
        owner: SubscriptionOwner,
        gap_patience: Mapping[str, float],
        gossip: bool = False,
        only_datagrams: bool = False,
        sequences: Callable[..., Sequences[Event]] = Sequences,
        under_way: int | None = None,
        max_bytes: int | None = None,
    ) -> None:
        """``gap_patience``: seconds, by topic, before a gap there is asked for. ``gossip``: it begins when the swarms
        of its topics are heard. ``only_datagrams``: events of sequences are nothing to it. ``bound`` and ``max_bytes``
        limit the queue in events and in bytes. ``patience`` None: the hub's default."""
        if policy not in get_args(Policy) or not (since in (None, "start", "last") or isinstance(since, int | Mapping)):
            allowed = f"a policy of {', '.join(get_args(Policy))}; since a seq, 'start', 'last', positions or None"
            raise ValueError(f"policy {policy!r} since {since!r}: a subscription has {allowed}")
        self.patterns = tuple(dict.fromkeys(patterns))
        self.since = without_extra_epochs(since) if isinstance(since, Mapping) else since
        self.policy, self.patience = policy, patience
        self._owner = owner
        self._bound, self._hard_bound = bound, bound + (under_way or MAX_IN_TRANSIT_EVENTS)
        self._max_bytes = max(DEFAULT_QUEUE_BYTES, bound * DEFAULT_BYTES_PER_EVENT) if max_bytes is None else max_bytes
        spare_bytes = max(self._max_bytes, MIN_SPARE_BYTES)
        self._hard_max_bytes = self._max_bytes + spare_bytes
        self._unread = UnreadQueue()
        self._datagrams: deque[Event] = deque()
        self.only_datagrams = only_datagrams
        self.datagrams = self.datagrams_dropped = 0
        """Datagrams that came, and those of them that this reader was too slow for."""
        self._sequences = sequences(
            since, repair_delays=gap_patience, max_held_bytes=spare_bytes, size_of=estimate_size
        )
        self._gossip, self._by_gossip = gossip, gap_patience
        self._waiter: asyncio.Future[None] | None = None
        self._paused = False
        self._gaps = False
        self._settling: list[asyncio.Future[None]] = []
        """Who waits until nothing more is to come."""
        self._error: BrokerError | None = None
        self._entered = self._ended = False
        self._last_verdict = "complete"
        self.tag = ""
        """What the hub is told to call it; set by the owner."""
        self.observer = Observer()
        """Notified of changes in its sequences; set by the owner."""
        self._history: dict[SequenceKey, int] = {}
        """The newest number that sequences had when a subscription with ``since`` began."""
        self._unplaced: dict[str, int] = {}
        self._unplaced_epoch = 0
        self.placed = False
        """A hub has said where it begins."""
        self.begun = False
        """It has said so of all patterns: of those that share one with other subscriptions it is asked apart."""
        self.unanswered: dict[str, str] = {}
        """Until then the other patterns, each with the tag of its first question; kept by the owner."""
        self.questions: set[str] = set()
        """What the hub has still to answer on this connection; kept by the owner."""
        self._early: dict[tuple[str, str, str], int] = {}
        """The newest numbers that a swarm brought before it was placed."""
        self.marks: dict[str, tuple[str, int]] = (
            dict(since.get(WATERMARKS_KEY, {})) if isinstance(since, Mapping) else {}
        )
        """The last one of each hub: what it knew then."""
        self._admitted = 0
        """Events that were ever given to the queue."""
        self._passing: deque[tuple[int, HubWatermark, float]] = deque()
        """Marks: how many events had come before each that the program has to take first, and when it came."""
        self._answer: HubWatermark | None = None
        """The first answer of those that have come since all were answered."""
        self._passed, self._passed_at = dict(self.marks), -math.inf
        """The marks whose events it has taken, and when the last of them came."""
        self._telling: Timer | None = None
        self._told = 0
        """Lost events that the log has heard of."""
        self._fell_behind = False
        """Since then."""
        self._too_large = 0
        """Events skipped since then because they exceed the spoke's frame limit."""
        self._removed_for = ""
        """The hub's word for the last loss, if it had one."""
        self.why = ""
        """Why the verdict is ``unknown`` for good, in words; empty if it is not."""
        self.dropped = 0

    # What the program uses.

    @property
    def verdicts(self) -> list[Verdict]:
        """One per topic, author and epoch heard so far. What a hub without sequences sent is ``unknown``: it cannot be
        told what is missing from it."""
        return [verdict if verdict.author else replace(verdict, unsure=True) for verdict in self._sequences.verdicts()]

    @property
    def summary(self) -> Summary:
        """Sums over all sequences, also over those that :attr:`verdicts` have no room for any more."""
        return self._sequences.summary()

    @property
    def verdict(self) -> str:
        """One word for all of it: the worst of the authors' verdicts, ``pending`` while the hub is away, has not said
        yet what there is, or holds back what the program has no room for, and ``unknown`` when nobody can say whether
        something was missed (:attr:`why`). After the end, the last one. Of datagrams it says nothing; ``unknown`` where
        it has nothing else to speak of."""
        if self.only_datagrams:
            return "unknown"
        if self._ended:
            return self._last_verdict
        return combined_status(self.verdicts, self._sequences.parked_summary, open=self._open, unsure=bool(self.why))

    @property
    def _open(self) -> bool:
        """There may be more than is known here."""
        return not self._owner.connected or bool(self.questions) or not self.placed or self._paused

    async def settle(self, timeout: float = 5.0) -> str:
        """Asks the hub once more what there is, and returns the verdict when all of that has come or is known to be
        lost, or when the time is up. What comes meanwhile is read as always: a queue that is full takes nothing."""
        if self._ended or self.only_datagrams:
            return self.verdict
        self._owner.resubscribe(self)
        settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._settling.append(settled)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await settled
        return self.verdict

    @property
    def queued(self) -> int:
        return len(self._unread) + len(self._datagrams)

    async def __aenter__(self) -> Self:
        self._owner.begin(self)
        self._entered = True
        if self._gossip:
            try:
                for topic in self.patterns:
                    await self._owner.swarm(topic)
            except BaseException:
                self._owner.end(self)
                raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._owner.end(self)
        self.finish(None)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        unread = self._unread
        while not unread.next and not unread.refill():
            if self._datagrams:
                return self._datagrams.popleft()
            await self._arrival()
        event = unread.next.popleft()
        if self._paused:
            self._resume()
        return event

    async def batches(self) -> AsyncIterator[list[Event]]:
        """All that is there, each time something is: for programs that write in bulk."""
        while await self._something():
            batch = [*self._unread.pop_all_events(), *self._datagrams]
            self._datagrams.clear()
            if self._paused:
                self._resume()
            yield batch

    async def details(self) -> AsyncIterator[list[Any]]:
        """The same without who said it and when: the details alone, which are not to be changed. By gossip that takes
        half the time of events that are read one by one."""
        while await self._something():
            batch = [detail for run in self._unread.pop_all_runs() for detail in _details(run)]
            batch += [event.detail for event in self._datagrams]
            self._datagrams.clear()
            if self._paused:
                self._resume()
            yield batch

    async def runs(self) -> AsyncIterator[Sequence[Event]]:
        """The same in the runs in which it came: events of one author that follow each other on one topic, each a
        sequence that is not to be changed; a datagram is one by itself. For programs that write in bulk by author, and
        for those that count (``SpokeOptions.counts_gossip``): there an event is only made when it is looked at."""
        while await self._something():
            run = self._unread.pop_run() if len(self._unread) else [self._datagrams.popleft()]
            if self._paused:
                self._resume()
            yield run

    async def _something(self) -> bool:
        """Waits for something to read. False at the end."""
        while not len(self._unread) and not self._datagrams:
            try:
                await self._arrival()
            except StopAsyncIteration:
                return False
        return True

    async def _arrival(self) -> None:
        if self._ended:
            if self._error is not None:
                raise self._error
            raise StopAsyncIteration
        if not self._entered:
            raise RuntimeError(
                "this subscription has not begun: `async with spoke.subscribe(...) as events:`, and then "
                "`async for event in events:`"
            )
        if self._waiter is not None:
            raise RuntimeError("one subscription has one reader; subscribe twice for two")
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    # What the link tells it.

    def receive(
        self, topic: str, author: str, epoch: str, first: int, events: Sequence[Event], now: float, size: int = 0
    ) -> None:
        """Take consecutive events of one sequence, of ``size`` bytes in all. Call :meth:`wake` after a batch."""
        if self._ended or not (self.begun or self.takes(topic)):
            return
        blocks = self.policy == "block"
        max_events, max_bytes = (self._hard_bound, self._hard_max_bytes) if blocks else (self._bound, self._max_bytes)
        if len(self._unread) + len(events) < max_events and self._unread.bytes + size < max_bytes:
            if ready := self._sequences.on_run(topic, author, epoch, first, events, now):
                self._admit(ready, size if ready is events else None)
            return
        for seq, event in enumerate(events, first):
            self._receive_one(topic, author, epoch, seq, event, now, size // len(events))

    def _receive_one(self, topic: str, author: str, epoch: str, seq: int, event: Event, now: float, size: int) -> None:
        """One for which there may be no room."""
        if self._ended:
            return
        if self._paused and self._full():
            # It is known to exist from here on, so it cannot be forgotten: a hole until the hub sends it again.
            self._sequences.on_overflow(topic, author, epoch, seq, now)
            return
        ready = self._sequences.on_event(topic, author, epoch, seq, event, now)
        if ready:
            self._admit(ready, size if len(ready) == 1 else None)

    def receive_unplaced(self, topic: str, detail: Any, now: float) -> None:
        """One event of a hub that gives events no place (upstream's): its place is its turn of arrival, counted here
        from where this subscription begins, so that what such a hub never sent is no hole."""
        if self._ended:
            return
        epoch, seq = self._number_unplaced(topic)
        if self._paused and self._full():
            self._release(self._sequences.on_lost(topic, "", epoch, seq, seq, now))  # nobody can be asked for it
            return
        event = Event(topic, detail, {"author": "", "epoch": epoch, "seq": seq})
        if ready := self._sequences.on_event(topic, "", epoch, seq, event, now):
            self._admit(ready)

    def _number_unplaced(self, topic: str) -> tuple[str, int]:
        """Return the epoch and sequence number for the next event of a topic that the hub does not number."""
        if len(self._unplaced) >= MAX_UNSEQUENCED_TOPICS and topic not in self._unplaced:
            self._unplaced.clear()
            self._unplaced_epoch += 1
        begins = max(self.since, 1) if isinstance(self.since, int) else 1
        seq = self._unplaced[topic] = self._unplaced.get(topic, begins - 1) + 1
        return f"{self._unplaced_epoch:016x}", seq

    def skip_too_large(self, topic: str, author: str, epoch: str, seq: int, now: float) -> None:
        """Report an event above the spoke's frame limit as lost. ``seq`` is 0 if the hub did not number it."""
        if self._ended or not self.takes(topic):
            return
        if not seq:
            epoch, seq = self._number_unplaced(topic)
        self._too_large += 1
        self.lost(topic, author, epoch, seq, seq, now)

    def receive_datagram(self, event: Event) -> None:
        """One event without a number."""
        if self._ended:
            return
        self.datagrams += 1
        if len(self._datagrams) >= MAX_UNREAD_DATAGRAMS:
            self._datagrams.popleft()
            self.datagrams_dropped += 1
        self._datagrams.append(event)

    def _full(self) -> bool:
        """Whether a paused queue has no room left."""
        if len(self._unread) < self._hard_bound and self._unread.bytes < self._hard_max_bytes:
            return False
        self.dropped += 1
        self._gaps = True
        return True

    def _exceeds_bytes(self) -> bool:
        """Return whether the queue is over its byte limit. A single event never is, so any event can be delivered."""
        return self._unread.bytes > self._max_bytes and len(self._unread) > 1

    def _admit(self, events: Sequence[Event], size: int | None = None) -> None:
        """Queue events and apply the policy. ``size``: their bytes on the wire, if known."""
        unread = self._unread
        unread.add(events, sum(map(estimate_size, events)) if size is None else size)
        self._admitted += len(events)
        if self._paused or (len(unread) < self._bound and not self._exceeds_bytes()):
            return
        match self.policy:
            case "block":
                self._paused = self._fell_behind = True
                self._owner.pause(self)
            case "drop_oldest":
                while (len(unread) > self._bound or self._exceeds_bytes()) and unread.refill():
                    self._drop(unread.next.popleft())
            case "disconnect":
                pending = len(unread)
                self._owner.end(self)
                self.finish(
                    SlowConsumer(
                        f"the program fell {pending} events behind on {', '.join(self.patterns)} "
                        f"({unread.bytes} bytes) and its policy is to end then; read faster, "
                        "or subscribe with policy 'block' or 'drop_oldest'",
                        pending=pending,
                    )
                )

    def _drop(self, event: Event) -> None:
        self.dropped += 1
        meta = event.meta
        self._sequences.on_dropped(event.type, meta["author"], meta["epoch"], meta["seq"])
        self.observer.on_drop((event.type, meta["author"], meta["epoch"]), self.tag)

    def _resume(self) -> None:
        """Half empty again: the hub goes on where it paused, or, after events were left out, from what is known
        here."""
        if len(self._unread) > self._bound // 2 or self._unread.bytes > self._max_bytes // 2:
            return
        self._paused = False
        if self._ended:
            return
        again, self._gaps = self._gaps, False
        self._owner.resume(self, again=again)

    # What the hub says of where it is.

    def asks(self, *, exact: bool = False) -> tuple[Any, bool]:
        """The ``since`` for a hub that says where sequences begin, and whether of those that were silent since then it
        need not hear. Besides its marks it says how far it is in topics that come by gossip, since the hub does not
        see what was heard there; ``exact``: in all."""
        if self.placed:
            marks = self.marks
            if (first := self._answer) is not None:  # the other answers come too, and before the one to this
                marks = {first.hub: (first.incarnation, first.number), **marks}
            return {**self._sequences.positions(topics=None if exact else self._by_gossip), WATERMARKS_KEY: marks}, True
        return ({WATERMARKS_KEY: self.marks} if self.marks else self.since), False

    def takes(self, topic: str) -> bool:
        """Whether it knows where it begins in a topic. Before that, what comes of it is for other subscriptions."""
        if not (self.placed and self.unanswered):
            return self.placed
        return any(matches(pattern, topic) for pattern in self.patterns if pattern not in self.unanswered)

    def listed(self, topic: str, row: SequenceStart, now: float, *, answer: bool, asked: bool) -> None:
        """Where a sequence begins, and how far it is. ``answer``: to this subscription, not to all; ``asked``: for what
        comes before."""
        if answer or self.takes(topic):
            # Ahead of an answer nobody knows whether that tells of a gap.
            ahead = self.begun and not answer and bool(self.questions)
            new, missed = not (answer and self.begun), self.placed and (ahead or bool(self.why))
            coming = (
                answer and self.why != UNKNOWN_HISTORY_REASONS["life"]
            )  # who has no memory of this one sends nothing by itself
            self._release(
                self._sequences.on_start(topic, *row, now, coming=coming, new=new, missed=missed, asked=asked)
            )
            key = topic, row.publisher, row.epoch
            if answer and not self.begun and row.first <= row.newest and len(self._history) < MAX_TRACKERS:
                self._history[key] = row.newest
            self.observer.on_change(key)

    def doubts(self, gap: str) -> None:
        """The hub answers, and does not know all that there was."""
        self.why = self.why or UNKNOWN_HISTORY_REASONS.get(gap, UNKNOWN_HISTORY_REASONS["forgot"])

    def answered(self, mark: HubWatermark, named: set[tuple[str, str, str]], now: float, *, gap: bool) -> None:
        """The hub has said all that answers a question. ``named``: what it spoke of; ``gap``: there may be more."""
        if gap:
            self._sequences.doubt_all(named)
        if not self.placed:
            self.placed = True
            self._sequences.expect_starts()
        early, self._early = self._early, {}
        for key, seq in early.items():
            self.announced(*key, seq, now=now)
        # Of several answers the first counts: what came between them may still be on its way.
        self._answer = min(self._answer or mark, mark)
        if not self.questions:
            self.begun = True
            mark, self._answer = self._answer, None
            self._marked(mark, now)

    def known(self, max_bytes: int) -> dict[str, dict[str, tuple[str, int]]]:
        """How far it is, for a hub without marks."""
        return self._sequences.positions(max_bytes)

    def without_marks(self) -> None:
        """This hub says nothing of where sequences begin: they begin where they are first seen, and nobody knows."""
        self.placed, self.why = True, self.why or UNKNOWN_HISTORY_REASONS["old"]

    def sent(self, mark: HubWatermark, now: float) -> None:
        """The hub has sent all that it had."""
        if self.placed and not self.questions:
            self._sequences.on_hub_caught_up(now)
            self._marked(mark, now)

    def _marked(self, mark: HubWatermark, now: float) -> None:
        """All that the hub knew has come, or is known to be missing."""
        life, number = self.marks.get(mark.hub, ("", 0))
        if mark.incarnation == life and mark.number < number:
            return
        self.marks[mark.hub] = mark.incarnation, mark.number
        if not self._sequences.is_gapless:
            return  # of what is missing, positions do not say that it ever was
        if len(self._passing) >= MAX_PENDING_WATERMARKS:
            self._passing.pop()
        self._passing.append((self._admitted, mark, now))
        self._pass()

    def _pass(self) -> None:
        taken = self._admitted - len(self._unread)
        while self._passing and self._passing[0][0] <= taken:
            _, mark, self._passed_at = self._passing.popleft()
            self._passed[mark.hub] = mark.incarnation, mark.number

    def head(self, topic: str, author: str, epoch: str, seq: int, *, baseline: bool, now: float) -> None:
        """The newest seq that a hub knows which does not say where sequences begin."""
        self._sequences.on_head(topic, author, epoch, seq, now, baseline=baseline)

    def announced(self, topic: str, author: str, epoch: str, seq: int, *, now: float) -> None:
        """The newest seq that the swarm knows, or has brought."""
        if self.takes(topic):
            self._sequences.on_swarm_head(topic, author, epoch, seq, now)
            self.observer.on_change((topic, author, epoch))
        elif len(self._early) < MAX_TRACKERS or (topic, author, epoch) in self._early:
            key = topic, author, epoch
            self._early[key] = max(seq, self._early.get(key, 0))

    def lost(self, topic: str, author: str, epoch: str, first: int, last: int, now: float, why: str = "") -> None:
        """Nobody has this range any more."""
        if self.takes(topic):
            self._removed_for = why
            self._release(self._sequences.on_lost(topic, author, epoch, first, last, now))
            self._mind_losses()
            self.observer.on_change((topic, author, epoch))

    def resumed(self, now: float, *, anew: bool) -> None:
        """The hub is back, or (not ``anew``) is asked once more to go on from here; what it says next is about what was
        missed."""
        self._gaps = False
        if anew:
            self._answer = None
        self._sequences.on_resubscribe(now, reconnected=anew)

    def wanted(self, now: float) -> list[Repair]:
        """Holes to ask for. Those that a hub was asked for in vain are lost now; while there is none, nothing is."""
        if self._paused or self._ended:
            return []
        if not self._owner.connected:
            return self._sequences.due_repairs(now, unlimited=True)
        for _, run in groupby(self._sequences.expire(now), _sequence):
            self._release(list(run))
        self._mind_losses()
        return self._sequences.due_repairs(now)

    def postpone(self, topic: str, author: str, epoch: str, seq: int, due: float) -> None:
        """Asks for an event that is arriving in chunks no sooner than ``due``."""
        self._sequences.postpone(topic, author, epoch, seq, due)

    def on_pending(self, gap: Repair) -> None:
        """Keep waiting for events that the hub still expects from their publisher."""
        self._sequences.expect(*gap)

    def next_due(self) -> float | None:
        """When :meth:`wanted` has something to say."""
        return None if self._paused or self._ended else self._sequences.next_due()

    def positions(self) -> dict[str, dict[str, tuple[str, int]]]:
        """How far the program is: what it has taken, to be kept when it is done with that. ``since=`` goes on from
        there, in another process too; as JSON it may be stored."""
        self._pass()
        found = self._sequences.consumed_positions(self._first_unread(), self._passed_at)
        return {**found, WATERMARKS_KEY: dict(self._passed)} if self._passed else found

    def _first_unread(self) -> dict[SequenceKey, int]:
        unread: dict[SequenceKey, int] = {}
        for run in self._unread.peek_runs():
            if (first := run[0]).meta["author"]:
                unread.setdefault(_sequence(first), first.meta["seq"])
        return unread

    # For reports to the hub.

    def verdict_of(self, key: SequenceKey) -> Verdict | None:
        """Return the verdict of one sequence; None if it is not tracked or its events have no publisher."""
        return self._sequences.verdict(*key) if key[1] else None

    def droppable(self) -> dict[SequenceKey, int]:
        """Return, by sequence, the first queued event that the policy may still discard."""
        return self._first_unread() if self.policy == "drop_oldest" else {}

    def optional_to(self, key: SequenceKey) -> int:
        """Return the last sequence number that ``since="start"`` asked for only if the hub still had it."""
        return self._history.get(key, 0) if self.since == "start" else 0

    def replays(self, event: Event) -> bool:
        """Return whether an event was published before this subscription began, and comes because of ``since``."""
        return bool(self._history) and event.seq <= self._history.get(_sequence(event), 0)

    def _release(self, events: list[Event]) -> None:
        if events:
            self._admit(events)
            self.wake()

    @property
    def paused(self) -> bool:
        return self._paused

    def wake(self) -> None:
        """Wakes the reader if there is something to read."""
        waiter = self._waiter
        if waiter is not None and (len(self._unread) or self._datagrams or self._ended) and not waiter.done():
            waiter.set_result(None)
        if self._settling and (self._ended or (not self._open and self._sequences.is_gapless)):
            settling, self._settling = self._settling, []
            for settled in settling:
                if not settled.done():
                    settled.set_result(None)

    def finish(self, error: BrokerError | None) -> None:
        """No more events; what is queued can still be read."""
        if not self._ended:
            self._last_verdict = self.verdict
            self._ended, self._error = True, error
            self.wake()
            if self._telling is not None:
                self._telling.cancel()
                self._tell_losses()

    def _mind_losses(self) -> None:
        """Something may be lost. Not every program looks at the verdict, and a listener has none: the log tells it."""
        # With drop_oldest the program has chosen to miss events when it is slow.
        if self._telling is None and (self.policy != "drop_oldest" or self._too_large):
            delay = LOSS_LOG_INTERVAL if self._told else FIRST_LOSS_LOG_DELAY
            self._telling = self._owner.clock.call_later(delay, self._tell_losses)

    def _tell_losses(self) -> None:
        self._telling = None
        lost = self.summary.lost
        if lost > self._told:
            why = "its reader was too slow for them" if self._fell_behind else "the hub has them no more"
            why += f" ({self._removed_for})" if self._removed_for else ""
            if self._too_large:
                skipped = "this spoke skips events larger than its SpokeOptions.max_frame_bytes"
                why = skipped if self._too_large >= lost - self._told else f"{skipped}; of the others, {why}"
            log.warning("%d events of %s are lost: %s", lost - self._told, ", ".join(self.patterns[:5]), why)
            self._told, self._fell_behind = lost, False
        self._too_large = 0


def _sequence(event: Event) -> tuple[str, str, str]:
    return event.type, event.meta["author"], event.meta["epoch"]


def _details(run: Sequence[Event]) -> list[Any]:
    return run.details if isinstance(run, Run) else [event.detail for event in run]


def combined_status(verdicts: list[Verdict], past: Summary, *, open: bool = False, unsure: bool = False) -> str:
    """One word for several verdicts, and for sequences that have none any more: lost beats pending beats unknown beats
    repaired beats complete. ``open``: there may be more than is known here; ``unsure``: there may have been."""
    lost = [str([a, b]) for verdict in verdicts for a, b in verdict.lost]
    if past.lost:
        lost.append(f"{past.lost} more")
    if lost:
        return f"lost({', '.join(lost)})"
    if open or any(verdict.missing for verdict in verdicts):
        return "pending"
    if unsure or past.forgotten or any(verdict.unsure for verdict in verdicts):
        return "unknown"
    repaired = past.repaired + sum(verdict.repaired for verdict in verdicts)
    return f"repaired({repaired})" if repaired else "complete"
