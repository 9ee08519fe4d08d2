"""Encodes metrics in the Prometheus text format and in OpenMetrics.

A scrape blocks the event loop, and prometheus_client is many times slower than formatting lines directly. Families
with many series (by topic, by operation) are therefore tables, which write their own lines. Small families go through
the library. A registry treats both kinds alike.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import accumulate
from typing import Final, NamedTuple

from prometheus_client.core import Exemplar, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from broker.protocol.scrape import OPENMETRICS_TYPE

__all__ = [
    "OTHER",
    "Collected",
    "CounterTable",
    "GaugeTable",
    "Histogram",
    "HistogramTable",
    "Rows",
    "Scrape",
    "TracedHistogram",
    "encode",
    "read_series",
]

Labels = tuple[tuple[str, str], ...]
"""The labels of a series as (name, value), sorted by name."""
Rows = Sequence[tuple[tuple[str, ...], int]]
"""The series of a table, each as its label values and its count."""

OTHER: Final = "other"
"""The catch-all metric label value, under which topics or operations beyond the limit on distinct labels
are counted."""
TRACE_LABEL: Final = "trace_id"
MAX_TRACE_ID: Final = 120
"""The longest trace id, in characters, that is exported as a histogram exemplar. OpenMetrics allows 128 for the label's
name and value."""
PLAIN_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


class Histogram:
    """A histogram with the given upper bucket bounds, plus a last bucket for infinity."""

    __slots__ = ("bounds", "counts", "edges", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0
        self.edges = _bucket_labels(bounds)

    def add(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def add_many(self, value: float, count: int) -> None:
        """Record ``count`` observations of ``value`` in the histogram at once."""
        self.counts[bisect_left(self.bounds, value)] += count
        self.total += value * count

    def buckets(self) -> list[tuple[str, float]]:
        """Return (upper bound, cumulative count) for each bucket, as prometheus_client expects them."""
        return list(zip(self.edges, map(float, accumulate(self.counts)), strict=True))


class TracedHistogram(Histogram):
    """A histogram that also remembers each bucket's latest value and its trace id, for OpenMetrics exemplars."""

    __slots__ = ("traces", "values")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        super().__init__(bounds)
        self.traces = [""] * len(self.counts)
        self.values = [0.0] * len(self.counts)

    def add(self, value: float, trace: str = "") -> None:
        bucket = bisect_left(self.bounds, value)
        self.counts[bucket] += 1
        self.total += value
        self.traces[bucket] = trace
        self.values[bucket] = value

    def exemplars(self) -> list[Exemplar | None]:
        """Return each bucket's exemplar, or None. Exemplars have no timestamp, so Prometheus uses the scrape's."""
        return [
            Exemplar({TRACE_LABEL: trace}, value) if 0 < len(trace) <= MAX_TRACE_ID else None
            for trace, value in zip(self.traces, self.values, strict=True)
        ]


@lru_cache
def _bucket_labels(bounds: tuple[float, ...]) -> tuple[str, ...]:
    return (*map(str, bounds), "+Inf")


@lru_cache(maxsize=4_096)
def _format_labels(names: tuple[str, ...], values: tuple[str, ...]) -> str:
    """Format labels as ``name="value",...``, sorted by name as prometheus_client does."""
    return ",".join(f'{name}="{_escape(value)}"' for name, value in sorted(zip(names, values, strict=True)))


@lru_cache(maxsize=4_096)
def _pair_labels(names: tuple[str, ...], values: tuple[str, ...]) -> Labels:
    return tuple(sorted(zip(names, values, strict=True)))


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")


class FastFamily(Metric):
    """A Prometheus metric family that formats its own text lines, for speed. ``samples`` still works for
    other readers."""

    def lines(self, openmetrics: bool) -> Iterator[str]:
        name = self.name if openmetrics or self.type != "counter" else f"{self.name}_total"
        yield f"# HELP {name} {self.documentation}\n# TYPE {name} {self.type}\n"
        yield from self._lines(openmetrics)

    @abstractmethod
    def series(self, name: str, bound: str | None) -> Iterable[tuple[Labels, float]]:
        """Implement `read_series` without building samples."""

    @abstractmethod
    def _lines(self, openmetrics: bool) -> Iterator[str]: ...

    @abstractmethod
    def _samples(self) -> Iterator[Sample]: ...

    @property
    def samples(self) -> list[Sample]:
        return list(self._samples())

    @samples.setter
    def samples(self, _none: list[Sample]) -> None:
        """Ignore the empty list that ``Metric.__init__`` assigns."""


