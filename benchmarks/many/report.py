"""The results of the benchmark ``many`` as tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from benchmarks.delivery import describe_errors
from benchmarks.table import Table, format_cell

__all__ = ["tables"]

VARIANTS = {
    "websocket": "over WebSocket",
    "iroh": "over iroh",
    "mosquitto": "on Mosquitto",
    "jetstream": "on JetStream",
}
LINES = {
    "Longest stall: when all disconnect; in any phase": "{disconnect_stall_ms:,.0f} ms; {stall_ms:,.0f} ms",
    "CPU time: an enrolment; a later boot": "{enrol_cpu_ms:.2f} ms; {boot_cpu_ms:.2f} ms",
    "An enrolment, in boots": "{enrol_ratio:.1f}",
    "Memory: at the start; with the fleet": "{empty_mib:,.0f} MiB; {readings_mib:,.0f} MiB",
    "Share of a core: idle; with readings": "{idle_cpu_percent:.1f} %; {readings_cpu_percent:.1f} %",
    "Readings; deletions meanwhile": "{clients:,}; {readings_deletions:,.0f}",
    "Written: for a reading; a day": "{readings_written_kb:.1f} kB; {daily_written_gb:,.0f} GB",
    "IOPS with readings: writes; reads": "{readings_write_iops:,.0f}; {readings_read_iops:,.0f}",
    "A broadcast reaches all": "{broadcast_seconds:.1f} s",
    "Connections that the outage broke": "{dropped:,.0f}",
    "All back: after the outage; after a restart": "{return_seconds:.1f} s; {restart_seconds:.1f} s",
    "Missed events": "{missing:,} of {deliveries:,.0f}",
    "Verdicts: complete; repaired; pending; unknown; lost": (
        "{complete:g}; {repaired:g}; {pending:g}; {unknown:g}; {lost:g}"
    ),
}


def tables(figures: Sequence[dict[str, Any]]) -> Iterator[Table]:
    """Yield the tables of the parts that have run."""
    if results := [one for one in figures if one["figure"] in ("many", "many-peer")]:
        rows = [(name, *(format_cell(template, one) for one in results)) for name, template in LINES.items()]
        rows.append(("Syncs before it acknowledges", *("yes" if one["system"] == "ours" else "no" for one in results)))
        if any(map(describe_errors, results)):
            rows.append(("Delivery", *(describe_errors(one) or "ok" for one in results)))
        columns = (f"{one['clients']:,} {VARIANTS[one['variant']]}" for one in results)
        yield Table("A fleet on one server", ("Measurement", *columns), rows)
    if ages := [one for one in figures if one["figure"] == "many-year"]:
        rows = [(f"{one['readings']:,}", str(one["day"]), f"{one['kb']:.1f} kB") for one in ages]
        yield Table("A simulated year", ("Readings a day", "Day", "Memory of a device's topic"), rows)
