"""Describes the machine of a benchmark run, and formats the results as Markdown tables."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from collections.abc import Iterable
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import psutil

from benchmarks import console, durable, fleet_report, gossip_report, instructions, transports
from benchmarks.many import report as many_report
from benchmarks.ordinary import report as ordinary_report
from benchmarks.table import COLUMNS, SummaryRow, Table, format_ratio
from benchmarks.thousand import report as thousand_report

__all__ = ["details", "machine", "markdown", "summary_rows"]

Figures = list[dict[str, Any]]
GOSSIP_SYSTEMS = (*gossip_report.SUBSCRIBER_KINDS, "stream", "auto")
"""The values of ``system`` in gossip results that were measured with our hub and spokes."""


def machine() -> dict[str, Any]:
    """Describe the hardware, the software versions and the background load of this run."""
    cpu = next(
        (line.split(":")[1].strip() for line in Path("/proc/cpuinfo").read_text().splitlines() if "model name" in line),
        "",
    )
    return {
        "figure": "machine",
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "cpu": cpu or platform.processor(),
        "cores": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30, 1),
        "kernel": platform.release(),
        "tcp_congestion_control": Path("/proc/sys/net/ipv4/tcp_congestion_control").read_text().strip(),
        "python": platform.python_version(),
        **{name: _package_version(name) for name in ("uvloop", "orjson", "nats-py", "redis", "hiredis")},
        "nats-server": _command_output("nats-server", "--version"),
        "redis-server": _command_output("redis-server", "--version"),
        "commit": _command_output("git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"),
        "load": [round(one, 2) for one in os.getloadavg()],
        "others": _busy_processes(),
    }


def _package_version(name: str) -> str:
    try:
        return version(name)
    except PackageNotFoundError:
        return "-"


def _command_output(*command: str) -> str:
    if shutil.which(command[0]) is None:
        return "-"
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def _busy_processes() -> list[str]:
    """List the other processes that use the most CPU, sampled over half a second."""
    own, seen = os.getpid(), []
    for process in psutil.process_iter():
        try:
            process.cpu_percent()
            seen.append(process)
        except psutil.Error:
            continue
    psutil.cpu_percent(0.5)
    busy: list[tuple[float, str]] = []
    for process in seen:
        try:
            if process.pid != own and (percent := process.cpu_percent()) >= 5:
                busy.append((percent, process.name()))
        except psutil.Error:
            continue
    return [f"{name} {percent:.0f} %" for percent, name in sorted(busy, reverse=True)[:8]]


def _find(figures: Figures, figure: str, system: str, **context: Any) -> dict[str, Any] | None:
    for one in reversed(figures):
        if (
            one["figure"] == figure
            and one["system"] == system
            and all(one.get(key) == value for key, value in context.items())
        ):
            return one
    return None


OURS = ("driven", "threaded")
NAMES = {
    "driven": "ours, one thread",
    "threaded": "ours, uvloop + thread",
    "nats": "NATS + TLS",
    "before": "ours, the other checkout",
    "nats-asyncio": "NATS + TLS (asyncio loop)",
    "bare": "the extension alone",
}


def summary_rows(figures: Figures) -> list[SummaryRow]:
    """Return the summary table of a run. The last row counts the delivery errors of our systems in all benchmarks."""
    rows = [*durable.summary_rows(figures), *console.summary_rows(figures)]

    def compare(name: str, key: str, peer: str, figure: str, **context: Any) -> None:
        theirs = _find(figures, figure, peer, **context)
        for system in OURS:
            ours = _find(figures, figure, system, **context)
            if ours is None or theirs is None or not theirs[key]:
                continue
            result, baseline = f"{ours[key]:,.0f} ({NAMES[system]})", f"{theirs[key]:,.0f} ({NAMES[peer]})"
            rows.append(SummaryRow(name, result, baseline, format_ratio(ours[key], theirs[key])))

    for count in (10, 100, 1000):
        for peer in ("nats", "bare"):
            compare(f"deliveries/s, {count} native subscribers", "per_second", peer, "fanout-native", subscribers=count)
    rows += instructions.summary_rows(figures)
    rows += _cost_rows(figures)
    rows += gossip_report.summary_rows(figures)
    rows += transports.summary_rows(figures)
    for one in figures:
        if one["figure"] == "scrape":
            name = f"ms that a scrape blocks the hub, {one['spokes']:,} spokes, {one['labels']} labels in use"
            rows.append(SummaryRow(name, f"{one['held_ms']:.1f}, {one['series']:,} series ({NAMES[one['system']]})"))
    errors = sum(
        one.get("missing", 0) + one.get("doubled", 0) + one.get("faults", 0)
        for one in figures
        if one.get("system") in (*OURS, *GOSSIP_SYSTEMS, "ours")
    )
    if disconnected := sum(len(one.get("disconnected", ())) for one in figures if one.get("system") in OURS):
        rows.append(SummaryRow("native subscribers that were disconnected", str(disconnected)))
    rows.append(SummaryRow("events lost, duplicated or out of order in any run", str(errors)))
    return rows


def _cost_rows(figures: Figures) -> Iterable[SummaryRow]:
    """Yield rows that show how the hub's cost per event grows with the number of subscribers."""
    for system in OURS:
        costs = {
            one["subscribers"]: one for one in figures if one["figure"] == "event-cost" and one["system"] == system
        }
        if len(costs) < 2:
            continue
        few, many = min(costs), max(costs)
        baseline = f"{many} subscribers against {few}"
        functions = []
        for count in sorted(costs):
            one = costs[count]
            sizes = f"{min(one['events_per_batch']):g} to {max(one['events_per_batch']):g}"
            functions.append(f"{count}: {one['functions_per_event']:g} (batches of {sizes})")
        yield SummaryRow(
            "Python function calls in the hub per event, by number of subscribers",
            f"{', '.join(functions)} ({NAMES[system]})",
            baseline,
            format_ratio(costs[many]["functions_per_event"], costs[few]["functions_per_event"]),
        )
        for key, name in (("python_thread_cpu_us", "CPU us of the Python thread"), ("hub_cpu_us", "total hub CPU us")):
            if key == "python_thread_cpu_us" and system == "driven":
                continue  # in this mode the Python thread also runs the network
            values = ", ".join(f"{count}: {costs[count][key]:.1f}" for count in sorted(costs))
            yield SummaryRow(
                f"{name} per event, by number of subscribers",
                f"{values} ({NAMES[system]})",
                baseline,
                format_ratio(costs[many][key], costs[few][key]),
            )


