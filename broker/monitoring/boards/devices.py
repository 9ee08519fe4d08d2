"""The Grafana dashboard "Devices". No panel has a line for each device, and no list more than MAX_ROWS rows."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from broker.monitoring.boards.panel import Board, Panel, column, table
from broker.monitoring.boards.queries import TOPIC, rate, rate_by, sum_by, total
from broker.monitoring.devices import DEVICE, MIN_FREE_SHARE, dead_exporters, free_share, of_program
from broker.protocol.reports.files import STEPS
from broker.protocol.scrape import SOURCE_LABEL

__all__ = ["DEVICES"]

MAX_ROWS: Final = 100
LIMITED: Final = f"The list has up to {MAX_ROWS} rows."
CHOSEN: Final = 'instance=~"$instance"'
NO_DEVICES: Final = "no device is scraped"
NO_FILE: Final = "no hub reports a file with several receivers"
LABELS: Final = {"instance": "Device", "job": "Job"}
STEP_COLOURS: Final[dict[str, dict[str, Any]]] = {
    "failed": {"bad": 1},
    "copied": {"warn": 1},
    "kept": {"warn": 1},
    "unavailable": {"bad": 1},
}


def _own(metric: str, *matchers: str) -> str:
    return of_program(metric, *matchers, CHOSEN)


UP: Final = _own("up")
ERRORS: Final = _own("broker_spoke_handler_errors_total")
FAILED_CALLS: Final = _own("broker_spoke_calls_total", 'code="EXECUTION_ERROR"')
# The two counters have different labels, so `or` keeps both.
FAILED_EVER: Final = f"sum by ({DEVICE}) ({ERRORS} or {FAILED_CALLS}) > 0"
FAILED_IN_RANGE: Final = f"round(sum by ({DEVICE}) ({total(ERRORS)} or {total(FAILED_CALLS)}))"
# Failures in the time range come first. An earlier one can still leave a device without its configuration.
FAILING: Final = f"topk({MAX_ROWS}, {FAILED_IN_RANGE} > 0 or 0 * ({FAILED_EVER}))"
FULL: Final = f"{free_share(CHOSEN)} < {MIN_FREE_SHARE}"
RESTARTS: Final = f"max by ({DEVICE}) (changes({_own('process_start_time_seconds')}[$__range])) > 0"

_graph = partial(Panel, empty=NO_DEVICES)
_list = partial(table, width=8, labels=LABELS)


def _count(title: str, found: str, among: str, empty: str = NO_DEVICES, **more: Any) -> Panel:
    """Return the number of devices in ``found``. It is 0 only if ``among`` shows that some were examined."""
    query = f"count(count by ({DEVICE}) ({found})) or 0 * count({among})"
    return Panel(kind="stat", width=6, title=title, queries={"devices": query}, empty=empty, **more)


def _spread(expression: str) -> dict[str, str]:
    return {"highest": f"max({expression})", "median": f"quantile(0.5, {expression})"}


OF_FILES: Final = "and on (topic) broker_coverage_postponed_seconds"
"""Leaves out the topics of events, which have the step failed too."""


def _step(step: str) -> Panel:
    query = f'sum by (topic) (broker_coverage_steps{{topic=~"$topic",step="{step}"}} {OF_FILES})'
    return column(step.capitalize(), query, **STEP_COLOURS.get(step, {}))


FLEET: Final = [
    _count("Devices up", f"{UP} == 1", UP),
    _count("Devices down", f"{UP} == 0", UP, warn=1, text="While their hub is down, all devices are."),
    _count(
        "With failing handlers",
        f"{FAILED_IN_RANGE} > 0",
        ERRORS,
        bad=1,
        text="Devices on which a handler of events or calls raised an exception in the time range.",
    ),
    _count("With a full disk", FULL, free_share(CHOSEN), "no device has node_exporter", bad=1),
]

FAULTS: Final = [
    _list(
        column(
            "Was up",
            f"topk({MAX_ROWS}, max by ({DEVICE}) (avg_over_time({UP}[$__range]) and {UP} == 0))",
            "percentunit",
        ),
        title="Off or unreachable",
        sort_by="Was up",
        text=f"Devices whose last scrape failed, and the share of the time range in which they were up. {LIMITED}",
        empty="no device is known to be down",
    ),
    _list(
        column("Failures", FAILING, bad=1),
        title="Failing handlers",
        sort_by="Failures",
        text="Exceptions of event handlers and operations in the time range. With 0, the running program has failed"
        f" only before it. {LIMITED}",
        empty="no device reports a failure",
    ),
    _list(
        column(
            "Free",
            f"bottomk({MAX_ROWS}, min by ({DEVICE}, mountpoint) ({FULL}))",
            "percentunit",
            minimum=MIN_FREE_SHARE,
        ),
        title="Full disks",
        labels=LABELS | {"mountpoint": "Mount point"},
        sort_by="Free",
        ascending=True,
        text=f"Writable file systems with less than {MIN_FREE_SHARE:.0%} free, according to node_exporter. {LIMITED}",
        empty="no device reports a full disk",
    ),
    _list(
        column("Restarts", f"topk({MAX_ROWS}, {RESTARTS})"),
        title="Restarted",
        sort_by="Restarts",
        text=f"Restarts of each device's program in the time range. {LIMITED}",
        empty="no device reports a restart",
    ),
    _list(
        column("Events", f"topk({MAX_ROWS}, max by ({DEVICE}) ({_own('broker_spoke_listener_backlog')}) > 0)"),
        title="Waiting for a handler",
        sort_by="Events",
        text=f"If the number keeps growing, a handler hangs or is too slow. {LIMITED}",
        empty="no device reports waiting events",
    ),
    _list(
        column(
            "Up",
            f"topk({MAX_ROWS}, max by ({DEVICE}, {SOURCE_LABEL}) ({dead_exporters(CHOSEN)}))",
            "bool_yes_no",
            minimum=1,
        ),
        title="Exporters down",
        labels=LABELS | {SOURCE_LABEL: "Exporter"},
        sort_by="Up",
        text=f"Exporters that fail their scrapes although their device answers. {LIMITED}",
        empty="no exporter is known to be down",
    ),
]

ROLLOUTS: Final = [
    table(
        *map(_step, STEPS),
        title="Devices by step",
        width=24,
        labels={"topic": "Topic"},
        sort_by="Failed",
        text="The receivers of each topic's newest file, scraped or not. An offline one keeps its last step. The web"
        " console and `broker receipts` have each device's version, and its error or reason for postponing.",
        empty=NO_FILE,
    ),
    Panel(
        title="Progress of rollouts",
        width=24,
        stacked=True,
        queries=sum_by(f"broker_coverage_steps{TOPIC} {OF_FILES}", "step"),
        empty=NO_FILE,
    ),
]

DEVICES: Final = Board(
    name="devices",
    title="Devices",
    text="The devices that are scraped through a hub, and the rollouts of files.",
    targets=f'broker_build_info{{{SOURCE_LABEL}=~".*"}}',
    variables={"instance": of_program("up"), "topic": "broker_coverage_postponed_seconds"},
    rows={
        "Fleet": FLEET,
        "Faults": FAULTS,
        "Rollouts": ROLLOUTS,
        "History": [
            _graph(title="Devices up and down", stacked=True, queries={"up": f"sum({UP})", "down": f"sum(1 - {UP})"}),
            _graph(
                title="Failures on devices",
                unit="cps",
                queries={
                    "event handlers": f"sum({rate(ERRORS)})",
                    "operations": f"sum({rate(FAILED_CALLS)})",
                    "events lost": f"sum({rate(_own('broker_spoke_events_lost_total'))})",
                    "events dropped": f"sum({rate(_own('broker_spoke_events_dropped_total'))})",
                },
            ),
            _graph(title="Scrapes through hubs", unit="cps", queries=rate_by("broker_scrapes_total", "result")),
            _graph(
                title="Processor of devices",
                unit="percentunit",
                queries=_spread(rate(_own("process_cpu_seconds_total"))),
            ),
            _graph(title="Memory of devices", unit="bytes", queries=_spread(_own("process_resident_memory_bytes"))),
            _graph(
                title="Releases",
                stacked=True,
                queries={"{{version}}": f"topk(10, count by (version) ({_own('broker_build_info')}))"},
                text="The devices that run each release of this package.",
            ),
        ],
    },
)
