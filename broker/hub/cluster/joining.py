"""Joins a cluster: before its first start, a new hub asks an existing one for the cluster's secret.

The new hub presents an invite with the scope ``realm``. The invite is then spent, but the NodeId stays admitted, so the
same ticket works at every start. It then only supplies addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final

from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.discovery.connector import Connector
from broker.discovery.ticket_file import TicketFile, read_ticket
from broker.errors import ConfigError, ConnectError, FrameError, Refused, TicketError, Unreachable
from broker.hub.cluster.links import MAX_STATE_ENTRIES, NEEDS_REDIS, OTHER_REDIS, OTHER_RELEASE
from broker.hub.cluster_state import CLUSTER_IS_FULL, Cluster
from broker.protocol.chunks import ChunkAssembler
from broker.protocol.codec import decode, encode
from broker.protocol.dial_findings import findings_of, with_advice
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CLUSTER_CAPABILITY, PROTOCOL_VERSION, CloseCode
from broker.runtime.clock import SystemClock
from broker.runtime.ffi import attach, explain

__all__ = ["check_can_join", "check_can_leave", "follow_join_file", "join_cluster", "read_join_ticket"]

JOIN_TIMEOUT: Final = 20.0
"""Seconds for joining a cluster, including the dial."""
DIAL_TIMEOUT: Final = 10.0
FILE_POLL_INTERVAL: Final = 1.0
"""Seconds between checks of the ticket file of ``--join @FILE``."""
UPGRADE_PAGE: Final = "docs/operate/upgrading.md#a-cluster-without-redis"
EARLIER_REFUSAL: Final = "a joining hub needs an invite"
"""How a hub up to 0.7.0 refuses a later one, which it takes for a spoke, however good its invite is."""
ADVICE: Final = {
    NEEDS_REDIS: "stop that hub, run `broker store DIR --move-to REDIS_URL` for it, and start both hubs on that Redis; "
    "see docs/operate/growing.md",
    OTHER_REDIS: "set store.engine to the Redis database of that hub",
    OTHER_RELEASE: "stop all hubs of that cluster, and upgrade them first; see docs/operate/upgrading.md",
    CLUSTER_IS_FULL: "to free the place of a hub, see docs/operate/cluster.md#remove-a-hub",
}
"""The advice that a joining hub gives its operator, by the reason for which the other hub has refused it."""


def check_can_join(config: HubConfig) -> None:
    """Raise ConfigError if a hub is to join a cluster without Redis, before it creates a store of its own."""
    if config.join is not None and not config.store.is_redis:
        raise ConfigError(
            "a cluster needs Redis: all its hubs must have the same Redis URL as store.engine\n"
            "if the other hubs run without Redis, stop all, run `broker store DIR --move-to REDIS_URL` for one of "
            f"them, and start all on that Redis. To run this hub alone, remove --join. See {UPGRADE_PAGE}",
            key="join",
        )


def check_can_leave(config: HubConfig, cluster: Cluster) -> None:
    """Raise ConfigError if a hub without Redis has been in a cluster, unless its config denies all the other hubs.

    Otherwise two former members could each serve a part of the fleet, and nobody would notice.
    """
    if kept := [one for one in cluster.others if one not in config.admission.deny]:
        raise ConfigError(
            f"{config.data} belongs to a member of a cluster, and a cluster needs Redis; see {UPGRADE_PAGE}\n"
            "to keep the cluster, stop all its hubs, run `broker store DIR --move-to REDIS_URL` for only one of them, "
            "and start all on that Redis\n"
            f"to make this a single hub, stop the others for good, and add them to admission.deny: {', '.join(kept)}",
            key="store.engine",
        )


def read_join_ticket(argument: str | None) -> Ticket | None:
    """Parse the config key ``join``, which is a ticket or ``@FILE``. Raise ConfigError if it is neither."""
    try:
        return None if argument is None else Ticket.decode(read_ticket(argument))
    except TicketError as error:
        raise ConfigError(str(error), key="join") from None


async def follow_join_file(argument: str | None, on_ticket: Callable[[Ticket | None], None]) -> None:
    """If the config key ``join`` is ``@FILE``, pass the file's ticket to ``on_ticket`` periodically, until
    cancelled."""
    while argument is not None and TicketFile.from_argument(argument):
        await asyncio.sleep(FILE_POLL_INTERVAL)
        with contextlib.suppress(ConfigError):  # the file is missing or being written
            on_ticket(read_join_ticket(argument))


async def join_cluster(endpoint: ext.Endpoint, ticket: Ticket, own: Ticket, log_capability: str) -> dict[str, Any]:
    """Ask the hub of ``ticket`` to admit this hub to its cluster, and return the payload of its ``hub.realm`` reply,
    which includes the cluster's secret. ``log_capability`` names this hub's log.

    Raises Refused or Unreachable.
    """
    handler = _JoinHandler(endpoint, ticket, own, log_capability)
    detach = attach(endpoint, handler)
    try:
        handler.connector.dial(1, ticket, DIAL_TIMEOUT)
        async with asyncio.timeout(JOIN_TIMEOUT):
            return await handler.answer
    except TimeoutError:
        raise Unreachable(
            f"the hub {ticket.node_id[:10]} did not admit this hub to its cluster within {JOIN_TIMEOUT:g} s\n"
            "is its ticket an invite made with `broker invite TICKET --scopes realm`?"
        ) from None
    finally:
        handler.close()
        detach()


class _JoinHandler:
    """Handles the endpoint's connection events while this hub asks another one to admit it to the cluster."""

    def __init__(self, endpoint: ext.Endpoint, ticket: Ticket, own: Ticket, log_capability: str) -> None:
        self._log_capability = log_capability
        self._endpoint = endpoint
        self._ticket = ticket
        self._own = own
        self._conn: int | None = None
        self._chunks = ChunkAssembler(MAX_STATE_ENTRIES)
        self.answer: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self.connector = Connector(endpoint, endpoint, SystemClock(), self._on_dial_failed)

    def close(self) -> None:
        self.connector.close()
        if self._conn is not None:
            self._endpoint.close_connection(self._conn, CloseCode.NORMAL, "join finished")

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        if not incoming and self.connector.on_opened(conn, token) is None:
            return
        if incoming or self._conn is not None:
            self._endpoint.close_connection(conn, CloseCode.GOING_AWAY, "this hub is still joining its cluster")
            return
        self._conn = conn
        detail = {
            "operations": [],
            "protocol": PROTOCOL_VERSION,
            "capabilities": [CLUSTER_CAPABILITY, self._log_capability],
            "join": self._own.place(),
            "invite": self._ticket.secret,
        }
        self._endpoint.send(conn, encode("hub.register", detail))

    def frames(self, conn: int, frames: list[bytes]) -> None:
        for frame in frames:
            try:
                message = decode(frame)
                detail = message.detail
                if conn != self._conn or message.type != "hub.realm" or not isinstance(detail, dict):
                    continue
                if (whole := self._chunks.add(detail)) is not None and "secret" in whole and not self.answer.done():
                    self.answer.set_result(whole)
            except (FrameError, ValueError) as error:
                self._fail(Unreachable(f"the hub to join broke the protocol: {error}"))
                return

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        if conn == self._conn:
            self._conn = None
            reason = OTHER_RELEASE if reason.startswith(EARLIER_REFUSAL) else reason
            message = f"the cluster's hub refused this one: {reason}"
            if "--scopes realm" not in reason:  # otherwise the other hub has given the advice already
                default = "it needs an invite made with `broker invite TICKET --scopes realm` by an administrator"
                message += f"\n{ADVICE.get(reason, default)}"
            self._fail(Refused(message, close_code=code or 0, reason=reason))

    def drained(self, conn: int) -> None: ...

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.connector.on_dial_failed(token, kind, code, message)

    def _on_dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        message = explain(message)
        if kind == "refused":
            self._fail(Refused(f"the cluster's hub refused this one: {message}", close_code=code or 0, reason=message))
        else:
            text = f"the cluster's hub did not answer: {message}"
            self._fail(Unreachable(with_advice(text, findings_of(message), "is its ticket the current one?")))

    def datagram(self, conn: int, payload: bytes) -> None: ...

    def batch_done(self, size: int) -> None: ...

    def _fail(self, error: ConnectError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)
