"""Answers the scrapes that come through the hub, for a spoke that has opted in. protocol/scrape.py has the format."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Container, Mapping
from functools import partial
from typing import Any, Final

from prometheus_client import CollectorRegistry

from broker.errors import ExecutionFailed
from broker.monitoring.device_series import device_text
from broker.monitoring.spoke import SpokeCollector
from broker.protocol.registration import Operation
from broker.protocol.scrape import OWN, pack
from broker.protocol.wire import SCRAPE, SCRAPE_PREFIX
from broker.spoke.calls.operations import Call, Offer
from broker.spoke.component import Component, ConnectedHub, HubRefusal
from broker.spoke.exporters import check_exporters, fetch
from broker.spoke.handlers.threads import in_own_thread
from broker.spoke.runtime import SpokeRuntime

__all__ = ["ScrapeServer"]

log = logging.getLogger("broker.spoke")

NOT_SCRAPED: Final = "Prometheus cannot scrape this spoke: %s"


class ScrapeServer(Component):
    """The component that owns a spoke's sources of metrics, and reads each for one scrape at a time."""

    def __init__(self, runtime: SpokeRuntime) -> None:
        self._registries: dict[CollectorRegistry, None] = {}
        self._spoke_names: set[str] = set()
        self._exporters: dict[str, str] = {}
        self._has_warned_of_hub = False
        self.follow(runtime)
        if runtime.link.up:
            self._check_hub(runtime.link.hub_capabilities)

    def follow(self, runtime: SpokeRuntime) -> None:
        """Join a new run of the spoke, which may have another event loop."""
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._reading: asyncio.Future[str] | None = None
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

    async def _read_own(self, _input: Any, _call: Call) -> str:
        registries = list(self._registries)
        async with self._locks[OWN]:
            if self._reading is not None:  # a collector that hangs must not take a further thread at each scrape
                await asyncio.wait([self._reading])
            self._reading = in_own_thread(lambda: _output(device_text(registries, self._spoke_names)))
            return await asyncio.shield(self._reading)

    async def _read_exporter(self, name: str, _input: Any, _call: Call) -> str:
        async with self._locks[name]:
            text = await fetch(name, self._exporters[name])
            output: str = await in_own_thread(partial(_output, text))
        return output

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._check_hub(hub.registration.capabilities)

    def _check_hub(self, capabilities: Container[str]) -> None:
        if SCRAPE not in capabilities and not self._has_warned_of_hub:
            self._has_warned_of_hub = True
            log.warning(NOT_SCRAPED, "its hub has no /scrape; upgrade the hub to 0.6.0 or later")

    def on_refusal(self, refusal: HubRefusal) -> None:
        if (refusal.code, refusal.action, refusal.about) == ("ACCESS_DENIED", "offer", SCRAPE_PREFIX + OWN):
            log.warning(NOT_SCRAPED, f'in the config of the hub, add "{SCRAPE_PREFIX}*" to `offer` in its scope')


def _operation(source: str) -> Operation:
    return Operation(SCRAPE_PREFIX + source, "query", description="Metrics for the hub's /scrape")


def _output(text: bytes) -> str:
    try:
        return pack(text)
    except ValueError as error:
        raise ExecutionFailed(str(error)) from None
