"""Protocol violations, sent by a third-party binding. Each closes only its own connection, with a code and a reason."""

from __future__ import annotations

import asyncio
import struct

import pytest

from broker import _gossip_ext as ext
from tests.ext import raw
from tests.ext.pair import Node, connect, hub, node, wait_until


def frame(payload: bytes) -> bytes:
    return struct.pack(">I", len(payload)) + payload


async def closes(h: Node, wire: bytes, *, finish: bool = False) -> tuple[int, str, list[bytes]]:
    """Send the bytes on a stream. Return the close code and reason that the hub reports, and the preceding frames."""
    async with raw.peer() as peer:
        connection = await raw.connect(peer, h)
        send = (await connection.open_bi()).send()
        await send.write_all(wire)
        if finish:
            await send.finish()
        heard = await raw.closed(connection)
        conn, frames = h.wait(ext.OPENED)[1], []
        item = h.wait(ext.FRAMES, ext.CLOSED, conn=conn)
        if item[0] == ext.FRAMES:
            frames = item[2]
            item = h.wait(ext.CLOSED, conn=conn)
        assert item[4] is False
        assert item[3] in heard, "the peer hears the same reason"
        return item[2], item[3], frames


async def test_a_frame_of_length_zero() -> None:
    with hub() as h:
        code, reason, frames = await closes(h, frame(b"{}") + bytes(4))
        assert (code, frames) == (16, [b"{}"])
        assert reason == "a frame of length 0: a frame is at least 1 byte"


async def test_a_length_of_four_gib() -> None:
    with hub() as h:
        code, reason, _ = await closes(h, b"\xff\xff\xff\xff")
        assert (code, reason) == (17, "a frame of 4294967295 bytes is above the limit of 1048576")
        assert h.endpoint.counters()["bad_frames"] == 1


async def test_a_frame_cut_short() -> None:
    with hub() as h:
        code, reason, frames = await closes(h, frame(b"whole") + frame(b"x" * 100)[:50], finish=True)
        assert (code, frames) == (18, [b"whole"])
        assert reason == "the stream ended inside a frame: 50 of 104 bytes came"


async def test_a_header_cut_short_never_reaches_python() -> None:
    with hub() as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            send = (await connection.open_bi()).send()
            await send.write_all(b"\0\0")
            await send.finish()
            assert "2 of its 4-byte header came" in await raw.closed(connection)
        assert not h.endpoint.pending()


