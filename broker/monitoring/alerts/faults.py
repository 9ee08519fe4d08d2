"""The recording rules that name faulty devices, and the PromQL of the alerts that count them.

A device chooses the labels of its metrics, but not those of ``up``. So each fault takes its labels from ``up``.
docs/decisions/0068-devices-in-rules.md gives the reasons.
"""

from __future__ import annotations

from textwrap import indent
from typing import Final, Literal

from broker.monitoring.alerts.expression import WINDOW, duration
from broker.monitoring.alerts.targets import MAX_RESTARTS, RESTART_WINDOW, Record
from broker.monitoring.devices import DEVICE, MIN_FREE_SHARE, dead_exporters, free_share, of_program
from broker.monitoring.site import MARKERS, down_targets, select
from broker.protocol.scrape import SOURCE_LABEL

__all__ = ["FAULT", "HANDLER_WINDOW", "Fault", "count", "records", "unscraped"]

Fault = Literal["down", "handlers", "disk", "restarts", "exporter"]

FAULT: Final = "broker:device:fault"
HANDLER_WINDOW: Final = 600
"""Seconds for which a failure of a handler counts as a fault of its device."""


def records(selector: str) -> list[Record]:
    """Return the rules that record a series with the value 1 for each fault of each device."""
    up = of_program("up", selector)
    starts = of_program("process_start_time_seconds", selector)
    conditions: dict[Fault, str] = {
        "down": f"{up} == 0",
        "handlers": _failing_handlers(selector),
        "disk": f"{free_share(selector)} < {MIN_FREE_SHARE}",
        "restarts": f"changes({starts}[{duration(RESTART_WINDOW)}]) > {MAX_RESTARTS}",
        # An exporter often starts later than the program, and in a large fleet some device has always just booted.
        "exporter": f"{dead_exporters(selector)}\nand on ({DEVICE}) min_over_time({up}[{duration(WINDOW)}]) == 1",
    }
    return [
        Record(
            FAULT,
            f"group without ({SOURCE_LABEL}) ({up} and on ({DEVICE}) (\n{indent(condition, '  ')}\n))",
            {"fault": fault},
        )
        for fault, condition in conditions.items()
    ]


def _failing_handlers(selector: str) -> str:
    """Return PromQL for the devices on which a handler has failed lately, or on every event.

    One failure counts, because a device may get one configuration a week.
    """
    errors = of_program("broker_spoke_handler_errors_total", selector)
    events = of_program("broker_spoke_events_received_total", selector)
    started = of_program("process_start_time_seconds", selector)
    # increase() misses a failure between the program's start and its first scrape.
    return (
        f"increase({errors}[{duration(HANDLER_WINDOW)}]) > 0\n"
        f"or {errors} > 0\n  and on ({DEVICE}) abs(time() - {started}) < {HANDLER_WINDOW}\n"
        f"or (sum by ({DEVICE}) ({errors}) > 0)\n  >= sum by ({DEVICE}) ({events})"
    )


def count(selector: str, fault: Fault) -> str:
    """Return PromQL for the number of each job's devices that have a fault. One lost scrape does not change it."""
    series = select(FAULT, f'fault="{fault}"', selector)
    return f"count without (instance, fault) (last_over_time({series}[{duration(WINDOW)}]))"


def unscraped(selector: str) -> str:
    """Return PromQL for the size of each job in which no device answers, unless the devices or the hubs are down."""
    up = of_program("up", selector)
    offline = select("broker_scrapes_total", 'result="offline"', selector)
    return (
        f"count without (instance, {SOURCE_LABEL}) ({up}) unless on (job) {up} == 1\n"
        f"and on () {select(MARKERS['hub'], selector)}\n"
        f"unless on () ({down_targets(selector, 'hub')} or increase({offline}[{duration(WINDOW)}]) > 0)"
    )
