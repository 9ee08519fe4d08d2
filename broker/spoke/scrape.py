"""Answers the scrapes that come through the hub, for a spoke that has opted in. protocol/scrape.py has the format."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from prometheus_client import CollectorRegistry

from broker.errors import ExecutionFailed
from broker.monitoring.device_series import device_text
from broker.monitoring.spoke import SpokeCollector
from broker.protocol.registration import Operation
from broker.protocol.scrape import OWN, TIMEOUT_HEADER, Output, pack, parse_timeout
from broker.protocol.wire import SCRAPE_PREFIX
from broker.spoke.calls.operations import Call, Offer
from broker.spoke.component import Component, ConnectedHub, HubRefusal
from broker.spoke.exporters import FETCH_SECONDS, check_exporters, fetch
from broker.spoke.handlers.threads import in_own_thread
from broker.spoke.plain_hub import unsupported
from broker.spoke.runtime import SpokeRuntime

__all__ = ["ScrapeServer"]

log = logging.getLogger("broker.spoke")

NOT_SCRAPED: Final = "Prometheus cannot scrape this spoke: %s"
MAX_FETCHES: Final = 3
"""The most requests to one exporter at a time: enough for a pair of Prometheus servers and a person with curl."""
MIN_TIMEOUT: Final = 0.01
"""The least time that an exporter is told it has. Some take a timeout of 0 for none."""


class ScrapeServer(Component):
    """The component that owns a spoke's sources of metrics, and limits how many scrapes read each at a time."""

    def __init__(self, runtime: SpokeRuntime) -> None:
        self._registries: dict[CollectorRegistry, None] = {}
        self._spoke_names: set[str] = set()
        self._exporters: dict[str, str] = {}
        self._has_warned_of_hub = False
        self.follow(runtime)
        if runtime.link.up:
            self._check_hub(is_plain=runtime.link.hub_is_plain)

    def follow(self, runtime: SpokeRuntime) -> None:
        """Join a new run of the spoke, which may have another event loop."""
        self._fetches = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, MAX_FETCHES))
        self._reading: asyncio.Future[Output] | None = None
        """The latest reading of the registries, which can outlast its scrape."""
        runtime.add_first(self)

    def add_registry(
        self, registry: CollectorRegistry, collector: SpokeCollector, declare: Callable[[Offer], None]
    ) -> None:
        """Include a registry, in which ``collector`` has the spoke's metrics."""
        if not self._registries:
            declare(Offer(_operation(OWN), self._read_own))
        self._spoke_names.update(family.name for family in collector.describe())
        self._registries[registry] = None

    def add_exporters(self, exporters: Mapping[str, str], declare: Callable[[Offer], None]) -> None:
        """Include exporters. One whose name is known gets the new URL."""
        check_exporters({**self._exporters, **exporters})
        for name, url in exporters.items():
            if name not in self._exporters:
                declare(Offer(_operation(name), partial(self._read_exporter, name)))
            self._exporters[name] = url

    async def _read_own(self, _input: Any, _call: Call) -> Output:
        # Scrapes that overlap share a reading. So a slow collector delays none of them twice, and one that hangs takes
        # no further thread at each scrape.
        if self._reading is None or self._reading.done():
            registries = list(self._registries)
            self._reading = in_own_thread(lambda: _output(device_text(registries, self._spoke_names)))
        return await asyncio.shield(self._reading)

    async def _read_exporter(self, name: str, _input: Any, call: Call) -> Output:
        loop = asyncio.get_running_loop()
        timeout = parse_timeout(call.headers.get(TIMEOUT_HEADER, "")) or FETCH_SECONDS
        arrived_at = loop.time()
        async with self._fetches[name]:
            waited = round(loop.time() - arrived_at, 2)
            answer = await fetch(name, self._exporters[name], max(timeout - waited, MIN_TIMEOUT))
            output: Output = await in_own_thread(partial(_output, answer.text, answer.is_openmetrics))
        return output

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._check_hub(is_plain=hub.is_plain)

    def _check_hub(self, *, is_plain: bool) -> None:
        if is_plain and not self._has_warned_of_hub:
            self._has_warned_of_hub = True
            log.warning(NOT_SCRAPED, unsupported("scrapes"))

    def on_refusal(self, refusal: HubRefusal) -> None:
        if (refusal.code, refusal.action, refusal.about) == ("ACCESS_DENIED", "offer", SCRAPE_PREFIX + OWN):
            log.warning(NOT_SCRAPED, f'in the config of the hub, add "{SCRAPE_PREFIX}*" to `offer` in its scope')


def _operation(source: str) -> Operation:
    return Operation(SCRAPE_PREFIX + source, "query", description="Metrics for the hub's /scrape")


def _output(text: bytes, is_openmetrics: bool = False) -> Output:
    try:
        return pack(text, is_openmetrics=is_openmetrics)
    except ValueError as error:
        raise ExecutionFailed(str(error)) from None
