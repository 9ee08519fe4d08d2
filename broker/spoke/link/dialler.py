"""The loop that keeps a spoke connected: which hub it dials, when, and for how long."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from random import Random
from typing import Protocol

from broker import _gossip_ext as ext
from broker.discovery.connector import Connector
from broker.errors import Closed, ConnectError, ConnectionLost, Unreachable
from broker.protocol.backoff import backoff_delay
from broker.protocol.ticket import Ticket
from broker.runtime.clock import Clock
from broker.spoke.link.failures import dial_error
from broker.spoke.link.hubs import KnownHubs
from broker.spoke.options import SpokeOptions

__all__ = ["REGISTER_TIMEOUT", "HubDialler"]

log = logging.getLogger("broker.spoke")

REGISTER_TIMEOUT = 10.0
"""Seconds within which a hub that accepted the connection must send its ``hub.register``, or the attempt fails."""
STABLE_AFTER = 5.0
"""Seconds that a connection to the hub must last before the reconnect backoff is reset, so that one that fails
immediately is not redialled at the shortest delay forever."""
FAILOVER_DIAL_TIMEOUT = 3.0
"""Dial timeout in seconds for one hub, if the spoke knows others to fail over to."""
MAX_SWARM_BACKOFF = 3.0
"""Maximum reconnect backoff, in seconds, for a member of a gossip swarm. Split swarms merge through the hub and should
do so within 10 s after a partition, and a dial that is in progress can take that long to fail."""


class _Link(Protocol):
    """The part of `Link` that the dialler uses."""

    clock: Clock
    rng: Random
    options: SpokeOptions
    hubs: KnownHubs
    connector: Connector
    endpoint: ext.Endpoint | None
    hub_node_id: str
    connects: int

    @property
    def node_id(self) -> str: ...
    @property
    def conn(self) -> int | None: ...
    @property
    def up(self) -> bool: ...
    def failure(self) -> ConnectError | Closed | None: ...
    def set_failure(self, failure: ConnectError) -> None: ...
    def disconnect(self, reason: str) -> None: ...
    def follow_ticket_file(self) -> None: ...
    async def changed(self) -> None: ...


class HubDialler:
    """Dials a link's hubs whenever it has no connection. ``is_urgent`` returns whether the backoff must stay short."""

    def __init__(self, link: _Link, is_urgent: Callable[[], bool]) -> None:
        self._link, self._is_urgent = link, is_urgent
        self.token = 0
        """The token of the dial in progress, or -1 once that has ended."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._stay_connected(), name="broker-link")

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task

    def end_attempt(self) -> None:
        self.token = -1

    def on_dial_failed(self, kind: str, code: int | None, message: str) -> None:
        link = self._link
        if kind != "refused" and link.endpoint is not None:
            link.endpoint.renew_relays()  # a relay connection may be dead, or be in a long reconnect backoff
        self.end_attempt()
        link.set_failure(dial_error(kind, code, message, link.node_id))

    async def _stay_connected(self) -> None:
        """Keep the spoke connected to a hub, reconnecting until cancelled. After a failure, try the next hub
        immediately, and back off once all have been tried."""
        link = self._link
        attempt = turn = 0
        logged = set[type]()  # the types of failure that were already logged during this outage
        while True:
            if link.conn is None:
                link.follow_ticket_file()
            if await self._dial(link.hubs.nth(turn)):
                since = link.clock.monotonic()
                if link.connects > 1:  # at the same level as the message about the disconnect
                    log.warning("connected to hub %s", link.hub_node_id[:10])
                while link.conn is not None:
                    await link.changed()
                log.warning("%s; connecting again", link.failure())
                logged = {ConnectionLost, Unreachable}
                if link.clock.monotonic() - since >= STABLE_AFTER:
                    attempt = 0
            elif type(failure := link.failure()) not in logged:
                log.warning("not connected yet, still trying: %s", failure)
                logged.add(type(failure))
            turn += 1
            if len(link.hubs) > 1 and turn % len(link.hubs):
                continue
            maximum = link.options.backoff_most
            if self._is_urgent():
                maximum = min(maximum, MAX_SWARM_BACKOFF)
            await asyncio.sleep(backoff_delay(link.rng.uniform, attempt, link.options.backoff_first, maximum))
            attempt += 1

    async def _dial(self, ticket: Ticket) -> bool:
        """Make one attempt to connect to a hub, and return whether the hub answered with its registration message."""
        link = self._link
        self.token = token = link.rng.getrandbits(62)
        try:
            timeout = min(link.options.dial_timeout, FAILOVER_DIAL_TIMEOUT if len(link.hubs) > 1 else math.inf)
            link.connector.dial(token, ticket, timeout)
        except ValueError as error:
            link.set_failure(Unreachable(f"the ticket cannot be dialled: {error}"))
            return False
        try:
            async with asyncio.timeout(link.options.dial_timeout + REGISTER_TIMEOUT):
                while self.token == token and link.conn is None:
                    await link.changed()
                while link.conn is not None and not link.up:
                    await link.changed()
        except TimeoutError:
            link.disconnect("no hub.register in time")
            link.set_failure(Unreachable("the hub accepted the connection but sent no hub.register"))
            self.end_attempt()
        link.connector.cancel(token)
        return link.up
