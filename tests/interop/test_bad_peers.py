"""Each protocol violation by a peer on PyPI's ``iroh`` closes its connection with a specific code and a reason.

The listening side is an event target on an IrohEndpoint, an event target on a PyPI ``iroh`` connection, or the hub.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import iroh
import pytest

from broker import Hub, HubConfig
from broker.config import LimitsConfig
from broker.errors import ConnectionLost
from broker.protocol.ticket import Ticket
from broker.targets import (
    CLOSE,
    ERROR,
    Event,
    IrohEndpoint,
    create_hub_iroh_event_target,
    create_spoke_iroh_event_target,
)
from tests.interop import foreign
from tests.targets.rig import EventRecorder

SHORT = 0.3
"""The timeout, in seconds, that a test waits for. The others are long, so that a slow peer is not closed for them."""
LONG = 60.0

Listening = tuple[str, list[str]]


async def accept_forever(accept: Callable[[], Awaitable[object]], open_timeout: float, **limits: Any) -> None:
    """Create an event target for each incoming connection, and keep it open."""
    targets = []
    while True:
        try:
            target = await create_hub_iroh_event_target(await accept(), open_timeout=open_timeout, **limits)
        except ConnectionLost:
            continue  # the peer opened no stream
        EventRecorder(target, "hub.register")
        targets.append(target)


@asynccontextmanager
async def accepting_targets(accept: Callable[[], Awaitable[object]], **limits: Any) -> AsyncIterator[None]:
    acceptor = asyncio.create_task(accept_forever(accept, **limits))
    try:
        yield
    finally:
        acceptor.cancel()
        await asyncio.gather(acceptor, return_exceptions=True)


@asynccontextmanager
async def our_target(timeouts: dict[str, float]) -> AsyncIterator[Listening]:
    endpoint = await IrohEndpoint.bind(accept=True, open=True, **timeouts)
    async with endpoint, accepting_targets(endpoint.accept, open_timeout=timeouts["open_timeout"]):
        yield endpoint.node_id, endpoint.addrs()


@asynccontextmanager
async def target_on_foreign(timeouts: dict[str, float]) -> AsyncIterator[Listening]:
    async with foreign.endpoint() as bound, accepting_targets(lambda: foreign.accept(bound), **timeouts):
        yield str(bound.id()), foreign.addrs(bound)


@asynccontextmanager
async def our_hub(timeouts: dict[str, float]) -> AsyncIterator[Listening]:
    limits = LimitsConfig(**timeouts)
    async with Hub(HubConfig(open=True, bind="127.0.0.1:0", http="", limits=limits)) as hub:
        ticket = Ticket.decode(hub.ticket)
        yield ticket.node_id, list(ticket.addrs)


@pytest.fixture
def short() -> str | None:
    """The name of the listener's timeout that is short, or "both". A test sets it as a parameter."""
    return None


@pytest.fixture(params=[our_target, target_on_foreign, our_hub], ids=["our connection", "foreign connection", "hub"])
async def connection(request: pytest.FixtureRequest, short: str | None) -> AsyncIterator[iroh.Connection]:
    """A connection to one of the listeners, on which nothing has been sent."""
    timeouts = {name: SHORT if short in (name, "both") else LONG for name in ("open_timeout", "frame_timeout")}
    async with request.param(timeouts) as (node_id, addrs), foreign.endpoint() as bound:
        yield await foreign.dial(bound, node_id, addrs)


def framed(payload: bytes) -> bytes:
    return struct.pack(">I", len(payload)) + payload


async def close_reason(connection: iroh.Connection) -> str:
    async with asyncio.timeout(foreign.TIMEOUT):
        return await connection.closed()


REGISTER = framed(b'{"type":"hub.register","detail":{"operations":[]}}')


