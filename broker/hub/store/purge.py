"""Deletes the stored events of some topics at an administrator's request (``hub.purge``).

A purge is a trim: the topics keep their counters, so groups and subscribers that had not read the events report them as
lost, with the reason "purged". It works in small steps, between which commits go on.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from broker.errors import ExecutionFailed, TopicError, ValidationFailed
from broker.hub.store import StoredRun
from broker.hub.store.step_budget import STEP_PAGES, TOPIC_PAGES
from broker.hub.store.stored_topic import StoredTopic
from broker.hub.store.topic_store import TopicStore
from broker.protocol.groups.tracks import IndexRanges
from broker.protocol.topics.patterns import check_pattern

__all__ = ["PURGE_INPUT", "Progress", "Purge", "PurgeRequest", "WhenStored"]

log = logging.getLogger("broker.hub")

REASON: Final = "purged"
MAX_RUNS_PER_STEP: Final = 200
"""The most stored rows of one topic that a step of a purge deletes."""
MAX_TIME: Final = 1e11
"""The latest time that a purge accepts. A greater number is probably in milliseconds."""
PURGE_INPUT: Final = {
    "type": "object",
    "properties": {
        "topic": {"type": "string", "description": "a topic or a pattern"},
        "before": {"type": "number", "description": "delete only events that arrived before this Unix time"},
        "force": {"type": "boolean", "description": "delete also unacknowledged events that until_acked protects"},
    },
    "required": ["topic"],
}

Progress = Callable[[str], list[tuple[IndexRanges, int]]]
"""Returns, for each consumer group of a topic, the indexes that it has settled and the end of those that it gets."""
WhenStored = Callable[[Callable[[], None], Callable[[], None]], None]
"""Calls its first argument after the next commit, or its second if another hub should take the request."""


class PurgeRequest(NamedTuple):
    """The input of ``hub.purge``; see `PURGE_INPUT`."""

    topic: str
    before: float = math.inf
    force: bool = False

    @classmethod
    def read(cls, input: Any) -> PurgeRequest:
        """Validate the input of ``hub.purge``. An unknown field is an error, since ignoring it could delete too much.

        Raises:
            ValidationFailed: The input is invalid.
        """
        if not isinstance(input, dict) or not isinstance(input.get("topic"), str):
            raise ValidationFailed('the input must be an object with a topic or pattern, such as {"topic": "logs.>"}')
        if unknown := input.keys() - cls._fields:
            raise ValidationFailed(f"{min(unknown)!r:.60} is not a field of hub.purge; give topic, before and force")
        request = cls(**{key: value for key, value in input.items() if value is not None})
        if type(request.before) not in (int, float) or MAX_TIME < request.before < math.inf:
            raise ValidationFailed(f"before must be a time in seconds since 1970, not {request.before!r:.60}")
        if not isinstance(request.force, bool):
            raise ValidationFailed(f"force must be true or false, not {request.force!r:.60}")
        try:
            check_pattern(request.topic)
        except TopicError as error:
            raise ValidationFailed(str(error)) from None
        return request


class Purge:
    """One purge of the ``topics``. It covers the events that the hub or its log had when it began.

    It deletes the committed events without waiting for a commit, because on a full disk none succeeds before that.

    Args:
        waive_values: Accepts the loss of the last values that the store's limits had deleted. Their times are gone, so
            a purge with ``before`` does not call it.
        when_stored: Waits for the news of a shared log. None for any other store.

    Attributes:
        result: The totals, once the deletion is committed; or ValidationFailed if nothing was deleted because that
            needs ``force``, and ExecutionFailed if only another hub can do it.
    """

    def __init__(
        self,
        store: TopicStore,
        request: PurgeRequest,
        topics: Callable[[], list[StoredTopic]],
        read_progress: Callable[[Callable[[Progress], object]], None],
        waive_values: Callable[[Sequence[str], list[StoredTopic]], object],
        when_stored: WhenStored | None = None,
    ) -> None:
        self._store = store
        self._retention = store.retention
        self._request = request
        store.now()
        self._before = request.before - store.now.jump
        self._read_progress = read_progress
        self._waive_values = waive_values
        self._pending: deque[tuple[StoredTopic, int]] = deque()
        """The topics that are still to be purged, each with the index at which the purge ends."""
        self._uncommitted: list[tuple[StoredTopic, int]] = []
        """The topics with uncommitted events, which need a second pass after the next commit."""
        self._purged: set[str] = set()
        self._events = self._bytes = self._unacknowledged = 0
        self.result: Future[dict[str, int]] = Future()
        if when_stored and store.has_other_hubs():  # the commit brings their news
            when_stored(lambda: self._check(topics()), self._decline)
        else:
            self._check(topics())

    def _decline(self) -> None:
        """Fail without a deletion. After the outage, the purge would also delete what has been sent meanwhile."""
        message = "nothing was purged: this hub cannot reach its store, but another hub can; try again"
        self.result.set_exception(ExecutionFailed(message, retryable=True))

    def _exists(self, topic: StoredTopic) -> bool:
        return self._store.topics.get(topic.name) is topic

    def _limit(self, topic: StoredTopic, end: int) -> int:
        """Return the index up to which ``until_acked`` lets the purge delete a topic's events, at most ``end``."""
        is_protected = topic.policy.until_acked and not self._request.force
        return min(end, self._retention.consumption.first_needed(topic)) if is_protected else end

    def _check(self, matching: list[StoredTopic]) -> None:
        """Refuse the whole purge if it would reach a protected event, and otherwise begin it."""
        includes_own = self._request.topic.startswith("hub.")
        topics = [one for one in matching if one.first < one.next and (includes_own or not one.name.startswith("hub."))]
        self._pending.extend((one, one.stored) for one in topics)
        self._uncommitted = [(one, one.next) for one in topics if one.stored < one.next]
        needed = {one.name: limit for one in topics if (limit := self._limit(one, one.next)) < one.next}
        arrivals = {one.name: self._store.now() for one in topics if needed.get(one.name, -1) >= one.stored}

        def on_read(rows: dict[str, StoredRun | None]) -> None:
            arrivals.update((name, run.at) for name, run in rows.items() if run)
            if not (names := sorted(name for name, at in arrivals.items() if at < self._before)):
                if self._before == math.inf:
                    self._waive_values([self._request.topic], matching)
                self._read_progress(self._step)
                return
            others = f" and {len(names) - 1} more topic(s)" if len(names) > 1 else ""
            message = (
                f"nothing was purged: until_acked protects unacknowledged events of {names[0]}{others}; "
                "let a consumer group finish them, give an earlier time, or force the purge"
            )
            self.result.set_exception(ValidationFailed(message, details={"protected": len(names)}))

        self._store.query(lambda store: store.rows_at(needed, None), on_read)

    def _step(self, progress: Progress) -> None:
        if not self._pending:
            self._store.when_stored(self._finish)
            return
        selected: list[tuple[StoredTopic, int]] = []
        pages = 0
        while self._pending and pages < STEP_PAGES:
            topic, end = self._pending.popleft()
            selected.append((topic, end))
            pages += TOPIC_PAGES + min(topic.stored - topic.first, MAX_RUNS_PER_STEP)
        firsts = {topic.name: topic.first for topic, _ in selected}

        def on_read(oldest: dict[str, list[StoredRun]]) -> None:
            for topic, end in selected:
                runs = oldest[topic.name]
                if self._exists(topic) and self._trim(
                    topic, runs, self._limit(topic, min(end, topic.stored)), progress
                ):
                    self._pending.append((topic, end))
            self._step(progress)

        self._store.query(lambda store: store.oldest_of_each(firsts, MAX_RUNS_PER_STEP), on_read)

    def _trim(self, topic: StoredTopic, runs: list[StoredRun], end: int, progress: Progress) -> bool:
        """Delete a topic's events before the index ``end`` from among its oldest rows, and return whether more may
        follow."""
        first = topic.first
        size = topic.size
        has_more = len(runs) == MAX_RUNS_PER_STEP
        needed = self._retention.consumption.first_needed(topic)
        for run in runs:
            if run.start >= end or run.at >= self._before:
                has_more = False
                break
            if min(run.end, end) > topic.first:
                topic.remove(run, min(run.end, end), REASON)
        if topic.first > first:
            self._purged.add(topic.name)
            self._events, self._bytes = self._events + topic.first - first, self._bytes + size - topic.size
            self._retention.removed[REASON] += topic.first - first
            missing = (settled.count_missing(first, min(topic.first, last)) for settled, last in progress(topic.name))
            self._unacknowledged += max(missing, default=max(topic.first - needed, 0))
            self._retention.on_trimmed(topic, size - topic.size)
            self._retention.on_consumed(topic.name)
            self._retention.review(topic)
        return has_more

    def _finish(self) -> None:
        if self._uncommitted:
            self._pending = deque(self._uncommitted)
            self._uncommitted = []
            self._read_progress(self._step)
            return
        log.warning(
            "purged %d event(s) of %d topic(s) that match %s; %d were unacknowledged",
            *(self._events, len(self._purged), self._request.topic, self._unacknowledged),
        )
        self.result.set_result({
            "topics": len(self._purged),
            "events": self._events,
            "bytes": self._bytes,
            "unacknowledged": self._unacknowledged,
        })  # fmt: skip
