"""Keeps the hub reachable through its relays, and reports their state to /readyz, the metrics and the log.

The state machine in protocol/reachability.py decides when to probe a relay, switch to another or reconnect. This module
feeds it from the extension and applies its effects. It also detects changes of the hub's own addresses,
which relays discover.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from broker import _gossip_ext as ext
from broker.config.values import relay_url
from broker.discovery.relays import all_on_loopback
from broker.errors import Closed
from broker.monitoring.exposition import CounterTable
from broker.protocol.reachability import (
    Effect,
    HomeState,
    Outcome,
    ProbeRelay,
    ReconnectRelay,
    RelayMonitor,
    RemoveRelay,
    RestoreRelay,
)
from broker.protocol.relay_ticket import without_pin

__all__ = ["RelayWatch"]

log = logging.getLogger("broker.hub")

POLL_INTERVAL: Final = 0.25
"""Seconds between polls of the state of the hub's relay connections in the Rust extension. Most polls cost only a lock
and a comparison."""


class RelayWatch(Collector):
    """Monitors one hub's relays and fails over between them. Calls ``on_addresses`` when the hub's addresses change."""

    def __init__(
        self, endpoint: ext.Endpoint, urls: Sequence[str], on_addresses: Callable[[], None], *, metered: bool = False
    ) -> None:
        self._endpoint = endpoint
        self._on_addresses = on_addresses
        self._machine = RelayMonitor([relay_url(url) for url in urls], time.monotonic(), metered=metered)
        self._addrs = endpoint.addrs()
        self._logged: dict[str, tuple[bool | None, bool]] = {}
        """By relay, the reachability that was logged last, and whether there was a problem."""
        self._probe_outcomes = Counter[Outcome]()
        self._last_probe_seconds = 0.0

    async def run(self) -> None:
        """Poll the state of the hub's relay connections, and react to failures, until the endpoint closes."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            try:
                self._poll()
            except Closed:
                return

    def not_ready_reason(self) -> str | None:
        """Return why spokes cannot reach the hub, or None if a relay works or the hub has a non-loopback address."""
        if not all_on_loopback(self._endpoint.addrs(), ()):
            return None
        if self._machine.reachable is False:
            return f"not reachable through its relays: {self._describe_failures()}"
        return None if self._probe_outcomes else "its relays have not been reached yet"

    def readiness_details(self) -> dict[str, Any]:
        """Return the state of each relay for the body of /readyz."""
        rows = [
            {"url": url, "home": url == self._machine.home, "reachable": reachable, "message": message}
            for url, (reachable, message) in self._machine.relays().items()
        ]
        return {"relays": rows}

    def collect(self) -> Iterable[Metric]:
        text = "1 if the hub's probe reaches the hub through this relay, else 0. Absent while that is unknown."
        reachable = GaugeMetricFamily("broker_relay_reachable", text, labels=("relay",))
        home = GaugeMetricFamily(
            "broker_relay_home", "1 for the hub's home relay, through which spokes reach it, else 0.", labels=("relay",)
        )
        for url, (known, _) in self._machine.relays().items():
            if known is not None:
                reachable.add_metric((without_pin(url),), int(known))
            home.add_metric((without_pin(url),), int(url == self._machine.home))
        yield from (reachable, home, *self._collect_counters())

    def _collect_counters(self) -> Iterator[Metric]:
        text = "Probes of the hub through its relays, by outcome."
        rows = [((outcome,), count) for outcome, count in self._probe_outcomes.items()]
        yield CounterTable("broker_relay_probes", text, ("outcome",), rows)
        yield GaugeMetricFamily(
            "broker_relay_probe_seconds", "Duration of the last probe through a relay.", value=self._last_probe_seconds
        )
        counters = {
            "moves": ("Times that the hub switched to another home relay.", self._machine.moves),
            "renewals": ("Times that the hub reconnected to a relay.", self._machine.renewals),
        }
        for name, (text, count) in counters.items():
            yield CounterMetricFamily(f"broker_relay_{name}", text, value=count)

    def _poll(self) -> None:
        """Check the hub's relays once: pass their state to the reachability state machine, perform the actions that it
        returns (such as probing or switching a relay), and check whether the hub's addresses changed."""
        now = time.monotonic()
        home = self._endpoint.home_relay()
        effects: list[Effect] = []
        self._machine.on_relays_lost(now, map(relay_url, self._endpoint.lost_relays()))
        if (probed := self._endpoint.probed()) is not None:
            outcome, self._last_probe_seconds, message = probed
            self._probe_outcomes["unreachable" if outcome == "offline" else outcome] += 1
            log.debug("probe by relay: %s after %.3f s: %s", outcome, self._last_probe_seconds, message)
            effects += self._machine.on_probe_result(now, outcome, message)
        url, connected, relay_error, denied = home or ("", False, None, False)
        state: HomeState = "connected" if connected else "waiting" if relay_error else "connecting"
        effects += self._machine.poll(now, relay_url(url) if url else None, relay_error if denied else None, state)
        for effect in effects:
            self._apply_effect(effect)
        self._log_changes()
        if (addrs := self._endpoint.addrs()) != self._addrs:
            log.debug("the hub's addresses changed to %s (were %s)", ", ".join(addrs), ", ".join(self._addrs))
            self._addrs = addrs
            self._on_addresses()

    def _apply_effect(self, effect: Effect) -> None:
        match effect:
            case ProbeRelay(url, limit):
                self._endpoint.probe(url, limit)
            case RemoveRelay(url):
                log.warning("switching from the relay %s to another one", without_pin(url))
                self._endpoint.remove_relay(url)
            case RestoreRelay(url):
                self._endpoint.insert_relay(url)
            case ReconnectRelay(url):
                # While a relay is known to fail, that has been logged, and this repeats every few seconds.
                level = logging.DEBUG if self._logged.get(url) == (False, True) else logging.WARNING
                log.log(level, "reconnecting to the relay %s", without_pin(url))
                self._endpoint.renew_relay(url)

    def _log_changes(self) -> None:
        """Log each relay whose reachability has changed since it was last logged."""
        for url, (reachable, message) in self._machine.relays().items():
            state = reachable, bool(message)
            if self._logged.get(url) == state:
                continue
            self._logged[url] = state
            if reachable is False:
                log.warning("this hub is not reachable through the relay %s: %s", without_pin(url), message)
            elif reachable:
                log.info("this hub is reachable through the relay %s", without_pin(url))
            elif message:
                log.warning(
                    "this hub can neither test the relay %s nor vouch for its devices there; if that is a `broker "
                    "relay` that admits this hub, upgrade it (%s)",
                    *(without_pin(url), message),
                )

    def _describe_failures(self) -> str:
        relays = self._machine.relays().items()
        return "; ".join(f"{without_pin(url)}: {message}" for url, (reachable, message) in relays if reachable is False)
