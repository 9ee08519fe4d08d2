"""Call counts and latency histograms by operation, for the metrics of both hubs and spokes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from prometheus_client.core import Metric

from broker.monitoring.exposition import CounterTable, HistogramTable, TracedHistogram
from broker.monitoring.labels import LabelTable
from broker.protocol.wire import SCRAPE_PREFIX

__all__ = ["CallStats"]

CALL_BUCKETS: Final = (
    *(0.00001, 0.000025, 0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0),
)
"""Upper bounds, in seconds, of the buckets of the call latency histogram.

A handler that does not wait takes 5 us, a call on one machine 0.3 ms, and the default timeout is 30 s.
"""
CALL_CODES: Final = (
    *("OK", "OPERATION_NOT_FOUND", "ACCESS_DENIED", "VALIDATION_ERROR"),
    *("TIMEOUT", "ABORTED", "EXECUTION_ERROR", "UNKNOWN_ERROR"),
)
"""Allowed values of the label ``code`` of the RPC call metrics. A spoke may answer with any code, so others are counted
as UNKNOWN_ERROR."""


class _OperationStats:
    """The number of finished calls of one operation by result code, and their latency histogram."""

    __slots__ = ("absent", "codes", "seconds")

    def __init__(self) -> None:
        # Every code starts at zero, because rate() does not see the calls with which a series begins.
        self.codes = dict.fromkeys(CALL_CODES, 0)
        self.absent = 0
        self.seconds = TracedHistogram(CALL_BUCKETS)

    def activity(self) -> int:
        return sum(self.codes.values())


class CallStats:
    """Counts and times finished calls by operation. Up to ``limit`` operations have a label, as labels.py decides.

    Scrapes are left out. Prometheus has ``up`` for them, and they would distort the shares of failed and slow calls.
    """

    def __init__(self, limit: int, now: Callable[[], float] = time.monotonic) -> None:
        self._labels = LabelTable(limit, lambda label: _OperationStats(), now)
        self._operations = self._labels.rows

    def expect(self, operation: str) -> None:
        """Start the series of a registered operation at zero, if a label is free."""
        if not operation.startswith(SCRAPE_PREFIX):
            self._labels.expect(operation)

    def record(self, operation: str, code: str, seconds: float | None, trace: str = "") -> None:
        """Count a finished call.

        Args:
            operation: The operation that was called.
            code: ``OK`` or an error code.
            seconds: The call's duration. None for a stream, whose duration depends on how long the caller reads.
            trace: The call's requestId, which becomes an exemplar of the latency histogram.
        """
        stats = self._operations.get(operation)
        if stats is None:
            if operation.startswith(SCRAPE_PREFIX) and code != "ACCESS_DENIED":
                return
            # If operations that do not exist got labels, any caller could use up the limit.
            exists = code not in ("OPERATION_NOT_FOUND", "ACCESS_DENIED")
            stats = self._labels.use(operation) if exists else self._labels.find(operation)
        if code not in CALL_CODES:
            code = "UNKNOWN_ERROR"
        stats.codes[code] += 1
        if seconds is not None:
            stats.seconds.add(seconds, trace)

    def record_absent(self, operation: str) -> None:
        """Count a call whose target is not connected. `record` counts it too."""
        if not operation.startswith(SCRAPE_PREFIX):
            self._labels.find(operation).absent += 1

    def absent_family(self) -> Metric:
        """Return the hub's metric of those calls."""
        return CounterTable(
            "broker_calls_target_absent",
            "Calls to one named spoke that was not connected, by operation. They also count as OPERATION_NOT_FOUND.",
            ("operation",),
            [((name,), one.absent) for name, one in self._operations.items()],
        )

    def families(self, prefix: str) -> Iterator[Metric]:
        """Yield the Prometheus metrics for call counts (``PREFIX_calls_total``) and latency
        (``PREFIX_call_seconds``)."""
        self._labels.review()
        seen = list(self._operations.items())
        yield CounterTable(
            f"{prefix}_calls",
            "Finished calls, by operation and by result code (OK or an error code). Calls to unknown operations, and "
            "to those without a label value of their own, are counted under the operation other.",
            ("operation", "code"),
            [((name, code), count) for name, operation in seen for code, count in operation.codes.items()],
        )
        yield HistogramTable(
            f"{prefix}_call_seconds",
            "Call latency, from the request's arrival to the end of the call, by operation. Streams are not timed. "
            "In OpenMetrics, exemplars give the requestId of single calls as trace_id.",
            "operation",
            [(name, operation.seconds) for name, operation in seen],
        )
