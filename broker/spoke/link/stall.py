"""Leaves a connection to the hub through which nothing comes any more though QUIC keeps it. When that is, is the core's
to say (protocol/stall.py). The link then dials again, with every address and relay that it knows, and what was under
way ends as with any connection that was lost. Not here: connections between spokes.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Protocol

from broker.protocol.stall import POLL_INTERVAL, StallDetector
from broker.runtime.clock import Alarm
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link

__all__ = ["StallWatch"]

log = logging.getLogger("broker.spoke")


class Prober(Protocol):
    """An object that can send the hub a request whose only purpose is to get a reply."""

    def probe(self) -> asyncio.Future[Any] | None:
        """Send the request and return a future for its reply, or None if the send queue is full."""


class StallWatch(Component):
    """Of one spoke's link."""

    def __init__(self, link: Link, calls: Prober) -> None:
        self._link, self._calls = link, calls
        self._detector = StallDetector(link.options.idle_timeout)
        self._answer: asyncio.Future[Any] | None = None
        self._alarm = Alarm(link.clock, self._on_alarm)

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        """Without relays there is nothing to watch: direct paths QUIC gives up soon."""
        self._detector, self._answer = StallDetector(self._link.options.idle_timeout), None
        if (endpoint := self._link.endpoint) is not None and endpoint.relay_urls():
            self._alarm.set(self._link.clock.monotonic() + POLL_INTERVAL)

    def on_hub_disconnected(self) -> None:
        self._alarm.cancel()

    def _on_alarm(self) -> None:
        now = self._link.clock.monotonic()
        self._alarm.set(now + POLL_INTERVAL)
        self._poll(now)

    def _poll(self, now: float) -> None:
        link, conn = self._link, self._link.conn
        if conn is None or link.endpoint is None:
            return
        if self._answer is not None and self._answer.done():
            self._answer = None
            self._detector.on_probe_answered()
        match self._detector.poll(now, link.endpoint.paths(conn)):
            case "ask":
                if self._answer is not None:
                    self._answer.cancel()
                self._answer = self._calls.probe()
                self._detector.on_probe_sent(self._answer is not None)
            case "leave":
                log.warning("nothing comes through the connection to the hub any more; connecting again")
                link.disconnect("nothing came through it any more, though one of its paths was alive")
