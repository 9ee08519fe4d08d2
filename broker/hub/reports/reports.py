"""Handles ``topic.report``, in which subscribers report what they have received: checks it, adds its counts to the
metrics, and passes its positions on to receipts.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from broker.hub.access.limits import TokenBucket
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.reports.receipts import ReceiptService
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.state import TopicState
from broker.hub.topics.topics import Topics
from broker.protocol.reports.allowance import Allowances
from broker.protocol.reports.clocks import ClockOffsets
from broker.protocol.reports.message import Counts, SequenceReport, SubscriberReport
from broker.protocol.topics.patterns import SubscriptionTable
from broker.runtime.clock import Clock
from broker.transport import Transport

__all__ = ["MESSAGE_COST", "ROW_RATE", "ReportHandler"]

ROW_RATE: Final = 4_096
"""The most rows of subscriber progress reports (``topic.report``) a second that the hub accepts from one connection. A
report over this rate is ignored."""
MESSAGE_COST: Final = 4
"""The fixed cost, in rows, that each subscriber report (``topic.report``) is charged against its connection's rate
limit, in addition to its own rows."""
MAX_LATENCY: Final = 300.0
"""The longest delivery latency, in seconds, that the hub records from a subscriber's report. This bounds what a false
sample adds to the histogram's sum. It lies beyond the last bucket."""
RETRY_INTERVAL: Final = 0.5
"""Seconds between attempts to add to the metrics the event counts that a subscriber reported before the hub itself had
those events."""
MAX_EARLY_AGE: Final = 60.0
"""Seconds for which the hub keeps a subscriber's reported event counts that exceed its own, to add them to the metrics
once it catches up. The limit keeps a false report from growing with the topic."""
MAX_EARLY: Final = 8_192
"""The most (subscriber, topic) pairs whose reported event counts exceed the hub's own, and wait to be added to the
metrics. Further pairs wait for the subscriber's next report."""


@dataclass(slots=True)
class _Claim:
    """The data needed to add a subscriber's reported event counts for one topic to the metrics, even after it has
    disconnected."""

    session: Session
    connections: int
    latency: list[float]
    """The reported latency samples in seconds, corrected for clock offsets."""
    expires_at: float
    checked_events: int = 0
    """The hub's own event count for the topic's metric label at the last attempt to add a subscriber's reported counts
    to the metrics.

    Reported counts are capped at the hub's own, so the attempt is repeated only once that count has changed.
    """


class ReportHandler(Component):
    """Validates the ``topic.report`` messages of subscribers, and feeds them into the metrics and the receipts."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        topics: Topics,
        subscriptions: SubscriptionTable,
        receipts: ReceiptService,
        metrics: HubMetrics,
        clock: Clock,
    ) -> None:
        self._transport = transport
        self._sessions = sessions
        self._topics = topics
        self._receipts = receipts
        self._subscriptions = subscriptions
        self._metrics = metrics
        self._clock = clock
        self._buckets: dict[int, TokenBucket] = {}
        self._allowances = Allowances()
        self._offsets = ClockOffsets()
        self._early: dict[tuple[str, str], _Claim] = {}
        """Subscribers' reported event counts that exceed the hub's own, and so are not fully in the metrics yet, by
        NodeId and topic. Gossip can reach a subscriber before the hub."""
        self._retry_at = 0.0
        self.controls = {SubscriberReport.TYPE: self.on_report}

    def on_disconnected(self, session: Session, code: int | None, reason: str) -> None:
        self._buckets.pop(session.peer, None)

    def flush(self, now: float) -> float | None:
        return self._retry_at if self._early else None

    def tick(self, now: float) -> None:
        self._retry_at = now + RETRY_INTERVAL
        for key in list(self._early):
            self._retry(key, now)

    def on_report(self, session: Session, detail: Any) -> None:
        now = self._clock.monotonic()
        bucket = self._buckets.get(session.peer) or self._buckets.setdefault(session.peer, TokenBucket(ROW_RATE, now))
        if bucket.take(0, now):
            self._metrics.record_limit("reports")
            return
        report = SubscriberReport.read(detail)
        bucket.take(MESSAGE_COST + len(report.sequences) + len(report.failures), now)
        if report.skipped:
            self._metrics.record_limit("report_backlog")
        stats = self._transport.stats(session.peer)
        self._offsets.observe(session.node_id, report.clock / 1000, self._clock.time(), stats.rtt if stats else 0.0)
        for row in report.sequences:
            if not self._subscriptions.matches(session.peer, row.topic):
                continue
            self._receipts.record(session, row, now)
            # Only a topic that the hub knows has a label: a report must not use labels up.
            if any(row.counts) and (state := self._topics.by_name.get(row.topic)) is not None:
                self._count(session, state, row, now)
        for failure in report.failures:
            if self._subscriptions.matches(session.peer, failure.topic):
                self._receipts.record_failure(session, failure, now)

    def _count(self, session: Session, state: TopicState, row: SequenceReport, now: float) -> None:
        key = session.node_id, state.topic
        if key in self._early:
            self._retry(key, now)  # first, so that earlier events are recorded with their own latency
        skew = self._offsets.get(session.node_id) - self._offsets.get(row.author)
        latency = [min(max(ms / 1000 - skew, 0.0), MAX_LATENCY) for ms in row.latency]
        claim = _Claim(session, len(self._sessions.by_node[session.node_id]), latency, now + MAX_EARLY_AGE)
        earlier = self._early.pop(key, None)
        if self._credit(claim, state, row.counts) and len(self._early) < MAX_EARLY:
            if earlier is not None and not latency:
                claim.latency = earlier.latency
            self._early[key] = claim

    def _retry(self, key: tuple[str, str], now: float) -> None:
        """Try again to add a subscriber's reported event counts to the metrics, which exceeded the hub's own count at
        the last attempt."""
        claim = self._early[key]
        state = self._topics.by_name.get(key[1])
        if state is None or now >= claim.expires_at:
            del self._early[key]
            return
        grown = state.counters.totals.events != claim.checked_events
        if grown and not self._credit(claim, state, Counts()):
            del self._early[key]

    def _credit(self, claim: _Claim, state: TopicState, reported: Counts) -> bool:
        """Add a subscriber's reported counts to the metrics, capped at what the hub itself has seen on the topic, and
        return whether an excess remains."""
        session = claim.session
        totals = state.counters.totals
        claim.checked_events = totals.events
        # A durable topic also has events from before this process, of unknown size.
        stored = max(0, state.ring.next_index - state.published - len(state.pending))
        # The topic's own counts are the larger ones if it began under another label.
        events = max(totals.events, state.published)
        size = max(totals.bytes, state.published_bytes)
        counts = self._allowances.credit(
            session.node_id,
            totals.account,
            reported,
            events=(events + stored) * claim.connections,
            size=(size + stored * self._sessions.max_frame_bytes) * claim.connections,
        )
        totals.add(counts)
        session.reported_dropped += counts.dropped
        session.reported_lost += counts.lost
        totals.counters("gossip").delivered += counts.gossip_events
        state.gossip_bytes += counts.gossip_bytes
        if claim.latency:
            each, extra = divmod(counts.stream_events + counts.gossip_events, len(claim.latency))
            for index, seconds in enumerate(claim.latency):
                totals.latency.add_many(seconds, each + (index < extra))
        return self._allowances.has_excess(session.node_id, totals.account)
