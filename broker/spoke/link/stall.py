"""Leaves a connection to the hub through which nothing comes any more though QUIC keeps it. When that is, is the core's
to say (protocol/stall.py). The link then dials again, with every address and relay that it knows, and what was under
way ends as with any connection that was lost. Not here: connections between spokes.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from broker.runtime.clock import Alarm
from broker.protocol.stall import TURN, Stall
from broker.spoke.calls.calls import Calls
from broker.spoke.link.link import Link
from broker.spoke.part import Part, Welcome

__all__ = ["StallWatch"]

log = logging.getLogger("broker.spoke")


class StallWatch(Part):
    """Of one spoke's link."""

    def __init__(self, link: Link, calls: Calls) -> None:
        self._link, self._calls = link, calls
        self._stall = Stall(link.options.idle_timeout)
        self._answer: asyncio.Future[Any] | None = None
        self._alarm = Alarm(link.clock, self._ring)

    def hub_up(self, hub: Welcome) -> None:
        """Without relays there is nothing to watch: direct paths QUIC gives up soon."""
        self._stall, self._answer = Stall(self._link.options.idle_timeout), None
        if (endpoint := self._link.endpoint) is not None and endpoint.relay_urls():
            self._alarm.set(self._link.clock.monotonic() + TURN)

    def hub_down(self) -> None:
        self._alarm.cancel()

    def _ring(self) -> None:
        now = self._link.clock.monotonic()
        self._alarm.set(now + TURN)
        self._turn(now)

    def _turn(self, now: float) -> None:
        link, conn = self._link, self._link.conn
        if conn is None or link.endpoint is None:
            return
        if self._answer is not None and self._answer.done():
            self._answer = None
            self._stall.answered()
        match self._stall.look(now, link.endpoint.paths(conn)):
            case "ask":
                if self._answer is not None:
                    self._answer.cancel()
                self._answer = self._calls.probe()
                self._stall.asked(self._answer is not None)
            case "leave":
                log.warning("nothing comes through the connection to the hub any more; connecting again")
                link.leave("nothing came through it any more, though one of its paths was alive")
