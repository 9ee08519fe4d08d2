"""`GroupWorker`: runs the ``@spoke.on`` handlers that name one consumer group, as one member of it.

The member asks for the patterns of all these handlers. The hub refuses that if it has stored the group with other
patterns, or does not allow one of them. The worker then joins with as many of the handlers as the hub accepts.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial, reduce
from itertools import chain, combinations, zip_longest
from typing import Any, Final

from broker.errors import BrokerError, Closed
from broker.events import Event
from broker.protocol.groups.member import Job
from broker.protocol.groups.messages import MAX_CONCURRENCY, MAX_PATTERNS
from broker.protocol.groups.policy import GroupPolicy
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.times import StartTime
from broker.spoke.groups.memberships import Memberships
from broker.spoke.groups.subscription import GroupSubscription
from broker.spoke.handlers.events import Declared, GroupOptions, GroupSince
from broker.spoke.handlers.pipeline import Next

__all__ = ["GroupWorker", "check_same_policy"]

MAX_COMBINED: Final = 6
"""The most sets of patterns of which a refused worker tries every combination. Of more it tries each alone."""
MAX_CACHED_TOPICS: Final = 1_024
"""The most topics for which a worker remembers the handlers that match."""


class GroupWorker:
    """The handlers of one consumer group during one run of their spoke.

    Attributes:
        declared: The handlers. More can be added until `serve` is first called.
        group: The consumer group's name.
        has_begun: Whether `serve` has been called.
    """

    def __init__(self, first: Declared, groups: Memberships) -> None:
        self.declared = [first]
        self.group = _options(first).name
        self.has_begun = False
        self._groups = groups
        self._served: Sequence[Declared] = ()
        self._member: GroupSubscription | None = None

    def is_subscribed(self, declared: Declared) -> bool:
        return declared in self._served

    def busy(self) -> list[Declared]:
        """Return the handlers for which the member holds an event."""
        if self._member is None:
            return []
        topics = self._member.member.held_topics()
        return [one for one in self._served if any(_wants(one.patterns, topic) for topic in topics)]

    async def serve(self) -> bool:
        """Join the consumer group and process its events. Return True if the spoke stops, and False if the hub has
        refused the member."""
        self.has_begun = True
        with suppress(Closed):
            if (member := await self._join()) is None:
                return False
            run = self._served[0].handler.run
            if len(self._served) > 1:
                router = _Router(self._served)
                run = router.run
                member.member.choose = router.choose
            try:
                await member._dispatch(run)
            except BrokerError as error:
                for one in self._served:
                    one.on_refused(error)
                self._served = ()
                return False
        return True

    async def _join(self) -> GroupSubscription | None:
        """Join with the largest selection of the handlers that the hub accepts, and record why it refused the rest."""
        refusals: dict[Declared, BrokerError] = {}
        member = None
        for chosen in _selections(self.declared):
            if self._groups.draining:
                raise Closed("the spoke is draining")
            candidate = self._subscribe(chosen)
            try:
                await candidate._enter(None)
            except Closed:
                raise
            except BrokerError as error:
                refusals |= dict.fromkeys(chosen, error)  # later selections are smaller, so their reasons more exact
            else:
                self._member = member = candidate
                self._served = chosen
                break
        for one in self.declared:
            if one in self._served:
                one.refusal = ""
            else:
                one.on_refused(refusals.get(one) or f"the group can have at most {MAX_PATTERNS} patterns")
        return member

    def _subscribe(self, chosen: Sequence[Declared]) -> GroupSubscription:
        options = [_options(one) for one in chosen]
        in_order = any(one.in_order for one in options)
        return self._groups.subscribe(
            _patterns(chosen),
            options[0].name,
            since=min((one.since for one in options), key=partial(_start_time, now=self._groups.now())),
            in_order=in_order,
            concurrency=1 if in_order else min(sum(one.concurrency for one in options), MAX_CONCURRENCY),
            policy=reduce(GroupPolicy.over, (one.policy for one in options)),
        )


def check_same_policy(options: GroupOptions, others: Iterable[Declared]) -> None:
    """Raise ValueError if one of the ``others`` gives a setting of the same consumer group another value."""
    for other in others:
        if other.group is not None and other.group.name == options.name:
            ours, theirs = options.policy, other.group.policy
            if ours.over(theirs) != theirs.over(ours):
                raise ValueError(
                    f"a consumer group has one policy, but this handler asks for {ours}, and {other} for {theirs}; "
                    "give the same values, or use separate groups"
                )


def _start_time(since: GroupSince, now: float) -> float:
    """Return a time by which to compare starts of a consumer group. "last" counts as the moment before now."""
    if (start := StartTime.of(since)) is not None:
        return start.resolve(now)
    return -math.inf if since == "start" else now if since == "last" else math.inf


def _options(declared: Declared) -> GroupOptions:
    assert declared.group is not None
    return declared.group


def _patterns(chosen: Sequence[Declared]) -> list[str]:
    return list(dict.fromkeys(pattern for one in chosen for pattern in one.patterns))


def _wants(patterns: Sequence[str] | frozenset[str], topic: str) -> bool:
    return any(matches(pattern, topic) for pattern in patterns)


def _selections(declared: Sequence[Declared]) -> Iterator[list[Declared]]:
    """Yield the selections of handlers with which to try joining a consumer group: all of them first, then fewer."""
    alike: dict[tuple[frozenset[str], bool], list[Declared]] = {}
    for one in declared:
        alike.setdefault((frozenset(one.patterns), _options(one).in_order), []).append(one)
    count = len(alike)
    for size in range(count, 0, -1) if count <= MAX_COMBINED else (count, 1):
        for parts in combinations(alike.values(), size):
            if len(_patterns(chosen := list(chain.from_iterable(parts)))) <= MAX_PATTERNS:
                yield chosen


class _Router:
    """Passes each event to the handlers whose patterns match it, one after the other.

    Handlers with the same patterns share the events, as two members would, and form a pool with one slot for each unit
    of their concurrency. A job starts only when all its pools have a free slot, so it never waits as a running job.
    """

    def __init__(self, chosen: Sequence[Declared]) -> None:
        alike: dict[frozenset[str], list[Declared]] = {}
        for one in chosen:
            alike.setdefault(frozenset(one.patterns), []).append(one)
        self._free: dict[frozenset[str], deque[Next]] = {}
        for patterns, sharing in alike.items():
            slots = zip_longest(*([one.handler.run] * _options(one).concurrency for one in sharing))
            self._free[patterns] = deque(filter(None, chain.from_iterable(slots)))
        self._sizes = {patterns: len(slots) for patterns, slots in self._free.items()}
        self._pools = lru_cache(MAX_CACHED_TOPICS)(lambda topic: [one for one in alike if _wants(one, topic)])

    def choose(self, waiting: Iterable[Job], running: Iterable[Job]) -> Job | None:
        """Return the oldest waiting job that can start. It takes no slot for which an older job is waiting."""
        used = Counter(pool for job in running for pool in self._pools(job.event.type))
        closed = {pool for pool, count in used.items() if count >= self._sizes[pool]}
        for job in waiting:
            if closed.isdisjoint(pools := self._pools(job.event.type)):
                return job
            closed.update(pools)
        return None

    async def run(self, event: Event) -> None:
        if not (pools := self._pools(event.type)):
            raise LookupError(f"no handler of this consumer group has a pattern that matches {event.type}")
        for pool in pools:
            copy: Any = event._replace()
            copy._has_next_handler = pool is not pools[-1]
            handle = self._free[pool].popleft()
            try:
                await handle(copy)
            finally:
                self._free[pool].append(handle)
