"""The iroh factories work on connections that have only the base specification's interface: ``open_bi`` and
``accept_bi`` returning a pair, ``write_all``, ``read_exact`` and ``remote_node_id``, without ``close``, ``read`` or
datagrams."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from broker.errors import Closed, ConnectionLost, EventTooLarge, FrameError
from broker.protocol.codec import frame
from broker.targets import (
    CLOSE,
    DRAIN,
    ERROR,
    Event,
    create_hub_iroh_event_target,
    create_spoke_iroh_event_target,
)
from tests.targets.rig import EventRecorder, dispatch


class Stopped(Exception):
    """The error that this fake library raises when the connection has ended."""


class Pipe:
    """One direction of a stream, with ``write_all`` at one end and ``read_exact`` at the other. Writes block until
    ``open`` is set."""

    def __init__(self) -> None:
        self._reader = asyncio.StreamReader()
        self.open = asyncio.Event()
        self.open.set()
        self.writes = 0

    async def write_all(self, data: bytes) -> None:
        await self.open.wait()
        self.writes += 1
        self._reader.feed_data(data)

    async def read_exact(self, size: int) -> bytes:
        try:
            return await self._reader.readexactly(size)
        except asyncio.IncompleteReadError:
            raise Stopped("the stream is over") from None

    def end(self) -> None:
        self._reader.feed_eof()


class EagerPipe(Pipe):
    """A pipe that can also return whatever data is available, as PyPI's iroh can."""

    async def read(self, size: int) -> bytes:
        return await self._reader.read(size)