@pytest.mark.parametrize("kind", ["bidirectional", "unidirectional"])
async def test_a_second_stream(kind: str) -> None:
    with hub() as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            first = await connection.open_bi()
            await first.send().write_all(frame(b"{}"))
            conn = h.wait(ext.OPENED)[1]
            if kind == "bidirectional":
                # Keep a reference: dropping the receiving half sends STOP_SENDING, which would open the stream early.
                second = await connection.open_bi()
                await second.send().write_all(b"x")
            else:
                await (await connection.open_uni()).write_all(b"x")
            assert f"a second stream ({kind})" in await raw.closed(connection)
        assert h.wait(ext.CLOSED, conn=conn)[2] == 36
        assert h.endpoint.counters()["second_streams"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(("opened", "missing"), [(False, "stream"), (True, "first frame")])
async def test_a_silent_peer_never_reaches_python(opened: bool, missing: str) -> None:
    with hub(open_timeout=0.3) as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            if opened:
                stream = await connection.open_bi()
                await stream.send().write_all(b"\0\0")
            assert f"no {missing} within 0.3 s" in await raw.closed(connection)
        assert h.endpoint.counters()["stream_timeouts"] == 1
        assert not h.endpoint.pending()


async def test_a_byte_at_a_time_is_too_slow() -> None:
    with hub(frame_timeout=0.5) as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            send = (await connection.open_bi()).send()
            await send.write_all(frame(b"x" * 1000)[:4])
            closed = asyncio.ensure_future(raw.closed(connection))
            # Single bytes keep the frame from stalling, so it is the minimum rate that closes the connection.
            while not (await asyncio.wait({closed}, timeout=0.05))[0]:
                await asyncio.wait({closed, asyncio.ensure_future(send.write_all(b"x"))}, return_when="FIRST_COMPLETED")
            assert "a frame stalled for 0.5 s, or arrived too slowly" in closed.result()
        conn = h.wait(ext.OPENED)[1]
        assert h.wait(ext.CLOSED, conn=conn)[2] == 39
        assert h.endpoint.counters()["frame_timeouts"] == 1


@pytest.mark.slow
async def test_a_frame_that_arrives_steadily_outlives_the_timeout() -> None:
    payload = b"x" * 20_000
    with hub(frame_timeout=1.0) as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            send = (await connection.open_bi()).send()
            closed = asyncio.ensure_future(raw.closed(connection))
            for start in range(0, len(frame(payload)), 500):  # 10 kB/s, for twice the timeout
                await send.write_all(frame(payload)[start : start + 500])
                assert not (await asyncio.wait({closed}, timeout=0.05))[0], closed.result()
            assert h.frames(h.wait(ext.OPENED)[1], 1) == [payload]
            assert h.endpoint.counters()["frame_timeouts"] == 0
            await send.finish()
            await closed


async def test_the_statistics_show_a_partial_frame_until_its_rest_arrives() -> None:
    wire = frame(b"first") + frame(b"x" * 500)
    with hub() as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            send = (await connection.open_bi()).send()
            await send.write_all(wire[:-100])
            conn = h.wait(ext.OPENED)[1]
            wait_until(lambda: h.endpoint.stats(conn).partial_bytes >= 400)
            await send.write_all(wire[-100:])
            wait_until(lambda: h.endpoint.stats(conn).partial_bytes == 0)


async def test_a_frame_that_stalls_after_a_fast_start_times_out() -> None:
    with hub(frame_timeout=0.5) as h:
        code, _, frames = await closes(h, frame(b"x" * 200_000)[:-1])
        assert (code, frames) == (39, [])
        assert h.endpoint.counters()["frame_timeouts"] == 1


@pytest.mark.slow
async def test_local_backpressure_does_not_count_against_the_frame_timeout() -> None:
    # The hub stops reading inside a frame because Python does not drain: that time must not count.
    with hub(frame_timeout=0.5, inbox_bytes=100_000) as h, node() as s:
        near, far = connect(s, h)
        sent = 0
        while s.endpoint.send(near, b"." * 90_000):
            sent += 1
        await asyncio.sleep(1.0)
        assert len(h.frames(far, sent)) == sent
        assert h.endpoint.counters()["frame_timeouts"] == 0


async def test_a_clean_finish_is_a_normal_end() -> None:
    with hub() as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            send = (await connection.open_bi()).send()
            await send.write_all(frame(b"{}"))
            await send.finish()
            conn = h.wait(ext.OPENED)[1]
            assert h.wait(ext.CLOSED, conn=conn) == (ext.CLOSED, conn, 0, "", True)


async def test_a_peers_own_close_code_is_passed_on() -> None:
    with hub() as h:
        async with raw.peer() as peer:
            connection = await raw.connect(peer, h)
            send = (await connection.open_bi()).send()
            await send.write_all(frame(b"{}"))
            conn = h.wait(ext.OPENED)[1]
            h.frames(conn, 1)
            connection.close(777, "schönen Tag".encode())
            assert h.wait(ext.CLOSED, conn=conn) == (ext.CLOSED, conn, 777, "schönen Tag", True)


async def test_a_bad_peer_does_not_affect_other_connections() -> None:
    with hub() as h, node() as s:
        near, far = connect(s, h)
        await closes(h, bytes(4))
        assert s.endpoint.send(near, b"still here")
        assert h.frames(far, 1) == [b"still here"]
