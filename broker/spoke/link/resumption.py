"""Gives up a silent connection to the hub when a new one would work sooner.

TCP, QUIC and iroh's relay client each back off during an outage, and none can be told to try now. A connection may
therefore stand still for 20 s after the machine's network is back, where a new one takes a second. And a hub that has
moved may be reachable only by a relay or address that it announced after the endpoint was bound.

Reconnecting fails the calls in flight, so a short outage that ends on the same network is left to run its course.
"""

from __future__ import annotations

import asyncio
from typing import Final

from broker.discovery.routes import POLL_INTERVAL, NetworkWatch
from broker.protocol.stall import PROBE_PADDING, Progress
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link
from broker.spoke.link.silence import hub_silence
from broker.spoke.link.stall import Prober

__all__ = ["ResumptionWatch"]

MAX_AWAITED_OUTAGE: Final = 10.0
"""Seconds of silence up to which the backoffs are short enough to wait for."""
RESUME_TIME: Final = 3.0
"""Seconds that a connection has to advance once there is a way to the hub, besides `RESUME_ROUND_TRIPS`."""
RESUME_ROUND_TRIPS: Final = 8
"""The round trips that it takes to connect to a relay again and to hear from the hub through it."""
MIN_BACKLOG_BYTES: Final = 16_384
"""Bytes that the stream must carry in that time if the probe is not answered."""


class ResumptionWatch(Component):
    """The spoke component that looks for a way to a silent hub, and reconnects if the connection does not take it."""

    def __init__(self, link: Link, calls: Prober) -> None:
        self._link, self._calls = link, calls
        self._task: asyncio.Task[None] | None = None
        self._routes: frozenset[str] = frozenset()
        """The machine's routes and addresses when the connection was made."""

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        if self._link.upkeep is not None and (read := self._link.network_reader()) is not None:
            self._routes = read().routes

    def on_hub_silent(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._watch(), name="broker-resumption")

    def on_hub_disconnected(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def close(self) -> None:
        self.on_hub_disconnected()

    async def _watch(self) -> None:
        if (sign := await self._wait_for_sign()) is not None and not await self._advances():
            self._link.start_afresh(f"idle timeout: {sign}, and the connection does not resume")

    async def _wait_for_sign(self) -> str | None:
        """Return what suggests that the hub can be reached, or None if the silence ends without such a sign."""
        link, changed = self._link, asyncio.Event()
        if link.upkeep is None or (read := link.network_reader()) is None:
            return None

        def on_change(slept: bool) -> None:
            if slept or longest > MAX_AWAITED_OUTAGE or read().routes - self._routes:
                changed.set()

        network, longest = NetworkWatch(read, link.clock, on_change), 0.0
        trial = asyncio.create_task(link.upkeep.finds_hub_elsewhere(), name="broker-trial")
        try:
            is_silent = True
            while is_silent:
                # One more round follows the silence, since packets may arrive before the change is noticed.
                seconds = hub_silence(link)
                is_silent, longest = seconds > 0, max(longest, seconds)
                await asyncio.sleep(2 * POLL_INTERVAL)
                if changed.is_set():
                    return "the network is back"
                if trial.done() and trial.result() and hub_silence(link):
                    return "the hub answers elsewhere"
            return None
        finally:
            network.stop()
            trial.cancel()

    async def _advances(self) -> bool:
        """Send the hub a probe, and return whether it is answered in time, or waits behind a backlog that is moving.

        A few bytes prove nothing, because the rest may have been sent on a path that has died.
        """
        if (before := self._progress()) is None:
            return True
        answer = self._calls.probe(PROBE_PADDING)
        try:
            await asyncio.sleep(RESUME_TIME + RESUME_ROUND_TRIPS * before.rtt)
        finally:
            is_answered = answer is not None and not answer.cancel()
        if is_answered or (after := self._progress()) is None:
            return True
        return after.read - before.read + after.acknowledged - before.acknowledged >= MIN_BACKLOG_BYTES

    def _progress(self) -> Progress | None:
        link = self._link
        reading = None if link.endpoint is None or link.conn is None else link.endpoint.progress(link.conn)
        return None if reading is None else Progress(*reading)