class Connection:
    """One end of a fake connection. ``incoming`` holds the streams that the peer has opened."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.incoming: asyncio.Queue[tuple[Any, Any]] = asyncio.Queue(1)
        self.peer: Connection
        self.out, self.into = Pipe(), Pipe()

    def remote_node_id(self) -> str:
        return self.peer.name

    async def open_bi(self) -> tuple[Any, Any]:
        await self.peer.incoming.put((self.into, self.out))
        return self.out, self.into

    async def accept_bi(self) -> tuple[Any, Any]:
        return await self.incoming.get()


def connections() -> tuple[Connection, Connection]:
    spoke, hub = Connection("a" * 64), Connection("b" * 64)
    spoke.peer, hub.peer = hub, spoke
    return spoke, hub


async def test_events_go_both_ways_in_order() -> None:
    spoke_end, hub_end = connections()
    async with (
        await create_spoke_iroh_event_target(spoke_end) as spoke,
        await create_hub_iroh_event_target(hub_end) as hub,
    ):
        assert (spoke.remote_node_id, hub.remote_node_id) == ("b" * 64, "a" * 64)
        at_hub, at_spoke = EventRecorder(hub, "t"), EventRecorder(spoke, "u")
        for i in range(2_000):
            await dispatch(spoke, Event("t", i))
            await dispatch(hub, Event("u", i))
        await at_hub.wait_for(2_000)
        await at_spoke.wait_for(2_000)
        assert at_hub.details == at_spoke.details == list(range(2_000))
        assert spoke_end.out.writes < 100, "small events are written together"


async def test_the_datagram_limit_is_zero_without_datagram_support() -> None:
    spoke_end, _ = connections()
    async with await create_spoke_iroh_event_target(spoke_end) as spoke:
        with pytest.raises(EventTooLarge) as caught:
            spoke.dispatch_event(Event("t"), reliable=False)
        assert caught.value.limit == 0


async def test_the_end_of_the_stream_is_a_lost_connection() -> None:
    spoke_end, _ = connections()
    spoke = await create_spoke_iroh_event_target(spoke_end)
    errors, closes = EventRecorder(spoke, ERROR), EventRecorder(spoke, CLOSE)
    spoke_end.into.end()
    [close] = await closes.wait_for()
    assert close.detail.code is None
    assert "the stream is over" in str(errors.details[0])
    assert isinstance(errors.details[0], ConnectionLost)
    await spoke.close()


@pytest.mark.parametrize(
    ("data", "code"), [(b"\x00\x00\x00\x00", 16), (b"\x00\x10\x00\x01", 17), (b"\x00\x00\x00\x01[", 20)]
)
async def test_a_bad_frame_closes_the_target(data: bytes, code: int) -> None:
    spoke_end, hub_end = connections()
    spoke = await create_spoke_iroh_event_target(spoke_end)
    errors, closes = EventRecorder(spoke, ERROR), EventRecorder(spoke, CLOSE)
    await hub_end.out.write_all(b"")
    await spoke_end.into.write_all(data)
    [close] = await closes.wait_for()
    assert (close.detail.code, close.detail.remote) == (code, False)
    assert isinstance(errors.details[0], FrameError)
    with pytest.raises(Closed):
        spoke.dispatch_event(Event("t"))


async def test_an_unfinished_frame_and_a_missing_first_frame_time_out() -> None:
    spoke_end, hub_end = connections()
    spoke = await create_spoke_iroh_event_target(spoke_end, frame_timeout=0.05)
    hub = await create_hub_iroh_event_target(hub_end, frame_timeout=0.05)
    at_spoke, at_hub = EventRecorder(spoke, CLOSE), EventRecorder(hub, CLOSE)
    [never_began] = await at_hub.wait_for()
    assert never_began.detail.code == 39
    await spoke_end.into.write_all(b"\x00\x00\x00\x10{")
    [unfinished] = await at_spoke.wait_for()
    assert unfinished.detail.code == 39


async def trickled(pipe: Pipe, data: bytes, step: int, frame_timeout: float) -> Event:
    """Send a spoke ``step`` bytes every 50 ms, and return the resulting event or ``CLOSE`` event."""
    spoke_end, _ = connections()
    spoke_end.into = pipe
    async with await create_spoke_iroh_event_target(spoke_end, frame_timeout=frame_timeout) as spoke:
        recorders = EventRecorder(spoke, "t"), EventRecorder(spoke, CLOSE)
        received = [asyncio.create_task(recorder.wait_for()) for recorder in recorders]
        for start in range(0, len(data), step):
            await pipe.write_all(data[start : start + step])
            if (await asyncio.wait(received, timeout=0.05, return_when="FIRST_COMPLETED"))[0]:
                break
        done, _ = await asyncio.wait(received, return_when="FIRST_COMPLETED")
        for task in received:
            task.cancel()
        return done.pop().result()[0]


def framed(size: int) -> bytes:
    return frame(b'{"type":"t","detail":"%s"}' % (b"x" * size))


@pytest.mark.slow
@pytest.mark.parametrize("pipe", [Pipe, EagerPipe])
async def test_a_frame_that_arrives_steadily_outlives_the_timeout(pipe: type[Pipe]) -> None:
    event = await trickled(pipe(), framed(20_000), 500, frame_timeout=1.0)
    assert (event.type, event.detail) == ("t", "x" * 20_000)


@pytest.mark.parametrize("pipe", [Pipe, EagerPipe])
async def test_a_frame_below_the_minimum_rate_ends_the_connection(pipe: type[Pipe]) -> None:
    event = await trickled(pipe(), framed(500), 5, frame_timeout=0.3)
    assert (event.type, event.detail.code) == (CLOSE, 39)


@pytest.mark.parametrize("pipe", [Pipe, EagerPipe])
async def test_a_frame_that_starts_fast_and_then_stalls_times_out(pipe: type[Pipe]) -> None:
    event = await trickled(pipe(), framed(900_000)[:-1], 1_000_000, frame_timeout=0.3)
    assert (event.type, event.detail.code) == (CLOSE, 39)


async def test_a_peer_that_opens_no_stream_times_out() -> None:
    _, hub_end = connections()
    with pytest.raises(ConnectionLost, match="opened no stream") as caught:
        await create_hub_iroh_event_target(hub_end, open_timeout=0.05)
    assert caught.value.close_code == 37


async def test_a_blocked_stream_fills_the_queue_and_then_times_out() -> None:
    spoke_end, _ = connections()
    spoke_end.out.open.clear()
    spoke = await create_spoke_iroh_event_target(spoke_end, queue_bytes=1_000, write_timeout=0.2)
    closes, drained = EventRecorder(spoke, CLOSE), EventRecorder(spoke, DRAIN)
    assert spoke.dispatch_event(Event("t", "x" * 5_000)), "an empty queue takes any frame"
    assert not spoke.dispatch_event(Event("t", "y"))
    [close] = await closes.wait_for()
    assert close.detail.code == 38
    assert drained.events == []


async def test_a_refused_event_is_accepted_after_drain() -> None:
    spoke_end, hub_end = connections()
    spoke_end.out.open.clear()
    async with await create_spoke_iroh_event_target(spoke_end, queue_bytes=1_000) as spoke:
        drained = EventRecorder(spoke, DRAIN)
        assert spoke.dispatch_event(Event("t", "x" * 900))
        assert not spoke.dispatch_event(Event("t", "y" * 200))
        spoke_end.out.open.set()
        await drained.wait_for()
        assert spoke.dispatch_event(Event("t", "y" * 200))
        async with await create_hub_iroh_event_target(hub_end) as hub:
            recorder = EventRecorder(hub, "t")
            await recorder.wait_for(2)
            assert recorder.details == ["x" * 900, "y" * 200]


@pytest.mark.slow
async def test_closing_does_not_wait_for_a_peer_that_reads_nothing() -> None:
    spoke_end, _ = connections()
    spoke_end.out.open.clear()
    spoke = await create_spoke_iroh_event_target(spoke_end)
    closes = EventRecorder(spoke, CLOSE)
    spoke.dispatch_event(Event("t", "never leaves"))
    async with asyncio.timeout(10):
        await spoke.close(1, "going away")
    assert [close.code for close in closes.details] == [1]
