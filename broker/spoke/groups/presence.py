"""Announces a spoke's online status (presence) and last will to its hub. The hub decides when the spoke is offline
(hub/groups/presence.py)."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final

from broker.errors import EventTooLarge
from broker.protocol.codec import encode
from broker.protocol.groups.messages import MAX_DELAY, MAX_WILL_BYTES, Presence
from broker.protocol.reports.message import CRASHED
from broker.protocol.topics.patterns import check_topic
from broker.runtime.cpython import error_in_progress
from broker.spoke.calls.client import CallClient
from broker.spoke.component import Component, ConnectedHub
from broker.spoke.link.link import Link
from broker.spoke.plain_hub import unsupported

__all__ = ["PresenceAnnouncer", "Will", "is_crash"]

log = logging.getLogger("broker.spoke")

GOODBYE_TIMEOUT: Final = 1.0
"""Seconds that a closing spoke waits for the hub to receive its notice that it is going offline on purpose."""
ORDERLY_STATUSES: Final = (None, 0, 128 + signal.SIGINT, 128 + signal.SIGTERM)
"""Exit statuses of a program that has finished or was asked to stop."""


def is_crash(error: BaseException) -> bool:
    """Return whether a program that ends with ``error`` has failed, as opposed to finished or been stopped.

    A cancellation at the end of ``asyncio.run`` is judged by the exception that caused it."""
    if isinstance(error, asyncio.CancelledError):
        error = error_in_progress() or error
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_crash, error.exceptions))
    if isinstance(error, SystemExit):
        return error.code not in ORDERLY_STATUSES
    return isinstance(error, Exception) and getattr(error, "exit_code", 1) != 0  # Click and Typer exit by an Exception


@dataclass(frozen=True, slots=True)
class Will:
    """A last will: an event that the hub publishes when a spoke has disappeared without being closed.

    A `connect` block that ends with an exception or a failing exit status counts as not closed.

    Args:
        topic: The event's topic, without wildcards.
        detail: The event's payload; must be serialisable as JSON.
        after: Seconds for which the spoke must stay disconnected; at most a week.
    Raises:
        TopicError: The topic is invalid.
        EventTooLarge: The encoded event exceeds 1,536 bytes.
        ValueError: ``after`` is out of range, or ``detail`` cannot be encoded.
    """

    topic: str
    detail: Any = None
    _: KW_ONLY
    after: float = Presence().after

    def __post_init__(self) -> None:
        check_topic(self.topic)
        if not 0 <= self.after <= MAX_DELAY:
            raise ValueError(f"after must be from 0 to {MAX_DELAY:.0f} seconds; got {self.after!r}")
        self.presence()

    def presence(self) -> Presence:
        """Return the ``hub.presence`` message that registers this will with a hub."""
        if (size := len(frame := encode(self.topic, self.detail))) > MAX_WILL_BYTES:
            raise EventTooLarge(
                f"a will must be at most {MAX_WILL_BYTES} bytes; got {size}", size=size, limit=MAX_WILL_BYTES
            )
        return Presence(after=float(self.after), will=frame.decode())


class PresenceAnnouncer(Component):
    """The spoke component that registers the spoke's online status and last will with each hub, and announces an
    orderly close unless the program crashed."""

    def __init__(self, link: Link, calls: CallClient, presence: Presence | None) -> None:
        self._link = link
        self._calls = calls
        self._presence = presence
        self._announced = self._left = False
        self.crashed = False
        """Whether the program has crashed. If set before the spoke is closed, the close is not announced, and the hub
        publishes the spoke's last will."""

    @property
    def delay(self) -> float:
        """The seconds for which the spoke may be disconnected before it counts as offline."""
        return math.inf if self._presence is None else self._presence.after

    @property
    def close_reason(self) -> str | None:
        """The reason that tells the hub of a crash. A plain hub does not know it."""
        return CRASHED if self.crashed and not self._link.hub_is_plain else None

    def on_hub_connected(self, hub: ConnectedHub) -> None:
        self._announced = self._presence is not None and not hub.is_plain
        if self._announced:
            self._link.control("hub.presence", self._presence)
            if self._left:  # the goodbye was missed, and the hub accepts one only from a connection that is online
                self._link.control("hub.presence", Presence(online=False))
        elif self._presence is not None:
            log.warning("%s", unsupported("presence and wills"))

    async def leave(self) -> None:
        if self.crashed:
            return
        self._left = True
        if self._announced and self._link.up:
            self._link.control("hub.presence", Presence(online=False))
            with suppress(TimeoutError):
                async with asyncio.timeout(GOODBYE_TIMEOUT):
                    await self._calls.round_trip()
