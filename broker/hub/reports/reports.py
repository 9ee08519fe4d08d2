"""Handles ``topic.report``: checks it, adds its counts to the metrics and passes its positions on to receipts.py."""

from __future__ import annotations

from typing import Any, Final

from broker.clock import Clock
from broker.hub.access.limits import Bucket
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.part import Part
from broker.hub.reports.receipts import Receipts
from broker.hub.session import Session
from broker.hub.sessions import Sessions
from broker.hub.topics.channel import Channel
from broker.hub.topics.topics import Topics
from broker.protocol.reports.allowance import Allowances
from broker.protocol.reports.clocks import ClockOffsets
from broker.protocol.reports.message import Report, SequenceReport
from broker.transport import Transport

__all__ = ["MESSAGE_COST", "ROW_RATE", "Reports"]

ROW_RATE: Final = 4_096
"""Rows per second of one connection. A report over this rate is ignored."""
MESSAGE_COST: Final = 4
"""Rows that a report counts for in addition to its own."""
MAX_LATENCY: Final = 60.0
"""Seconds. A longer latency is recorded as this, which bounds what a false sample adds to the histogram's sum."""


class Reports(Part):
    """Accepts the reports of all connections."""

    def __init__(
        self,
        transport: Transport,
        sessions: Sessions,
        topics: Topics,
        receipts: Receipts,
        metrics: HubMetrics,
        clock: Clock,
    ) -> None:
        self._transport, self._sessions, self._topics, self._receipts = transport, sessions, topics, receipts
        self._metrics, self._clock = metrics, clock
        self._buckets: dict[int, Bucket] = {}
        self._allowances, self._offsets = Allowances(), ClockOffsets()
        self.controls = {Report.TYPE: self.on_report}

    def gone(self, session: Session, code: int | None, reason: str) -> None:
        self._buckets.pop(session.peer, None)

    def on_report(self, session: Session, detail: Any) -> None:
        now = self._clock.monotonic()
        bucket = self._buckets.get(session.peer) or self._buckets.setdefault(session.peer, Bucket(ROW_RATE, now))
        if bucket.take(0, now):
            self._metrics.limited("reports")
            return
        report = Report.read(detail)
        bucket.take(MESSAGE_COST + len(report.sequences), now)
        if report.skipped:
            self._metrics.limited("report_backlog")
        stats = self._transport.stats(session.peer)
        self._offsets.observe(session.node_id, report.clock / 1000, self._clock.time(), stats.rtt if stats else 0.0)
        for row in report.sequences:
            if not self._topics.subscriptions.covering(session.peer, row.topic):
                continue
            self._receipts.record(session, row, now)
            # Only a topic that the hub knows has a label: a report must not use labels up.
            if any(row.counts) and (channel := self._topics.channels.get(row.topic)) is not None:
                self._count(session, channel, row)

    def _count(self, session: Session, channel: Channel, row: SequenceReport) -> None:
        totals = self._metrics.topic_totals(channel.topic)
        # A durable topic also has events from before this process, of unknown size.
        stored = max(0, channel.ring.next_index - channel.published - len(channel.pending))
        connections = len(self._sessions.by_node[session.node_id])
        counts = self._allowances.credit(
            session.node_id,
            totals.label,
            row.counts,
            events=(totals.events + stored) * connections,
            size=(totals.bytes + stored * self._sessions.max_frame_bytes) * connections,
        )
        totals.add(counts)
        session.reported_dropped += counts.dropped
        session.reported_lost += counts.lost
        if counts.gossip_events:
            self._metrics.topic(channel.topic, "gossip").delivered += counts.gossip_events
            channel.gossip_bytes += counts.gossip_bytes
        if row.latency:
            skew = self._offsets.get(session.node_id) - self._offsets.get(row.author)
            each, extra = divmod(counts.stream_events + counts.gossip_events, len(row.latency))
            for index, ms in enumerate(row.latency):
                totals.latency.add_many(min(max(ms / 1000 - skew, 0.0), MAX_LATENCY), each + (index < extra))
