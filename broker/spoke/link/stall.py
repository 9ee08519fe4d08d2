"""Disconnects from the hub when the connection stalls, that is, stays open but delivers no data.

protocol/stall.py decides when that is the case. The link then redials with every address and relay that it knows, and
calls in flight fail as after any disconnect. Direct connections between spokes are not watched.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Protocol

from broker.protocol.stall import POLL_INTERVAL, PROBE_PADDING, Progress, StallDetector
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link

__all__ = ["StallWatch"]

log = logging.getLogger("broker.spoke")


class Prober(Protocol):
    """An object that can send the hub a request whose only purpose is to get a reply."""

    def probe(self, padding: str) -> asyncio.Future[Any] | None:
        """Send the hub a probe that carries ``padding``, and return a future for its reply, or None if the send queue
        is full."""


class StallWatch(Component):
    """The spoke component that probes the connection to the hub, and disconnects if it stays open but
    delivers no data."""

    def __init__(self, link: Link, calls: Prober) -> None:
        self._link, self._calls = link, calls
        self._detector = StallDetector(link.options.idle_timeout)
        self._answer: asyncio.Future[Any] | None = None
        self._alarm = Alarm(link.clock, self._on_alarm)

    @property
    def unheard(self) -> float:
        """The seconds for which the hub's packets have arrived while it has acknowledged none of this spoke's."""
        return self._detector.unheard

    @property
    def unacknowledged(self) -> float:
        """The seconds since a write for which the hub has acknowledged no packet, even if its stream advances."""
        return self._detector.unacknowledged

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """Start checking the new hub connection for stalls, if it uses QUIC."""
        self._detector, self._answer = StallDetector(self._link.options.idle_timeout), None
        if self._link.endpoint is not None:
            self._alarm.set(self._link.clock.monotonic() + POLL_INTERVAL)

    def on_hub_disconnected(self) -> None:
        self._alarm.cancel()

    def _on_alarm(self) -> None:
        now = self._link.clock.monotonic()
        self._alarm.set(now + POLL_INTERVAL)
        self._poll(now)

    def _poll(self, now: float) -> None:
        link, conn = self._link, self._link.conn
        if conn is None or link.endpoint is None or (reading := link.endpoint.progress(conn)) is None:
            return
        is_direct = (stats := link.stats()) is not None and stats.path == "direct"
        match self._detector.poll(now, Progress(*reading), is_direct=is_direct):
            case "ask":
                log.debug("the stream to the hub does not advance; sending a probe")
                if self._answer is not None:
                    self._answer.cancel()
                self._answer = self._calls.probe(PROBE_PADDING)
            case "leave":
                log.warning("the connection to the hub has stalled; connecting again")
                link.disconnect("the connection stalled, although one of its paths was alive")