@pytest.mark.parametrize(
    ("data", "code", "short"),
    [
        (struct.pack(">I", 0), 16, None),
        (struct.pack(">I", 1_048_577), 17, None),
        (framed(b'{"type":"\xff"}'), 19, None),
        (framed(b"{"), 20, None),
        (framed(b"[" * 5_000 + b"]" * 5_000), 20, None),
        (framed(b'"text"'), 21, None),
        (framed(b'{"detail":{}}'), 22, None),
        (framed(b'{"type":7,"detail":{}}'), 22, None),
        (struct.pack(">I", 10) + b'{"t', 39, "frame_timeout"),
        (b"\x00\x00", 39, "frame_timeout"),
    ],
    ids=["empty", "large", "utf8", "json", "nesting", "no object", "no type", "type", "unfinished", "half a header"],
)
async def test_a_bad_frame_after_a_good_one(connection: iroh.Connection, data: bytes, code: int) -> None:
    stream = await connection.open_bi()
    await stream.send().write_all(REGISTER)
    await stream.send().write_all(data)
    reason = await close_reason(connection)
    assert reason.startswith("closed by peer: ")
    assert reason.endswith(f" (code {code})")
    assert len(reason) > len("closed by peer:  (code 16)"), "the reason names the fault"


async def test_a_stream_that_ends_inside_a_frame(connection: iroh.Connection) -> None:
    stream = await connection.open_bi()
    await stream.send().write_all(REGISTER + struct.pack(">I", 100) + b"{")
    await stream.send().finish()
    assert (await close_reason(connection)).endswith(" (code 18)")


async def test_a_second_stream(connection: iroh.Connection) -> None:
    first, second = await connection.open_bi(), await connection.open_bi()
    await first.send().write_all(REGISTER)
    await second.send().write_all(REGISTER)
    assert (await close_reason(connection)).endswith(" (code 36)")


@pytest.mark.parametrize("short", ["open_timeout"])
async def test_no_stream(connection: iroh.Connection) -> None:
    assert (await close_reason(connection)).endswith(" (code 37)")


@pytest.mark.parametrize("short", ["both"])
async def test_a_stream_without_a_first_frame(connection: iroh.Connection) -> None:
    stream = await connection.open_bi()
    await stream.send().write_all(b"\x00")
    assert (await close_reason(connection)).endswith((" (code 37)", " (code 39)"))


@pytest.mark.slow
async def test_a_dialler_that_may_open_no_stream_gives_up() -> None:
    async with foreign.endpoint() as hub, foreign.endpoint() as spoke:
        accepting = asyncio.create_task(foreign.accept(hub))
        dialled = await foreign.dial(spoke, str(hub.id()), foreign.addrs(hub))
        for _ in range(1_000):  # use up the peer's limit on concurrent streams
            try:
                async with asyncio.timeout(SHORT):
                    await dialled.open_bi()
            except TimeoutError:
                break
        with pytest.raises(ConnectionLost, match="no stream") as caught:
            await create_spoke_iroh_event_target(dialled, open_timeout=SHORT)
        assert caught.value.close_code == 37
        assert (await close_reason(await accepting)).endswith(" (code 37)")


@pytest.mark.slow
async def test_a_peer_that_reads_nothing_is_disconnected() -> None:
    """This applies to another library's connection; on an IrohEndpoint's, the hub's policy decides."""
    async with foreign.endpoint() as hub, foreign.endpoint() as spoke:
        accepting = asyncio.create_task(foreign.accept(hub))
        dialled = await foreign.dial(spoke, str(hub.id()), foreign.addrs(hub))
        target = await create_spoke_iroh_event_target(dialled, write_timeout=SHORT, queue_bytes=10_000_000)
        errors, closes = EventRecorder(target, ERROR), EventRecorder(target, CLOSE)
        (await accepting).set_receive_window(100_000)

        while target.dispatch_event(Event("t", "x" * 100_000)):
            pass
        [close] = await closes.wait_for()
        assert (close.detail.code, errors.details[0].close_code) == (38, 38)
