"""Describes the machine of a benchmark run, and formats the results as Markdown tables."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import psutil

from benchmarks import brokers, build, files, fleet_report
from benchmarks.delivery import ERRORS
from benchmarks.many import report as many_report
from benchmarks.ordinary import report as ordinary_report
from benchmarks.ordinary.systems import SYSTEMS
from benchmarks.table import Table
from benchmarks.thousand import report as thousand_report
from benchmarks.transfer import report as transfer_report

__all__ = ["details", "machine", "markdown"]

Figures = list[dict[str, Any]]
OURS = [name for name, system in SYSTEMS.items() if system.server == "hub" and name != "before"]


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
        **{name: _package_version(name) for name in ("aiomqtt", "libtorrent")},
        "mosquitto": _command_output("mosquitto", "-h").partition("\n")[0],
        "rsync": _command_output("rsync", "--version").partition("\n")[0],
        "nats-server": _command_output("nats-server", "--version"),
        "redis-server": _command_output("redis-server", "--version"),
        "commit": _command_output("git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"),
        "warning": build.WARNING,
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
        f"TCP's congestion control is {head['tcp_congestion_control']}.",
        *([head["warning"]] if head.get("warning") else []),
        "",
    ]
    tables = [*ordinary_report.tables(figures), *many_report.tables(figures), *fleet_report.tables(figures)]
    tables += [
        *thousand_report.tables(figures),
        *brokers.tables(figures),
        *transfer_report.tables(figures),
        *files.tables(figures),
    ]
    errors = sum(one.get(name, 0) for one in figures if one.get("system") in OURS for name in ERRORS)
    summary = f"Events that our systems lost, duplicated or reordered: {errors}\n"
    return "\n".join([*lines, *(table.markdown() for table in tables), summary])


def details(figures: Figures) -> str:
    """Format every result with its load average, as a Markdown table."""
    rows = []
    for one in figures[1:]:
        hidden = ("figure", "system", "load", "finished")
        shown = [
            f"{key} {_format_value(value)}"
            for key, value in one.items()
            if key not in hidden and not key.endswith("_turns")
        ]
        name = fleet_report.label(one) if one["figure"] == "fleet" else one["system"]
        rows.append((one["figure"], str(name), ", ".join(shown), str(one["load"][0])))
    return Table("All results", ("figure", "system", "result", "load"), rows).markdown()


def _format_value(value: Any) -> str:
    if isinstance(value, float) and value >= 1000:
        return f"{value:,.0f}"
    if isinstance(value, list):
        return " ".join(map(str, value))
    return f"{value:,}" if isinstance(value, int) else str(value)