def markdown(figures: Figures) -> str:
    """Format a run as a Markdown page: the machine, and the tables of the benchmarks that have run."""
    head = figures[0]
    lines = [
        f"# Run of {head['date']}",
        "",
        f"{head['cores']} × {head['cpu']}, {head['memory_gib']} GiB, Linux {head['kernel']}, Python {head['python']}, "
        f"commit {head['commit']}. Load before the run {head['load']}; "
        f"other processes: {', '.join(head['others']) or 'none'}.",
        f"{head['nats-server']}, nats-py {head['nats-py']}; {head['redis-server'].split(' sha')[0]}, "
        f"redis-py {head['redis']} with "
        f"hiredis {head['hiredis']}; uvloop {head['uvloop']}.",
        "",
    ]
    tables = [*ordinary_report.tables(figures), *many_report.tables(figures), *fleet_report.tables(figures)]
    tables += [*thousand_report.tables(figures), Table("Summary", COLUMNS, summary_rows(figures))]
    return "\n".join([*lines, *(table.markdown() for table in tables)])


def details(figures: Figures) -> str:
    """Format every result with its load average, as a Markdown table."""
    rows = []
    for one in figures[1:]:
        hidden = ("figure", "system", "load")
        shown = [
            f"{key} {_format_value(value)}"
            for key, value in one.items()
            if key not in hidden and not key.endswith("_turns")
        ]
        bare = one["system"] == "bare" and one["figure"].startswith("gossip")
        name = "bare iroh-gossip" if bare else NAMES.get(one["system"], one["system"])
        if one["figure"] == "fleet":
            name = fleet_report.label(one)
        rows.append((one["figure"], str(name), ", ".join(shown), str(one["load"][0])))
    return Table("All results", ("figure", "system", "result", "load"), rows).markdown()


def _format_value(value: Any) -> str:
    if isinstance(value, float) and value >= 1000:
        return f"{value:,.0f}"
    if isinstance(value, list):
        return " ".join(map(str, value))
    return f"{value:,}" if isinstance(value, int) else str(value)
