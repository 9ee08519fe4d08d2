"""PromQL about the devices that Prometheus scrapes through a hub, which the rules and the dashboards share."""

from __future__ import annotations

from typing import Final

from broker.monitoring.site import select
from broker.protocol.scrape import OWN, SOURCE_LABEL

__all__ = ["DEVICE", "MIN_FREE_SHARE", "dead_exporters", "free_share", "of_exporter", "of_program"]

DEVICE: Final = "job, instance"
"""The labels that all targets of one device have in common."""
MIN_FREE_SHARE: Final = 0.05
"""A file system with less free space than this counts as full."""


def of_program(metric: str, *matchers: str) -> str:
    """Select a metric of the devices' own programs."""
    return select(metric, f'{SOURCE_LABEL}="{OWN}"', *matchers)


def of_exporter(metric: str, *matchers: str) -> str:
    """Select a metric of the devices' exporters, whatever they are named."""
    return select(metric, f'{SOURCE_LABEL}!~"{OWN}|"', *matchers)


def dead_exporters(selector: str) -> str:
    """Return PromQL for the exporters that fail their scrapes although their device answers."""
    return f"{of_exporter('up', selector)} == 0 and on ({DEVICE}) {of_program('up', selector)} == 1"


def free_share(selector: str) -> str:
    """Return PromQL for the free share of each writable file system, according to node_exporter."""
    free = of_exporter("node_filesystem_avail_bytes", selector)
    size = of_exporter("node_filesystem_size_bytes", selector)
    read_only = of_exporter("node_filesystem_readonly", selector)
    return f"({free} / {size} unless {read_only} == 1)"
