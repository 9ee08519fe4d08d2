"""Fan-out to native subscribers, which count events without decoding them, so that the server is the bottleneck."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

import orjson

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

__all__ = ["EVENT_BYTES", "Count", "bare_extension", "count", "counted_result", "fan_out", "sized_message"]

EVENT_BYTES = 256
NATS_FRAME_BYTES = len(f"MSG t.0 1 {EVENT_BYTES}\r\n\r\n") + EVENT_BYTES
CONNECT_TIMEOUT = 60.0
POLL_SECONDS = 0.002
BATCH = 64
META = {"author": "0" * 64, "epoch": "0" * 16, "seq": 1_000, "ts": 1_700_000_000_000}

Count = Callable[[], int]
"""Returns the number of events that one subscriber has received."""


def sized_message(id: int, padding: int = 0) -> Message:
    """Return a message whose JSON has exactly EVENT_BYTES plus ``padding``, so that a reader can count by size."""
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


def fan_out(turn: Turn, messages: int, *, subscribers: int, processes: int, rate: int = 0, burst: int = 1) -> Result:
    """Publish at full speed, or ``rate`` events a second in bursts, through a server that writes nothing to disk."""
    turn.start_server(durable=False)
    role = partial(count, subscribe=_subscribe_to_nats if turn.system.server == "nats" else _subscribe_to_hub)
    receivers = [turn.spawn("subscriber", partial(role, connections=n)) for n in split_evenly(subscribers, processes)]
    if turn.system_name == "bare":
        publisher = turn.spawn("publisher", partial(_request_broadcast, messages=messages))
    else:
        publish = partial(roles.publish, topics=["t.0"], rate=rate, burst=burst, make_message=sized_message)
        publisher = turn.spawn("publisher", partial(publish, ids=range(messages)))
    measured = turn.measure([publisher], receivers, messages * subscribers)
    return counted_result(measured, messages) | {
        "event_us": measured.cpu_seconds["server"] / messages * 1e6,
        "python_thread_us": measured.hub["main_thread_seconds"] / messages * 1e6,
    }


async def _subscribe_to_nats(address: Address) -> Count:
    """Subscribe over a plain TLS socket and count its bytes. The server's few pings do not add up to an event."""
    plain = socket.create_connection(("127.0.0.1", int(address.server)), CONNECT_TIMEOUT)
    plain.recv(4096)  # INFO comes before TLS
    link = ssl.create_default_context(cafile=address.ca).wrap_socket(plain, server_hostname="127.0.0.1")
    link.sendall(b'CONNECT {"verbose":false,"pedantic":false}\r\nSUB t.0 1\r\nPING\r\n')
    if b"PONG" not in link.recv(4096):
        raise RuntimeError("NATS did not confirm a subscription")
    link.setblocking(False)
    buffer, total = bytearray(1 << 14), 0  # a read returns at most one TLS record

    def read() -> None:
        nonlocal total
        with suppress(ssl.SSLWantReadError):
            while size := link.recv_into(buffer):
                total += size

    asyncio.get_running_loop().add_reader(link.fileno(), read)
    return lambda: total // NATS_FRAME_BYTES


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


class _Handler:
    """An endpoint and its handler (broker.runtime.ffi.Handler), which ignores everything."""

    def __init__(self, **options: Any) -> None:
        self.endpoint = ext.Endpoint.bind(ext.generate_secret(), **options)
        attach(self.endpoint, self)

    def _ignore(self, *arguments: Any, **keywords: Any) -> None:
        pass

    opened = frames = closed = drained = dial_failed = datagram = batch_done = _ignore


class _Connection(_Handler):
    """A connection to a hub without a Spoke. It does not reconnect."""

    def __init__(self, address: Address) -> None:
        super().__init__()
        self.conn: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._responded = asyncio.Event()
        ticket = Ticket.decode(address.server)
        self.endpoint.dial(1, ticket.node_id, list(ticket.addrs), timeout=CONNECT_TIMEOUT)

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


async def _request_broadcast(context: Context, *, messages: int) -> None:
    link = _Connection(context.address)
    conn = await link.conn
    await context.wait_for_start()
    link.endpoint.send(conn, encode("broadcast", messages))


async def bare_extension(context: Context, *, config: dict[str, Any]) -> None:
    """Run a server that makes the events itself. Its rate is what the hub could reach if routing cost nothing."""
    endpoint = _Broadcaster().endpoint
    await context.serve_at(Ticket(node_id=endpoint.node_id, addrs=tuple(endpoint.addrs()), relays=()).encode())


class _Broadcaster(_Handler):
    """Sends events to its subscribers in batches, and waits for those whose queue is full."""

    def __init__(self) -> None:
        super().__init__(accept=True, open=True, bind="127.0.0.1:0")
        self._group = self.endpoint.group()
        self._refused: dict[int, list[bytes]] = {}
        self._drained = asyncio.Event()

    def frames(self, conn: int, frames: list[bytes]) -> None:
        if (message := orjson.loads(frames[0]))["type"] == "broadcast":
            self._task = asyncio.create_task(self._broadcast(message["detail"]))
        elif self._group.add(conn):
            self.endpoint.send(conn, encode("call.responded", None))

    def drained(self, conn: int) -> None:
        if (frames := self._refused.get(conn)) and self.endpoint.send(conn, frames, ext.TOPICS):
            del self._refused[conn]
            self._group.add(conn)
            self._drained.set()

    async def _broadcast(self, messages: int) -> None:
        for first in range(0, messages, BATCH):
            ids = range(first, min(first + BATCH, messages))
            frames = [orjson.dumps({"type": "t.0", "detail": sized_message(id), "meta": META}) for id in ids]
            self._refused = dict.fromkeys(self._group.send(frames), frames)
            while self._refused:
                self._drained.clear()
                await self._drained.wait()
            await asyncio.sleep(0)
