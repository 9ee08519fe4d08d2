"""The results of the benchmark ``many`` as a table, with a column for each transport."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.delivery import describe_errors
from benchmarks.table import Table

__all__ = ["tables"]

TRANSPORTS = {"websocket": "WebSocket", "iroh": "iroh"}
LINES = {
    "First connect of all clients": "{connect_seconds:.1f} s",
    "All back after a restart": "{back_seconds:.1f} s",
    "The same, relative to the first connect": "{back_ratio:.2f} ×",
    "Half of them back": "{back_p50_seconds:.1f} s",
    "Connections that the restarted hub refused": "{refusals:,.0f}",
    "Hub CPU time per client: first connect; coming back": "{connect_cpu_ms:.2f} ms; {back_cpu_ms:.2f} ms",
    "Hub memory per client: idle; after the restart": "{kib_per_client:.0f} KiB; {kib_per_client_after:.0f} KiB",
    "Idle hub, share of one core": "{idle_cpu_percent:.1f} %",
    "Hub CPU time per delivery, above idle": "{delivery_cpu_us:.0f} µs",
    "Delivery delay: p50; p99": "{delivery_p50_ms:.0f} ms; {delivery_p99_ms:.0f} ms",
    "Missed events": "{missing:,}",
    "Verdicts: complete; repaired; pending; unknown; lost": (
        "{complete:g}; {repaired:g}; {pending:g}; {unknown:g}; {lost:g}"
    ),
}


def tables(figures: Sequence[dict[str, Any]]) -> Iterator[Table]:
    """Yield the table, if the benchmark has run."""
    if not (results := [one for one in figures if one["figure"] == "many"]):
        return
    rows = [
        (name, *(template.format_map(one) if "back_seconds" in one else "" for one in results))
        for name, template in LINES.items()
    ]
    if any(map(describe_errors, results)):
        rows.append(("Delivery", *(describe_errors(one) or "ok" for one in results)))
    columns = (f"{one['clients']:,} over {TRANSPORTS[one['transport']]}" for one in results)
    yield Table("Many clients and a restart", ("Measurement", *columns), rows)
