"""Keeps the coverage of broadcast topics up to date, and exposes it as metrics.

protocol/reports/coverage.py has the table, selection.py chooses its topics, and handover.py makes sure that only one
hub counts a subscriber. docs/decisions/0047-coverage.md gives the reasons.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import cache, partial
from heapq import nlargest
from itertools import chain, islice, zip_longest
from typing import Final, NamedTuple

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from broker.hub.access.admission import Admission
from broker.hub.cluster_queries import ClusterQueries, Row
from broker.hub.component import Component
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.reports.handover import Handover
from broker.hub.reports.receipts import ReceiptService
from broker.hub.reports.selection import Selection
from broker.hub.sessions import Sessions
from broker.hub.store.stored_topic import REPLACED
from broker.hub.topics.lagging import LaggingSubscribers
from broker.hub.topics.state import TopicState
from broker.hub.topics.topics import Topics
from broker.monitoring.exposition import GaugeTable, Rows
from broker.protocol.files import Newest
from broker.protocol.reports.coverage import MAX_TOPICS, STALL_SECONDS, Broadcast
from broker.protocol.reports.files import STEPS
from broker.protocol.reports.receipts import PRECEDENCE
from broker.runtime.clock import Clock

__all__ = ["MAX_NAMED", "Coverage"]

INTERVAL: Final = 2.0
"""Seconds between two updates of the coverage."""
REPORT_GRACE: Final = 5.0
"""Seconds that subscribers have to report an event of a busy topic. They report every 2 to 3 s."""
SEARCH_INTERVAL: Final = 60.0
"""The most seconds between two searches for broadcast topics. A new topic or subscriber prompts one sooner."""
SAVE_INTERVAL = 30.0
"""The least seconds between two saves of the standings of connected subscribers."""
MAX_SAVED = 1_000
"""The most subscribers in one save."""
MAX_NAMED: Final = 100
"""The most series that name missing subscribers, and likewise those that have failed, are gone or have shut down."""


class Named(NamedTuple):
    """A subscriber that is missing, gone or shut down on a topic, and the Unix time since which it is."""

    topic: str
    name: str
    node_id: str
    status: str
    since: float


class Coverage(Component, Collector):
    """The hub component that finds the broadcast topics, and counts their subscribers by status."""

    def __init__(
        self,
        receipts: ReceiptService,
        topics: Topics,
        lagging: LaggingSubscribers,
        sessions: Sessions,
        admission: Admission,
        queries: ClusterQueries,
        metrics: HubMetrics,
        clock: Clock,
    ) -> None:
        self._receipts = receipts
        self._topics = topics
        self._sessions = sessions
        self._shown_name = admission.shown_name
        self._clock = clock
        self._table = receipts.coverage
        self._handover = Handover(receipts, queries, clock)
        self._metrics = metrics
        self._due = self._search_at = self._save_at = clock.monotonic()
        self._searched: object = None
        """The inputs of the last search for broadcast topics, besides this hub's subscribers."""
        self._unsaved: set[str] = set()
        self._unsaved_offline: set[str] = set()
        """Offline subscribers cannot report again, so each update saves up to `MAX_SAVED` of their standings."""
        self._lagging = lagging
        self._selection = Selection(self._table, topics, receipts.files)
        self._downloads: dict[tuple[str, str], float] = {}
        """By NodeId and topic, when each transfer that advances has last brought a piece."""
        self._no_file_ends: set[tuple[str, Newest]] = set()
        """The topics' deleted last events that no receipt has named, since the last search for broadcast topics."""

    def topics(self) -> dict[str, Broadcast]:
        """Return the broadcast topics that have an event and subscribers at this hub."""
        return {
            topic: one for topic, one in self._table.topics.items() if one.target and (one.members or one.shut_down)
        }

    def subscribers(self, topic: str) -> dict[str, Row]:
        """Return the ``name``, ``status`` and ``missing_for`` (seconds or None) of a topic's subscribers, by NodeId."""
        rows = dict[str, Row]()
        now = self._clock.time()
        for node_id, listing in self.topics().get(topic, Broadcast()).members.items():
            one = self._table.standings[node_id][topic]
            name = self._shown_name(node_id, listing.name)
            rows[node_id] = {"name": name, "status": one.status, "missing_for": one.since and now - one.since}
        return rows

    def _name_of(self, node_id: str, broadcast: Broadcast) -> str:
        """Return a subscriber's name or, if several programs have its key, that of the one which counts."""
        listing = broadcast.members.get(node_id) if node_id in broadcast.records else None
        return self._shown_name(node_id, (listing or self._table.listings[node_id][-1]).name)

    def named(self) -> tuple[list[Named], list[Named]]:
        """Return the newest missing subscribers, each once before any twice, and those that are gone or shut down."""
        topics = self.topics()
        heard = self._table.heard
        postponed = set[str]().union(*map(self._table.waiting_by_choice, topics))

        def newest(by_topic: dict[str, dict[str, float]], state: str = "") -> Iterator[list[Named]]:
            merged = dict[str, float]()
            for times in by_topic.values():
                merged |= times
            # A new event does not make a device that died long ago a new failure.
            # A fleet that waits for its window must not displace the few devices that have a fault.
            known = ((one, since) for one, since in reversed(merged.items()) if one in heard)
            ranks = ((0.0 if one in postponed else min(since, heard[one]), one) for one, since in known)
            for _, one in nlargest(MAX_NAMED, ranks):  # which is fastest if the newest come first
                found = sorted((times[one], topic) for topic, times in by_topic.items() if one in times)
                yield [
                    Named(topic, self._name_of(one, topics[topic]), one, state or topics[topic].statuses[one], since)
                    for since, topic in found
                ]

        turns = zip_longest(*newest({topic: one.missing for topic, one in topics.items()}))
        gone = newest({topic: one.gone for topic, one in topics.items()}, "gone")
        shut_down = newest({topic: one.shut_down for topic, one in topics.items()}, "shut_down")
        return list(islice(filter(None, chain(*turns)), MAX_NAMED)), [rows[0] for rows in chain(gone, shut_down)]

    def failed(self) -> list[Named]:
        """Return the missing subscribers whose download, installer or handler has failed, newest first.

        The topics take turns, so that the alert about each can name some. This list is apart from `named`, because a
        change of step must not remove another subscriber from that one, and so restart the wait of an alert.
        """

        def newest(topic: str, broadcast: Broadcast) -> Iterator[Named]:
            for since, one in nlargest(MAX_NAMED, ((broadcast.missing[one], one) for one in broadcast.failed)):
                yield Named(topic, self._name_of(one, broadcast), one, broadcast.statuses[one], since)

        turns = zip_longest(*(newest(topic, one) for topic, one in self.topics().items()))
        return list(islice(filter(None, chain.from_iterable(turns)), MAX_NAMED))

    def flush(self, now: float) -> float:
        return self._due

    def tick(self, now: float) -> None:
        self._due = now + INTERVAL
        self.update()
        self._handover.tick(now)
        if self._unsaved and now >= self._save_at:
            self._save_at = now + SAVE_INTERVAL
            for _ in range(min(len(self._unsaved), MAX_SAVED)):
                self._receipts.schedule_save(self._unsaved.pop())

    def update(self, *, is_final: bool = False) -> None:
        """Apply what has changed since the last update. In the final one, each topic's target is its newest event."""
        table = self._table
        files = self._receipts.files
        now = self._clock.monotonic()
        late = set[str]()
        searched = len(self._topics.by_name), self._handover.shares
        has_changed = self._receipts.update_listings()
        has_changed |= self._selection.find_needs(now, REPORT_GRACE)
        if has_changed or searched != self._searched or now >= self._search_at:
            self._searched = searched
            self._search_at = now + SEARCH_INTERVAL
            self._selection.choose(self._handover.patterns(), now)
            self._metrics.label_broadcasts({topic: len(one.members) for topic, one in table.topics.items()})
            self._no_file_ends.clear()
            for broadcast in table.topics.values():
                broadcast.review_reboots()
        for topic, broadcast in table.topics.items():
            state = self._topics.by_name.get(topic)
            if state and files.refresh(state):
                newest = files.newest(topic) or self._end_of_deleted_file(state, broadcast)
                if newest or state.file_search.has_files:
                    grace = 0 if is_final else REPORT_GRACE
                    broadcast.observe(newest, state.ring.next_index - 1, self._clock.time(), grace)
            broadcast.expires = _expiry(state, broadcast)
            if broadcast.target and (broadcast.has_file or broadcast.target.events.is_deleted):
                broadcast.set_deleted(is_deleted=files.is_deleted(topic, broadcast.target.events._send))
            for node_id in table.judge(topic, partial(self._is_omitted, topic), self._clock.time()):
                if broadcast.statuses[node_id] == "late":
                    late.add(node_id)
                if broadcast.members[node_id].status == "offline":
                    self._unsaved_offline.add(node_id)
                elif not broadcast.next_target:  # on a busy topic it would soon be out of date
                    self._unsaved.add(node_id)
        unsaved = self._unsaved_offline
        for _ in range(len(unsaved) if is_final else min(len(unsaved), MAX_SAVED)):
            self._receipts.schedule_save(unsaved.pop())
        self._note_progress(now)
        if late:
            self._handover.on_late(late)

    def _end_of_deleted_file(self, state: TopicState, broadcast: Broadcast) -> Newest | None:
        """Return the last event of a file that was deleted before a restart, to which the receipts refer too.

        Without it, the restart would end the alerts about devices that have failed to install that file.
        """
        if (last := state.ring.origin_before(state.ring.next_index)) is None:
            return None
        event = Newest(*last, last.seq, is_deleted=True)
        if (state.topic, event) in self._no_file_ends or not self._receipts.files.is_deleted(state.topic, event._send):
            return None
        is_known = broadcast.target is not None and broadcast.target.events == event and broadcast.has_file
        if is_known or self._table.is_end_of_file(state.topic, event):  # which may visit every receiver
            return event
        self._no_file_ends.add((state.topic, event))
        return None

    def _note_progress(self, now: float) -> None:
        """Find out who is catching up. Unconfirmed events count only on a topic of files, whose receipts come last."""
        table = self._table
        sessions = self._sessions
        files = self._receipts.files
        self._downloads = {key: at for key, at in self._downloads.items() if now - at < STALL_SECONDS}
        for topic, nodes in table.unconfirmed.items():
            if (state := self._topics.by_name.get(topic)) and files.refresh(state) and state.file_search.has_files:
                self._downloads |= {(node_id, topic): now for node_id in nodes}
                table.confirmed.setdefault(topic, set()).update(nodes)
        for topic, broadcast in table.topics.items():
            held_back = state.held_back if (state := self._topics.by_name.get(topic)) else ()
            waiting = (sessions[peer].node_id for peer in held_back if peer in sessions)
            advancing = chain(table.confirmed.get(topic, ()), waiting, table.waiting_by_choice(topic))
            broadcast.note_progress(advancing, self._clock.time(), partial(table.patience, topic))
        table.confirmed = {}
        table.unconfirmed = {}

    def _count_lagging_downloads(self) -> int:
        count = 0
        for peer, states in self._lagging.behind.items():
            if (session := self._sessions.get(peer)) and (lags := [one for one in states if peer not in one.held_back]):
                count += all((session.node_id, one.topic) in self._downloads for one in lags)
        return count

    def _is_omitted(self, topic: str, node_id: str, index: int) -> bool:
        state = self._topics.by_name.get(topic)
        omissions = self._lagging.omissions
        receivers = self._receipts.members.file_receivers  # which are never too late for a file
        peers = (peer for peer in self._sessions.by_node.get(node_id, ()) if not receivers.is_subscribed(peer, topic))
        return any(state and (one := omissions.get(state, peer)) and one.before > index for peer in peers)

    def collect(self) -> Iterator[Metric]:
        topics = self.topics()
        files = {topic: one for topic, one in topics.items() if one.has_file}
        now = self._clock.time()
        yield GaugeTable(
            "broker_coverage_subscribers",
            "Subscribers of a broadcast topic, by the status of their receipt for its newest event. Those that closed "
            "normally are not counted. In a cluster, one hub counts each subscriber.",
            ("topic", "status"),
            [((topic, status), one.counts.get(status, 0)) for topic, one in topics.items() for status in PRECEDENCE],
        )
        yield GaugeTable(
            "broker_coverage_states",
            "Subscribers of a broadcast topic that are gone (not missing, but lost or in a crash loop), stalled "
            f"(behind, not installing or postponed, no progress for {STALL_SECONDS:g} s) or shut_down (closed "
            "normally, and have a key).",
            ("topic", "state"),
            [((topic, state), count) for topic, one in topics.items() for state, count in one.states.items()],
        )
        yield GaugeTable(
            "broker_coverage_steps",
            f"Receivers of a broadcast topic's newest file, also offline ones, by their step: {', '.join(STEPS)}. "
            "A topic of events has only failed, for the subscribers whose handler has raised.",
            ("topic", "step"),
            [
                ((topic, step), one.step_counts[step])
                for topic, one in topics.items()
                for step in (STEPS if one.has_file else ("failed",))
            ],
        )
        yield GaugeTable(
            "broker_coverage_missing_seconds",
            "The longest time for which a subscriber of a broadcast topic has been behind, offline or missed, or 0.",
            ("topic",),
            lambda: [((topic,), int(now - min([now, *one.missing.values()]))) for topic, one in topics.items()],
        )
        yield GaugeTable(
            "broker_coverage_postponed_seconds",
            "The longest time for which a connected receiver that postpones a file has lacked one, or 0.",
            ("topic",),
            lambda: [((topic,), _longest_postponement(one, now)) for topic, one in files.items()],
        )
        named = cache(self.named)

        def missing_rows() -> Rows:
            missing, _ = named()
            return _durations(missing, now)

        def absent_rows() -> Rows:
            _, absent = named()
            return _durations(absent, now)

        def omitted_rows() -> Rows:
            missing, _ = named()
            unnamed = sum(len(one.missing) for one in topics.values()) - len(missing)
            return [(("topics",), self._selection.omitted), (("names",), unnamed)]

        yield GaugeTable(
            "broker_coverage_missing_subscriber_seconds",
            f"The time for which a subscriber has lacked an event of a broadcast topic, for up to {MAX_NAMED} of them.",
            ("topic", "spoke", "node_id", "status"),
            missing_rows,
        )
        yield GaugeTable(
            "broker_coverage_failed_subscriber_seconds",
            "The time for which a subscriber with the step failed has lacked a receipt for a broadcast topic's file or "
            f"event, for up to {MAX_NAMED} of them.",
            ("topic", "spoke", "node_id"),
            lambda: [(labels[:3], seconds) for labels, seconds in _durations(self.failed(), now)],
        )
        yield GaugeTable(
            "broker_coverage_absent_subscriber_seconds",
            f"The time for which a subscriber has been gone or shut_down, for the newest {MAX_NAMED} of each. "
            "It is listed under one of its topics.",
            ("topic", "spoke", "node_id", "status"),
            absent_rows,
        )
        yield GaugeTable(
            "broker_slow_consumers_downloading",
            "Those of the slow consumers that lag only on transfers of files which advance.",
            (),
            [((), self._count_lagging_downloads())],
        )
        yield GaugeTable(
            "broker_coverage_omitted",
            f"What the coverage metrics leave out, by kind: broadcast topics beyond {MAX_TOPICS}, and the names of "
            f"missing subscribers beyond {MAX_NAMED}.",
            ("kind",),
            omitted_rows,
        )


def _durations(subscribers: list[Named], now: float) -> Rows:
    return [(one[:4], int(max(now - one.since, 0))) for one in subscribers]


def _longest_postponement(broadcast: Broadcast, now: float) -> int:
    """Return seconds that a further send does not reset, so that daily releases hide no device that never installs."""
    return int(now - min([now, *(broadcast.missing[one] for one in broadcast.postponed)]))


def _expiry(state: TopicState | None, broadcast: Broadcast) -> float:
    """Return when the ttl of a topic's target ends. The hub knows that only of the newest stored event."""
    stored = state.stored if state else None
    target = broadcast.target
    if stored and target and stored.stored == target.topic_index + 1 and stored.expires > REPLACED:
        return stored.expires
    return math.inf
