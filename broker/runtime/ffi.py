"""Passes the network input that the Rust extension has queued to Python handlers. This is the Python side of the FFI
boundary.

Each endpoint has one handler. Its methods are called synchronously, in order of arrival for each connection.
``batch_done`` follows each batch, which is when a handler sends the output that it has collected.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from broker import _gossip_ext as ext
from broker.protocol.dial_findings import Fact, as_message, findings_of, read_findings
from broker.protocol.wire import CloseCode
from broker.runtime.loop import watch

__all__ = ["Handler", "SwarmHandler", "attach", "explain"]

log = logging.getLogger("broker.border")

_CONNECTION_ITEMS = frozenset({ext.OPENED, ext.FRAMES, ext.CLOSED, ext.DRAINED, ext.DATAGRAM})
"""The kinds of inbox item whose first field is the number of a connection."""


class Handler(Protocol):
    """Receives the connection events and messages of one endpoint.

    It may also have the method ``endpoint_failed(reason)``, which must see to it that the endpoint is closed. Without
    that method, a failed endpoint is closed immediately.
    """

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        """Handle a connection whose stream is now open. ``token`` identifies the dial; it is 0 for an incoming
        connection."""

    def frames(self, conn: int, frames: list[bytes]) -> None:
        """Handle frame payloads received on one connection, in order."""

    def closed(self, conn: int, code: int | None, reason: str, remote: bool) -> None:
        """Handle the end of a connection; nothing follows it. ``code`` is None if the network path failed."""

    def drained(self, conn: int) -> None:
        """Resume sending on a connection whose full send queue has capacity again."""

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        """Handle a failed connection attempt. ``kind`` is ``unreachable``, ``refused`` or ``closed``.

        ``message`` is for the user. `broker.protocol.dial_findings.findings_of` returns the data behind it.
        """

    def datagram(self, conn: int, payload: bytes) -> None:
        """Handle one received datagram."""

    def batch_done(self, size: int) -> None:
        """Handle the end of a batch of ``size`` items of network input. This is when a handler sends the output that it
        collected during the batch."""


class SwarmHandler(Protocol):
    """Receives the messages and neighbour changes of the gossip swarms that one endpoint has joined. In each method,
    ``swarm`` is the swarm's number (``ext.Swarm.id``)."""

    def neighbour(self, swarm: int, node_id: str, up: bool) -> None:
        """Handle a gossip neighbour that has connected (``up``) or disconnected."""

    def gossiped(
        self, swarm: int, author: str, epoch: str, first_seq: int, events: Any, *, by_hub: bool = False
    ) -> None:
        """Handle a batch of one publisher's consecutive events that arrived by gossip and has been verified.

        ``events`` is normally a list of their frames. Depending on how the swarm was joined, it can instead be their
        payloads and extra metadata as one JSON list (``codec.Parts``), or only their number. ``by_hub`` means that a
        hub has signed the batch on its publisher's behalf.
        """

    def headed(self, swarm: int, author: str, epoch: str, seq: int) -> None:
        """Handle a signed gossip message that announces the sequence number of a publisher's newest event."""

    def swarm_drained(self, swarm: int) -> None:
        """Resume publishing to a swarm whose full send queue has capacity again."""


def explain(message: str) -> str:
    """Reword the message that `Handler.dial_failed` has received for the user.

    A TLS certificate error is explained as the peer having a different NodeId from the ticket's. Other messages are
    returned unchanged.
    """
    for fact, address, _ in findings_of(message):
        if fact is Fact.WRONG_NODE:
            return (
                f"{address} is another NodeId than the ticket's: a new hub, or one whose data directory was "
                "replaced\nuse the hub's current ticket, or restore its data directory"
            )
    return message


def _has_several_messages(items: list[tuple[Any, ...]]) -> bool:
    """Return whether the input has more than one item or frame, so that batching the answers may pay."""
    return len(items) > 1 or (len(items) == 1 and items[0][0] == ext.FRAMES and len(items[0][2]) > 1)


def attach(endpoint: ext.Endpoint, handler: Handler, swarms: SwarmHandler | None = None) -> Callable[[], None]:
    """Start passing an endpoint's incoming items to handlers on the running event loop.

    Args:
        endpoint: The endpoint whose inbox is read.
        handler: Receives connection events, frames and datagrams.
        swarms: Receives gossip events. Required if the endpoint joins swarms.

    Returns:
        A function that detaches the handlers.
    """

    def dial_failed(token: int, kind: str, code: int | None, rows: list[tuple[str, str, str]]) -> None:
        handler.dial_failed(token, kind, code, as_message(read_findings(rows)))

    def close_failed(reason: str) -> None:
        log.error("a network endpoint has failed, and is closed: %s", reason)
        endpoint.start_close()

    methods: dict[int, Callable[..., None]] = {
        ext.FAILED: getattr(handler, "endpoint_failed", close_failed),
        ext.OPENED: handler.opened,
        ext.FRAMES: handler.frames,
        ext.CLOSED: handler.closed,
        ext.DRAINED: handler.drained,
        ext.ACTIVE: getattr(handler, "active", lambda *_: None),
        ext.DIAL_FAILED: dial_failed,
        ext.DATAGRAM: handler.datagram,
    }
    if swarms is not None:
        methods |= {
            ext.NEIGHBOUR: swarms.neighbour,
            ext.BATCH: swarms.gossiped,
            ext.HUB_BATCH: partial(swarms.gossiped, by_hub=True),
            ext.HEAD: swarms.headed,
            ext.SWARM_DRAINED: swarms.swarm_drained,
        }

    loop = asyncio.get_running_loop()

    def wake() -> None:
        items: list[tuple[Any, ...]] = endpoint.drain()
        is_batching = _has_several_messages(items) and ext.begin_batch()
        for kind, *args in items:
            try:
                methods[kind](*args)
            except Exception:
                # This is a bug in a handler. The rest of the item is lost, so its connection must be closed rather than
                # continue with a silent gap. Other connections are not affected.
                log.exception("handling an item from the network failed; its connection, if it has one, is closed")
                if kind in _CONNECTION_ITEMS:  # events lost from a swarm are repaired
                    endpoint.close_connection(args[0], CloseCode.INTERNAL, "internal error")
        try:
            handler.batch_done(len(items))
        except Exception:
            log.exception("finishing a batch of network items failed; the next batch tries again")
        if is_batching:
            loop.call_soon(ext.end_batch)  # after the tasks that this input has woken, so their messages are included

    return watch(loop, endpoint, wake)
