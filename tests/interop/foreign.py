"""A spoke and a hub written with PyPI's ``iroh`` alone, as by someone who knows only the base specification.

Messages are ``{"type", "detail"}`` (with ``meta`` where a test asks for it), and frames are a 4-byte length and JSON.
For topics they support only ``__subscribe`` and ``__unsubscribe``: no acknowledgements, sequence numbers or credit.
This module must not import ``broker``.
"""

from __future__ import annotations

import asyncio
import json
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import iroh

ALPN = b"alkhub/1"
TIMEOUT = 20.0
MAX_RECEIVED = 10_000

Operation = Callable[[Any], Awaitable[Any]]


@asynccontextmanager
async def endpoint() -> AsyncIterator[iroh.Endpoint]:
    """Bind an endpoint on loopback, without relays or address lookup."""
    options = iroh.EndpointOptions(
        preset=iroh.preset_minimal(), relay_mode=iroh.RelayMode.disabled(), alpns=[ALPN], bind_addr="127.0.0.1:0"
    )
    bound = await iroh.Endpoint.bind(options)
    try:
        yield bound
    finally:
        await bound.close()


def addrs(bound: iroh.Endpoint) -> list[str]:
    return [address for address in bound.bound_sockets() if address.startswith("127.")]


async def dial(bound: iroh.Endpoint, node_id: str, addresses: list[str]) -> iroh.Connection:
    address = iroh.EndpointAddr(iroh.EndpointId.from_string(node_id), None, addresses)
    return await bound.connect(address, ALPN)


async def accept(bound: iroh.Endpoint) -> iroh.Connection:
    incoming = await bound.accept_next()
    assert incoming is not None
    return await (await incoming.accept()).connect()


class Peer:
    """One connection and its stream. It sends messages, records those that arrive, and answers calls of its
    operations."""

    def __init__(self, connection: iroh.Connection, stream: iroh.BiStream, operations: dict[str, Operation]) -> None:
        self.connection, self.operations = connection, operations
        self.node_id = ""
        self._send, self._recv = stream.send(), stream.recv()
        self.received: list[dict[str, Any]] = []
        self._more = asyncio.Condition()
        self._writing = asyncio.Lock()
        self._ids = iter(range(1, 1_000_000))
        self.on_message: Callable[[dict[str, Any]], Awaitable[None]] | None = None
        self._reader = asyncio.create_task(self._read())

    async def send(self, type: str, detail: Any, **others: Any) -> None:
        payload = json.dumps({"type": type, "detail": detail, **others}).encode()
        await self.send_raw(struct.pack(">I", len(payload)) + payload)

    async def send_raw(self, data: bytes) -> None:
        async with self._writing:
            await self._send.write_all(data)

    async def register(self, name: str | None = None) -> None:
        operations = [{"id": id, "kind": "query"} for id in self.operations]
        await self.send("hub.register", {"operations": operations, **({"name": name} if name else {})})

    async def call(self, operation: str, input: Any, **others: Any) -> dict[str, Any]:
        """Call an operation, and return the ``call.responded`` or ``call.error`` message."""
        request_id = f"foreign-{next(self._ids)}"
        await self.send("call.requested", {"requestId": request_id, "operationId": operation, "input": input, **others})
        answer: dict[str, Any] = await self.wait_for(
            lambda message: (
                message["type"] in ("call.responded", "call.error") and message["detail"]["requestId"] == request_id
            )
        )
        return answer

    async def wait_for(self, predicate: Callable[[dict[str, Any]], bool], count: int = 1) -> Any:
        """Return the first matching message, or a list of the first ``count``. Messages that have already arrived are
        included."""
        async with asyncio.timeout(TIMEOUT), self._more:
            found = [message for message in self.received if predicate(message)]
            while len(found) < count:
                if self._reader.done():
                    raise EOFError(f"the connection is over: {self.connection.close_reason()}")
                checked = len(self.received)
                await self._more.wait()
                found += filter(predicate, self.received[checked:])
            return found[0] if count == 1 else found[:count]

    async def wait_for_type(self, type: str, count: int = 1) -> Any:
        return await self.wait_for(lambda message: message["type"] == type, count)

    async def wait_closed(self) -> str:
        async with asyncio.timeout(TIMEOUT):
            return await self.connection.closed()

    async def close(self) -> None:
        self._reader.cancel()
        with suppress(asyncio.CancelledError, iroh.IrohError):
            await self._reader
        self.connection.close(0, b"")

    async def _read(self) -> None:
        try:
            while True:
                (size,) = struct.unpack(">I", await self._recv.read_exact(4))
                await self._on_received(json.loads(await self._recv.read_exact(size)))
        except iroh.IrohError:
            pass
        finally:
            async with self._more:
                self._more.notify_all()

    async def _on_received(self, message: dict[str, Any]) -> None:
        async with self._more:
            assert len(self.received) < MAX_RECEIVED
            self.received.append(message)
            self._more.notify_all()
        if message["type"] == "call.requested":
            await self._answer(message["detail"])
        if self.on_message is not None:
            await self.on_message(message)

    async def _answer(self, detail: dict[str, Any]) -> None:
        request_id, operation = detail["requestId"], self.operations.get(detail["operationId"])
        if operation is None:
            return
        try:
            output = await operation(detail["input"])
        except ValueError as error:
            await self.send("call.error", {"requestId": request_id, "code": "EXECUTION_ERROR", "message": str(error)})
        else:
            await self.send("call.responded", {"requestId": request_id, "output": output})


