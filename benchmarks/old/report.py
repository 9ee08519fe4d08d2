"""The results of the benchmark of an old hub as tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median

from benchmarks.old.hub import NO_LIMIT
from benchmarks.old.measure import Figure
from benchmarks.table import Table, format_cell

__all__ = ["tables"]

READERS = {
    "alone": "Nothing",
    "since": "A replay of all topics from a time",
    "device": "A replay of one device",
    "backup": "`broker store --copy`",
    "check": "`broker store --check`",
}
WAIT_COLUMNS = {
    "Beside": "{reader}",
    "Its duration": "{reader_seconds:.1f} s",
    "Confirmation: median; longest": "{median_ms:,.0f} ms; {longest_ms:,.0f} ms",
    "IOPS: writes; reads": "{write_iops:,.0f}; {read_iops:,.0f}",
    "`topics.db-wal`": "{wal_mb:,.0f} MB",
}
CPU_COLUMNS = {
    "Engine": "{engine}",
    "Limit": "{limit}",
    "Readings; deletions; commits": "{readings:,.0f}; {deletions:,.0f}; {commits:,.0f}",
    "Hub": "{hub_cpu_ms:.2f} ms ({hub_cpu_ratio:.2f})",
    "Redis": "{redis_cpu_ms:.2f} ms ({redis_cpu_ratio:.2f})",
    "Ratio of the sum": "{cpu_ratio:.2f}",
    "Written": "{written_kb:.0f} kB",
    "IOPS: writes; reads": "{write_iops:,.0f}; {read_iops:,.0f}",
}
OVERLOAD_COLUMNS = {
    "Engine": "{engine}",
    "Limit": "{limit}",
    "A second: readings; deletions": "{readings_per_second:,.0f}; {deletions_per_second:,.0f}",
    "Overdue: halfway; at the end": "{overdue_halfway:,.0f}; {overdue_at_end:,.0f}",
    "Caught up after": "{catch_up_seconds:.0f} s",
}
WRITE_COLUMNS = {
    "Topics": "{topics:,.0f}",
    "A batch: events; readings in each": "{batch_events:.0f}; {event_readings:.0f}",
    "Limit": "{limit}",
    "Batches; deletions; commits": "{batches:,.0f}; {deletions:,.0f}; {commits:,.0f}",
    "Written for a reading": "{written_kb:.1f} kB",
    "Write operations for a reading": "{writes:.2f}",
}
IDENTITY = ("part", "engine", "limit", "topics", "batch_events", "event_readings")
"""The keys in which the rounds of one measurement agree."""


def tables(figures: Sequence[Figure]) -> Iterator[Table]:
    """Yield the tables of the parts that have run."""
    rounds: dict[tuple[object, ...], list[Figure]] = {}
    for one in figures:
        rounds.setdefault(tuple(one.get(key) for key in IDENTITY), []).append(one)
    results = [_reduce(same) for same in rounds.values()]
    baselines = {one["engine"]: one for one in results if one["limit"] == NO_LIMIT}
    waits = [one | {"reader": READERS[one["part"]]} for one in results if one["part"] in READERS]
    costs = [one | _ratios(one, baselines[one["engine"]]) for one in results if one["part"] == "cpu"]
    overloads = [one for one in results if one["part"] == "overload"]
    writes = [one for one in results if one["part"] == "writes"]
    for title, columns, rows in (
        ("Confirmations beside readers", WAIT_COLUMNS, waits),
        ("The cost of a reading", CPU_COLUMNS, costs),
        ("Retention under overload", OVERLOAD_COLUMNS, overloads),
        ("Disk writes", WRITE_COLUMNS, writes),
    ):
        if rows:
            yield Table(title, list(columns), [[format_cell(cell, row) for cell in columns.values()] for row in rows])


def _reduce(rounds: Sequence[Figure]) -> Figure:
    """Return the medians of the rounds, but the longest confirmation of them all."""
    result = dict(rounds[0])
    for name, value in result.items():
        if not isinstance(value, str):
            values = [one[name] for one in rounds]
            result[name] = max(values) if name == "longest_ms" else median(values)
    return result


def _ratios(result: Figure, baseline: Figure) -> Figure:
    return {name.replace("_ms", "_ratio"): result[name] / baseline[name] for name in result if name.endswith("cpu_ms")}