class CounterTable(FastFamily):
    """A Prometheus counter family with many series, which formats its own text for speed.

    ``rows`` may be a function, which is called when the table is first read. Use one to count over all topics or
    connections: the console's alerts collect every family, but read only a few.
    """

    _TYPE = "counter"
    _SUFFIX = "_total"

    def __init__(self, name: str, text: str, labels: tuple[str, ...], rows: Rows | Callable[[], Rows]) -> None:
        super().__init__(name, text, self._TYPE)
        self._names = labels
        self._source = rows

    @cached_property
    def _rows(self) -> Rows:
        return self._source() if callable(self._source) else self._source

    def series(self, name: str, bound: str | None) -> Iterable[tuple[Labels, float]]:
        if name != self.name + self._SUFFIX:
            return ()
        return [(_pair_labels(self._names, values), count) for values, count in self._rows]

    def _lines(self, openmetrics: bool) -> Iterator[str]:
        name = self.name + self._SUFFIX
        names = self._names
        for values, count in self._rows:
            yield f"{name}{{{_format_labels(names, values)}}} {count}.0\n" if names else f"{name} {count}.0\n"

    def _samples(self) -> Iterator[Sample]:
        for values, count in self._rows:
            yield Sample(self.name + self._SUFFIX, dict(zip(self._names, values, strict=True)), count)


class GaugeTable(CounterTable):
    """A gauge family whose samples are given as rows of whole numbers."""

    _TYPE = "gauge"
    _SUFFIX = ""

    @classmethod
    def single(cls, name: str, text: str, value: int | Callable[[], int]) -> GaugeTable:
        """Return a gauge without labels. If ``value`` is a function, it is called when the gauge is first read."""
        return cls(name, text, (), lambda: [((), value() if callable(value) else value)])


class HistogramTable(FastFamily):
    """A Prometheus histogram family with one label, which formats its own text for speed. In OpenMetrics, its buckets
    have exemplars."""

    def __init__(self, name: str, text: str, label: str, rows: Iterable[tuple[str, TracedHistogram]]) -> None:
        super().__init__(name, text, "histogram")
        self._label = label
        self._rows = list(rows)

    def series(self, name: str, bound: str | None) -> Iterable[tuple[Labels, float]]:
        for value, one in self._rows:
            if not name.endswith("_bucket"):
                yield ((self._label, value),), one.total if name.endswith("_sum") else sum(one.counts)
                continue
            for edge, count in zip(one.edges, accumulate(one.counts), strict=True):
                if bound in (None, edge):
                    yield _pair_labels((self._label, "le"), (value, edge)), count

    def _lines(self, openmetrics: bool) -> Iterator[str]:
        name = self.name
        for value, histogram in self._rows:
            labels = _format_labels((self._label,), (value,))
            exemplars = map(_format_exemplar, histogram.exemplars()) if openmetrics else [""] * len(histogram.counts)
            count = 0
            for edge, in_bucket, exemplar in zip(histogram.edges, histogram.counts, exemplars, strict=True):
                count += in_bucket
                yield f'{name}_bucket{{le="{edge}",{labels}}} {count}.0{exemplar}\n'
            yield f"{name}_count{{{labels}}} {count}.0\n{name}_sum{{{labels}}} {histogram.total!r}\n"

    def _samples(self) -> Iterator[Sample]:
        for value, histogram in self._rows:
            labels = {self._label: value}
            buckets = histogram.buckets()  # read once: another thread may be adding to the histogram
            for (edge, count), exemplar in zip(buckets, histogram.exemplars(), strict=True):
                yield Sample(f"{self.name}_bucket", {**labels, "le": edge}, count, None, exemplar)
            yield Sample(f"{self.name}_count", labels, buckets[-1][1])
            yield Sample(f"{self.name}_sum", labels, histogram.total)


def _format_exemplar(exemplar: Exemplar | None) -> str:
    if exemplar is None:
        return ""
    return f' # {{{TRACE_LABEL}="{_escape(exemplar.labels[TRACE_LABEL])}"}} {exemplar.value!r}'


def read_series(family: Metric, name: str, bound: str | None = None) -> Iterable[tuple[Labels, float]]:
    """Return the labels and values of a family's series.

    Args:
        family: A collected metric family.
        name: The name of the series, with a suffix such as ``_total`` or ``_bucket``.
        bound: If given, only the buckets with this value of ``le`` are returned.
    """
    if isinstance(family, FastFamily):
        return family.series(name, bound)
    samples = (one for one in family.samples if one.name == name and bound in (None, one.labels.get("le")))
    return [(tuple(sorted(one.labels.items())), one.value) for one in samples]


class Collected(Collector):
    """Wraps metric families that were already collected, because prometheus_client only encodes collectors."""

    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families


class Scrape(NamedTuple):
    """The answer to a scrape."""

    body: bytes
    content_type: str


def encode(registry: Collector, accept: str = "") -> Scrape:
    """Encode all metrics of a registry for a scraper with this ``Accept`` header.

    prometheus_client chooses the format, and escapes a name such as ``till.paper`` unless the scraper accepts UTF-8.
    """
    # The scheme `dots` also doubles every underscore, so that the rules and dashboards would find none of our names.
    accept = accept.replace("escaping=dots", "escaping=underscores")
    try:
        write, content_type = choose_encoder(accept)
    except TypeError:  # prometheus_client before 0.27 raises it for a version that is no number
        write, content_type = choose_encoder("")
    openmetrics = content_type.startswith(OPENMETRICS_TYPE)
    families = list(registry.collect())
    lines = [line for table in families if isinstance(table, FastFamily) for line in table.lines(openmetrics)]
    small = Collected([family for family in families if not isinstance(family, FastFamily)])
    return Scrape("".join(lines).encode() + write(small), content_type)
