"""The Prometheus metrics of spokes, and the collector that adds up all spokes that export to one registry.

A scrape runs in any thread and never waits for a spoke's event loop, which may be blocked. So whatever it reads from a
spoke must be safe to read while that loop runs: integers, and copies of containers.
spoke/metrics.py connects a spoke to the collector.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from typing import Final, Protocol

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from broker import _gossip_ext as ext
from broker.monitoring.calls import CallStats
from broker.monitoring.exposition import Histogram
from broker.monitoring.extension import (
    RTT_BUCKETS,
    batch_family,
    empty_endpoint_families,
    endpoint_families,
    labelled_counter,
    runtime_families,
)
from broker.monitoring.process import LAG_BUCKETS, LAG_INTERVAL, process_families
from broker.monitoring.swarms import swarm_families
from broker.runtime import system
from broker.runtime.batch_sizes import BatchSizes
from broker.version import VERSION

__all__ = ["SpokeCollector", "SpokeCounts", "outbox_families", "spoke_families"]

MAX_OPERATION_LABELS: Final = 200
"""The most operations that have a label value of their own in one registry. Further ones count under ``other``."""
COUNTERS: Final = (
    ("broker_spoke_connects", "connects", "Times that this spoke has connected to a hub, including reconnects."),
    ("broker_spoke_events_published", "published", "Events that this spoke has published."),
    (
        "broker_spoke_events_given_up",
        "given_up",
        "Published events that this spoke discarded because they exceed the frame limit of its current hub.",
    ),
    ("broker_spoke_events_received", "received", "Events that this spoke has received."),
    (
        "broker_spoke_events_dropped",
        "dropped",
        "Unread events that this spoke's subscriptions discarded from a full queue under the policy drop_oldest.",
    ),
    (
        "broker_spoke_events_lost",
        "lost",
        "Events that never reached this spoke's subscriptions, or were too large for them. History that was already "
        "removed when a subscription asked for everything (since start) is not counted.",
    ),
    (
        "broker_spoke_datagrams_unsent",
        "datagrams_unsent",
        "Datagrams that this spoke did not send because it was disconnected or the send queue was full.",
    ),
    ("broker_spoke_datagrams_bad", "datagrams_bad", "Received datagrams that were not valid events."),
)
"""A spoke's Prometheus counters: metric name, key in ``Spoke.counts()``, and help text."""
HANDLER_ERRORS_HELP: Final = (
    "Times that an event handler failed, by kind: group (a consumer group's handler, loop or command) or listener (any "
    "other handler declared with on). Failed calls are in broker_spoke_calls_total."
)
CONNECTED_HELP: Final = (
    "1 while this spoke is connected to a hub, otherwise 0. With several spokes, 1 while all open ones are connected."
)
READY_HELP: Final = (
    "1 while this spoke can take all its work, and 0 while it is starting, disconnected or draining, or the hub "
    "is silent or refuses one of its operations or handlers. With several spokes, 1 while all open ones are ready."
)

DIRECT_HELP: Final = {
    "answered": "Calls that this spoke received over direct connections.",
    "denied": "Calls received over direct connections that were denied because no grant covers them.",
    "again": "Outgoing calls that were resumed through the hub because their direct connection ended.",
    "resumed": "Incoming calls that the caller resumed through the hub because their direct connection ended.",
    "forgotten": "Incoming calls that were cancelled because their direct connection ended and they were not resumed.",
    "cut": "Direct connections and grants that the hub has revoked.",
}
OUTBOX_HELP: Final = {
    "events": "Events in this spoke's outboxes that the hub has not acknowledged.",
    "bytes": "Bytes that are in use in the files of this spoke's outboxes.",
    "limit_bytes": "The sum of max_bytes over this spoke's outboxes.",
    "foreign_events": "Events in this spoke's outboxes that another key has added, and that are not sent.",
    "refused_topics": "Topics in this spoke's outboxes that are denied, lack a store at the hub, or wait behind an "
    "oversized or damaged event.",
    "damaged_files": "Damaged files that this spoke's outboxes have set aside, and that nobody has removed yet.",
}

CUMULATIVE_TYPES: Final = ("counter", "histogram")

Series = tuple[str, tuple[tuple[str, str], ...]]
"""A sample's name and labels."""
Counted = dict[Series, float]
"""The highest value of each counter that one source has reported so far."""


