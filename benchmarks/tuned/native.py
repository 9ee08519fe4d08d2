"""Fan-out to native subscribers, which count events without decoding them, so that the server is the bottleneck."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from benchmarks.ordinary import roles
from benchmarks.ordinary.client import Address, Message
from benchmarks.ordinary.participant import Context
from benchmarks.ordinary.scenarios import Result, result
from benchmarks.ordinary.turn import Measurement, Turn
from benchmarks.processes import split_evenly
from broker import _gossip_ext as ext
from broker.protocol.codec import decode, encode
from broker.protocol.ticket import Ticket
from broker.runtime.ffi import attach

__all__ = ["Count", "count", "counted_result", "fan_out", "sized_message"]

EVENT_BYTES = 256
CONNECT_TIMEOUT = 60.0
POLL_SECONDS = 0.002

Count = Callable[[], int]
"""Returns the number of events that one subscriber has received."""


def sized_message(id: int, padding: int = 0) -> Message:
    """Return a message whose JSON has exactly EVENT_BYTES plus ``padding``."""
    return {"id": id, "text": "x" * (EVENT_BYTES - len('{"id":,"text":""}') - len(str(id)) + padding)}


async def count(context: Context, *, subscribe: Callable[[Address], Awaitable[Count]], connections: int) -> None:
    """Run ``connections`` subscribers that only count, and poll their counts."""
    counts = [await subscribe(context.address) for _ in range(connections)]
    await context.wait_for_start()
    while True:
        context.record_counts([one() for one in counts])
        await asyncio.sleep(POLL_SECONDS)


def counted_result(measured: Measurement, messages: int) -> Result:
    """Return the result of subscribers that must each have counted ``messages``."""
    missing = sum(max(0, messages - one) for one in measured.counts)
    return result(measured, {"missing": missing, "doubled": sum(max(0, one - messages) for one in measured.counts)})


def fan_out(turn: Turn, messages: int, *, subscribers: int, processes: int) -> Result:
    """Publish at full speed through a hub that writes nothing to disk."""
    turn.start_server(durable=False)
    role = partial(count, subscribe=_subscribe_to_hub)
    receivers = [turn.spawn("subscriber", partial(role, connections=n)) for n in split_evenly(subscribers, processes)]
    publish = partial(roles.publish, ids=range(messages), topics=["t.0"], make_message=sized_message)
    measured = turn.measure([turn.spawn("publisher", publish)], receivers, messages * subscribers)
    return counted_result(measured, messages)


async def _subscribe_to_hub(address: Address) -> Count:
    """Subscribe without capabilities, so that the hub sends only events, and let the extension count the frames."""
    link = _Connection(address)
    await link.request(
        encode("hub.register", {"operations": [], "protocol": 1, "name": "bench counts", "capabilities": []}),
        encode("__subscribe", {"topics": ["t.0"]}),
        encode("call.requested", {"requestId": "ready", "operationId": "hub.topics", "input": None}),
    )
    link.endpoint.count_only(link.conn.result())
    before = link.count_frames()
    return lambda: link.count_frames() - before


class _Connection:
    """A connection to a hub without a Spoke, and its handler (broker.runtime.ffi.Handler). It does not reconnect."""

    def __init__(self, address: Address) -> None:
        self.endpoint = ext.Endpoint.bind(ext.generate_secret())
        attach(self.endpoint, self)
        self.conn: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._responded = asyncio.Event()
        ticket = Ticket.decode(address.server)
        self.endpoint.dial(1, ticket.node_id, list(ticket.addrs), timeout=CONNECT_TIMEOUT)

    def _ignore(self, *arguments: Any, **keywords: Any) -> None:
        pass

    closed = drained = datagram = batch_done = _ignore

    def opened(self, conn: int, node_id: str, incoming: bool, token: int) -> None:
        self.conn.set_result(conn)

    def dial_failed(self, token: int, kind: str, code: int | None, message: str) -> None:
        self.conn.set_exception(RuntimeError(message))

    def frames(self, conn: int, frames: list[bytes]) -> None:
        if any(decode(frame).type == "call.responded" for frame in frames):
            self._responded.set()

    async def request(self, *frames: bytes) -> None:
        self.endpoint.send(await self.conn, list(frames))
        await asyncio.wait_for(self._responded.wait(), CONNECT_TIMEOUT)

    def count_frames(self) -> int:
        if (stats := self.endpoint.stats(self.conn.result())) is None:
            raise RuntimeError("a native subscriber was disconnected")
        return stats.frames_received