@asynccontextmanager
async def foreign_spoke(
    node_id: str, addresses: list[str], operations: dict[str, Operation] | None = None, *, name: str | None = None
) -> AsyncIterator[Peer]:
    """Connect to a hub, open the stream and register."""
    async with endpoint() as bound:
        connection = await dial(bound, node_id, addresses)
        peer = Peer(connection, await connection.open_bi(), operations or {})
        peer.node_id = str(bound.id())
        await peer.register(name)
        try:
            yield peer
        finally:
            await peer.close()


class ForeignHub:
    """A minimal hub by the base specification: it registers, routes calls by operation id, and matches topics by exact
    name."""

    def __init__(self, bound: iroh.Endpoint) -> None:
        self.node_id, self.addrs = str(bound.id()), addrs(bound)
        self.spokes: list[Peer] = []
        self.offers: dict[str, Peer] = {}
        self.subscribers: dict[str, dict[Peer, None]] = {}
        self.callers: dict[str, Peer] = {}
        self.operations: dict[str, Operation] = {}
        self._bound = bound
        self._arrived = asyncio.Condition()
        self._acceptor = asyncio.create_task(self._accept())

    async def spoke(self, number: int = 0) -> Peer:
        """Return the spoke with this index in order of arrival, once it has registered."""
        async with asyncio.timeout(TIMEOUT), self._arrived:
            while len(self.spokes) <= number:
                await self._arrived.wait()
        await self.spokes[number].wait_for_type("hub.register")
        return self.spokes[number]

    async def close(self) -> None:
        self._acceptor.cancel()
        with suppress(asyncio.CancelledError):
            await self._acceptor
        for peer in self.spokes:
            await peer.close()

    async def _accept(self) -> None:
        while True:
            connection = await accept(self._bound)
            peer = Peer(connection, await connection.accept_bi(), self.operations)
            peer.on_message = partial(self._route, peer)
            async with self._arrived:
                self.spokes.append(peer)
                self._arrived.notify_all()

    async def _route(self, peer: Peer, message: dict[str, Any]) -> None:
        type, detail = message["type"], message["detail"]
        if type == "hub.register":
            self.offers.update({operation["id"]: peer for operation in detail["operations"]})
            await peer.register()
        elif type == "__subscribe":
            for topic in detail["topics"]:
                self.subscribers.setdefault(topic, {})[peer] = None
        elif type == "__unsubscribe":
            for topic in detail["topics"]:
                self.subscribers.get(topic, {}).pop(peer, None)
        elif type == "call.requested":
            await self._forward_call(peer, detail)
        elif type in ("call.responded", "call.error"):
            if (caller := self.callers.pop(detail["requestId"], None)) is not None:
                await caller.send(type, detail)
        elif not type.startswith(("hub.", "call.", "topic.", "__")):
            for subscriber in list(self.subscribers.get(type, ())):
                await subscriber.send(type, detail)

    async def _forward_call(self, peer: Peer, detail: dict[str, Any]) -> None:
        operation, request_id = detail["operationId"], detail["requestId"]
        if operation in self.offers:
            self.callers[request_id] = peer
            await self.offers[operation].send("call.requested", detail)
        elif operation not in self.operations:
            error = {"requestId": request_id, "code": "OPERATION_NOT_FOUND", "message": operation}
            await peer.send("call.error", error)


@asynccontextmanager
async def foreign_hub(operations: dict[str, Operation] | None = None) -> AsyncIterator[ForeignHub]:
    async with endpoint() as bound:
        hub = ForeignHub(bound)
        hub.operations.update(operations or {})
        try:
            yield hub
        finally:
            await hub.close()