class Totals:
    """The sum of each series over all sources. No series disappears, and no counter decreases.

    Counters and histograms grow by the increase that each source reports, so they keep the share of a source that has
    ended. Gauges are summed again after each :meth:`clear_gauges`.
    """

    def __init__(self) -> None:
        self._families: dict[str, tuple[Metric, dict[Series, float]]] = {}

    def add(self, families: Iterable[Metric], counted: Counted) -> None:
        """Add a reading of one source, and update ``counted``, which starts empty and belongs to that source.

        A counter that is lower than before is ignored, because Prometheus would take it for a restart. A reading can
        be too low if another thread changed the source meanwhile.
        """
        for family in families:
            values = self._families.setdefault(family.name, (family, {}))[1]
            for sample in family.samples:
                series = (sample.name, tuple(sample.labels.items()))
                value = sample.value
                if family.type in CUMULATIVE_TYPES:
                    before = counted.get(series, 0)
                    counted[series] = max(before, value)
                    value = counted[series] - before
                values[series] = values.get(series, 0) + value

    def clear_gauges(self) -> None:
        """Set all gauges to 0."""
        for family, values in self._families.values():
            if family.type not in CUMULATIVE_TYPES:
                values.update(dict.fromkeys(values, 0))

    def families(self) -> list[Metric]:
        """Return a snapshot of the sums."""
        found = []
        for template, values in self._families.values():
            family = copy(template)
            family.samples = [Sample(name, dict(labels), value) for (name, labels), value in values.items()]
            found.append(family)
        return found


def direct_families(counts: Mapping[str, int]) -> Iterator[Metric]:
    """Yield the metrics of a spoke's direct connections and their calls, given ``Spoke.direct_counts()``."""
    text = "Other spokes that this spoke can currently call over a direct connection."
    yield GaugeMetricFamily("broker_spoke_direct_connections", text, value=counts["connections"])
    text = "Calls that this spoke has made, by path: direct (to the other spoke) or hub (through the hub)."
    yield labelled_counter("spoke_calls_asked", text, "path", {"direct": counts["asked"], "hub": counts["by_hub"]})
    for key, text in DIRECT_HELP.items():
        yield CounterMetricFamily(f"broker_spoke_direct_{key}", text, value=counts.get(key, 0))
    text = "Grants for direct connections that this spoke rejected, by reason."
    refused = {key.removeprefix("refused_"): count for key, count in counts.items() if key.startswith("refused_")}
    yield labelled_counter("spoke_grants_refused", text, "reason", refused)


def outbox_families(gauges: Mapping[str, int]) -> Iterator[Metric]:
    """Yield the metrics of a spoke's outboxes. They have no series until it opens one."""
    for key, text in OUTBOX_HELP.items():
        yield GaugeMetricFamily(f"broker_spoke_outbox_{key}", text, value=gauges.get(key))


class SpokeCounts(Protocol):
    """The members of ``Spoke`` from which its metrics are read."""

    @property
    def connected(self) -> bool: ...
    @property
    def endpoint(self) -> ext.Endpoint | None: ...
    def counts(self) -> Mapping[str, int]: ...
    def gossip_counts(self) -> Mapping[str, int]: ...
    def verdict_counts(self) -> Mapping[str, int]: ...
    def direct_counts(self) -> Mapping[str, int]: ...


def spoke_families(spoke: SpokeCounts, batches: BatchSizes, pieces: Mapping[str, int]) -> Iterator[Metric]:
    """Yield those metrics of one spoke that can be summed over several, except those of its endpoint."""
    counts = spoke.counts()
    text = "Calls whose handlers are currently running in this spoke."
    yield GaugeMetricFamily("broker_spoke_calls_running", text, value=counts["calls_running"])
    text = "Received events that wait for this spoke's handlers outside consumer groups."
    yield GaugeMetricFamily("broker_spoke_listener_backlog", text, value=counts["listener_backlog"])
    for name, key, text in COUNTERS:
        yield CounterMetricFamily(name, text, value=counts[key])
    text = "Times that this spoke has connected again after losing its hub. The first connection is not counted."
    yield CounterMetricFamily("broker_spoke_reconnects", text, value=max(counts["connects"] - 1, 0))
    errors = {kind: counts[f"{kind}_errors"] for kind in ("listener", "group")}
    yield labelled_counter("spoke_handler_errors", HANDLER_ERRORS_HELP, "kind", errors)
    yield from swarm_families(spoke.gossip_counts(), spoke.verdict_counts())
    yield from direct_families(spoke.direct_counts())
    yield batch_family(batches)
    text = "Pieces of files and patches, by kind: received, sent to a neighbour, or dropped as wrong."
    family = CounterMetricFamily("broker_spoke_file_pieces", text, labels=["kind"])
    for kind, count in pieces.items():
        family.add_metric([kind], count)
    yield family


class Source(Protocol):
    """One spoke, as its collector sees it."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None: ...
    @property
    def connected(self) -> bool: ...
    @property
    def ready(self) -> bool: ...
    @property
    def endpoint(self) -> ext.Endpoint | None: ...
    def families(self) -> Iterator[Metric]: ...


class _Share:
    """The counts that one spoke has added to a collector's totals so far."""

    def __init__(self) -> None:
        self._counted: Counted = {}
        self._endpoint: ext.Endpoint | None = None
        self._endpoint_counted: Counted = {}

    def update(self, source: Source, totals: Totals) -> None:
        """Add a new reading of the spoke to the totals."""
        totals.add(source.families(), self._counted)
        if (endpoint := source.endpoint) is not self._endpoint:  # a spoke's new endpoint counts from 0
            self._endpoint = endpoint
            self._endpoint_counted = {}
        if endpoint is not None:
            totals.add(endpoint_families(endpoint.counters(), endpoint.overview(RTT_BUCKETS)), self._endpoint_counted)


