"""The hub's watch on its relays: probes itself through them, goes to another one, makes a connection anew or the
endpoint, and tells /readyz, the metrics and the log. What to do is the core's to say (protocol/reachability.py).

It also sees when the hub's own addresses change, which relays are what finds them out.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker import _gossip_ext as ext
from broker.config.values import relay_url
from broker.discovery.relays import on_this_machine
from broker.errors import Closed
from broker.protocol.reachability import (
    Effect,
    Outcome,
    ProbeRelay,
    RebuildEndpoint,
    ReconnectRelay,
    RelayMonitor,
    RemoveRelay,
    RestoreRelay,
)

__all__ = ["RelayWatch"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 0.25
"""Seconds between looks at what the extension knows; most cost a lock and a comparison."""


class RelayWatch(Collector):
    """Of one hub. ``on_addresses`` is called when its addresses have changed."""

    def __init__(self, endpoint: ext.Endpoint, urls: Sequence[str], on_addresses: Callable[[], None]) -> None:
        self._endpoint, self._on_addresses = endpoint, on_addresses
        self._machine = RelayMonitor([relay_url(url) for url in urls], time.monotonic())
        self._addrs = endpoint.addrs()
        self._logged_reachability: dict[str, bool | None] = {}
        self._probe_outcomes: dict[Outcome, int] = {}
        self._last_probe_seconds = 0.0

    async def run(self) -> None:
        """For as long as the hub lives."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            try:
                self._poll()
            except Closed:
                return

    def not_ready_reason(self) -> str | None:
        """Why spokes do not reach this hub, if it has no other way for them than relays."""
        if not on_this_machine(self._endpoint.addrs(), ()):
            return None
        if self._machine.reachable is False:
            return f"not reachable through its relays: {self._describe_failures()}"
        return None if self._probe_outcomes else "its relays have not been reached yet"

    def readiness_details(self) -> dict[str, Any]:
        """What /readyz says besides."""
        rows = [
            {"url": url, "home": url == self._machine.home, "reachable": reachable, "message": message}
            for url, (reachable, message) in self._machine.relays().items()
        ]
        return {"relays": rows}

    def collect(self) -> Iterable[Metric]:
        text = "Whether a probe of its own reaches the hub through the relay. Left out where nothing is known."
        reachable = GaugeMetricFamily("broker_relay_reachable", text, labels=("relay",))
        home = GaugeMetricFamily(
            "broker_relay_home", "1: the relay that the hub is reachable through.", labels=("relay",)
        )
        for url, (known, _) in self._machine.relays().items():
            if known is not None:
                reachable.add_metric((url,), int(known))
            home.add_metric((url,), int(url == self._machine.home))
        yield from (reachable, home, *self._collect_counters())

    # Inside.

    def _collect_counters(self) -> Iterator[Metric]:
        text = "Probes of the hub through its relays, by how they ended."
        probes = CounterMetricFamily("broker_relay_probes", text, labels=("outcome",))
        for outcome, count in self._probe_outcomes.items():
            probes.add_metric((outcome,), count)
        yield probes
        yield GaugeMetricFamily(
            "broker_relay_probe_seconds", "What the last probe took.", value=self._last_probe_seconds
        )
        done = {
            "moves": ("Times that the hub left a relay for another.", self._machine.moves),
            "renewals": ("Times that the hub made its connection to a relay anew.", self._machine.renewals),
            "rebuilds": ("Times that the hub made its endpoint for relays anew.", self._machine.rebuilds),
        }
        for name, (text, count) in done.items():
            yield CounterMetricFamily(f"broker_relay_{name}", text, value=count)

    def _poll(self) -> None:
        now, home = time.monotonic(), self._endpoint.home_relay()
        effects: list[Effect] = []
        self._machine.on_relays_lost(now, map(relay_url, self._endpoint.lost_relays()))
        if error := self._endpoint.rebuilt():
            log.warning("the endpoint for relays could not be made anew, the old one stays: %s", error)
        if (probed := self._endpoint.probed()) is not None:
            outcome, self._last_probe_seconds, message = probed
            self._probe_outcomes[outcome] = self._probe_outcomes.get(outcome, 0) + 1
            log.debug("probe by relay: %s after %.3f s: %s", outcome, self._last_probe_seconds, message)
            effects += self._machine.on_probe_result(now, outcome, message)
        url, _, trouble, denied = home or ("", False, None, False)
        effects += self._machine.poll(now, relay_url(url) if url else None, trouble if denied else None)
        for effect in effects:
            self._apply_effect(effect)
        self._log_changes()
        if (addrs := self._endpoint.addrs()) != self._addrs:
            log.info("the hub's addresses are %s now, no longer %s", ", ".join(addrs), ", ".join(self._addrs))
            self._addrs = addrs
            self._on_addresses()

    def _apply_effect(self, effect: Effect) -> None:
        match effect:
            case ProbeRelay(url, limit):
                self._endpoint.probe(url, limit)
            case RemoveRelay(url):
                log.warning("leaving the relay %s for another one", url)
                self._endpoint.remove_relay(url)
            case RestoreRelay(url):
                self._endpoint.insert_relay(url)
            case ReconnectRelay(url):
                log.warning("making the connection to the relay %s anew", url)
                self._endpoint.renew_relay(url)
            case RebuildEndpoint():
                log.warning("making the endpoint for relays anew: %s", self._describe_failures())
                self._endpoint.rebuild()

    def _log_changes(self) -> None:
        """What has changed since it was last said."""
        for url, (reachable, message) in self._machine.relays().items():
            if self._logged_reachability.get(url) == reachable:
                continue
            self._logged_reachability[url] = reachable
            if reachable is False:
                log.warning("this hub is not reachable through the relay %s: %s", url, message)
            elif reachable:
                log.info("this hub is reachable through the relay %s", url)

    def _describe_failures(self) -> str:
        relays = self._machine.relays().items()
        return "; ".join(f"{url}: {message}" for url, (reachable, message) in relays if reachable is False)