class SpokeCollector(Collector):
    """The sum of the metrics of all spokes that export to one registry, past and present. Get it with :meth:`of`.

    It keeps neither the spokes nor the registry alive. All methods can be called from any thread.
    """

    _by_registry: Final = weakref.WeakKeyDictionary[CollectorRegistry, "SpokeCollector"]()
    _by_registry_lock = threading.RLock()

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = weakref.ref(registry)
        self._description: list[Metric] = []
        self._start_counting([])

    def _start_counting(self, sources: list[Source]) -> None:
        self._sources = weakref.WeakKeyDictionary({source: _Share() for source in sources})
        self._totals = Totals()
        # Reentrant, because the garbage collector can close an abandoned spoke in the middle of a scrape.
        self._totals_lock = threading.RLock()
        self._calls = CallStats(MAX_OPERATION_LABELS)
        self._lag = Histogram(LAG_BUCKETS)
        self._timings_lock = threading.Lock()
        """Guards the call statistics and the loop lag. It is a second lock so that calls do not wait for a scrape."""
        self._timed_loops = weakref.WeakSet[asyncio.AbstractEventLoop]()

    @classmethod
    def on_fork(cls) -> None:
        """Make the collectors of a forked child count from 0, without the spokes that run in the parent. The locks are
        replaced too, since a thread of the parent may have held them."""
        cls._by_registry_lock = threading.RLock()
        for collector in list(cls._by_registry.values()):
            collector._start_counting([source for source in collector._sources if source.loop is None])

    @classmethod
    def of(cls, registry: CollectorRegistry, example: Source) -> SpokeCollector:
        """Return the collector in a registry, and register one if there is none.

        Args:
            registry: The registry.
            example: A spoke whose metric names the registry checks for conflicts.
        Raises:
            ValueError: Another collector in the registry has one of these names.
        """
        with cls._by_registry_lock:
            if (collector := cls._by_registry.get(registry)) is not None:
                with suppress(ValueError):  # it is still there, unless the application has emptied its registry
                    registry.register(collector)
                return collector
            collector = cls(registry)
            # A scrape that asks for names finds only those described here.
            collector._description = [*collector.collect(), *example.families(), *empty_endpoint_families()]
            registry.register(collector)
            cls._by_registry[registry] = collector
            return collector

    @property
    def obsolete(self) -> bool:
        """Whether the registry no longer exists."""
        return self._registry() is None

    def add(self, source: Source) -> None:
        """Include a spoke from now on, with all that it has counted so far."""
        with self._totals_lock:
            self._sources[source] = _Share()

    def remove(self, source: Source) -> None:
        """Read a spoke's counters for the last time, and forget the spoke. An unknown one is ignored."""
        with self._totals_lock:
            if (share := self._sources.pop(source, None)) is not None:
                share.update(source, self._totals)

    def record_call(self, operation: str, code: str, seconds: float) -> None:
        """Count a call that a spoke has answered."""
        with self._timings_lock:
            self._calls.record(operation, code, seconds)

    def time_loop(self) -> None:
        """Measure the running event loop's lag for as long as it has an exporting spoke, once however many it has."""
        if (loop := asyncio.get_running_loop()) not in self._timed_loops:
            self._timed_loops.add(loop)
            self._set_timer(loop)

    def describe(self) -> list[Metric]:
        return self._description

    def collect(self) -> list[Metric]:
        with self._totals_lock:
            self._totals.clear_gauges()
            sources = list(self._sources.items())
            for source, share in sources:
                share.update(source, self._totals)
            totals = self._totals.families()
        connected = bool(sources) and all(source.connected for source, _ in sources)
        ready = connected and all(source.ready for source, _ in sources)
        with self._timings_lock:
            calls = list(self._calls.families("broker_spoke"))
        return [
            *process_families(VERSION, self._lag),
            GaugeMetricFamily("broker_spoke_connected", CONNECTED_HELP, value=int(connected)),
            GaugeMetricFamily("broker_spoke_ready", READY_HELP, value=int(ready)),
            *calls,
            *totals,
            *runtime_families(),
        ]

    def _set_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        # Unlike a task, a timer needs no cancelling when its loop ends. The empty context keeps no spoke alive.
        loop.call_later(LAG_INTERVAL, self._on_timer, loop, loop.time() + LAG_INTERVAL, context=contextvars.Context())

    def _on_timer(self, loop: asyncio.AbstractEventLoop, due: float) -> None:
        with self._timings_lock:
            self._lag.add(max(0.0, loop.time() - due))
        sources = (reference() for reference in self._sources.keyrefs())
        if not self.obsolete and any(source is not None and source.loop is loop for source in sources):
            self._set_timer(loop)
        else:
            self._timed_loops.discard(loop)


system.register_at_fork(after_in_child=SpokeCollector.on_fork)
