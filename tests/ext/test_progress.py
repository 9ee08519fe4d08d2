"""The progress of a connection's stream, which rests on when noq drops the buffers that it was given."""

from __future__ import annotations

import pytest

from broker import _gossip_ext as ext
from broker.protocol.stall import PROBE_PADDING, Progress
from tests.ext.pair import Node, connect, hub, node, wait_until


def progress(side: Node, conn: int) -> Progress:
    reading = side.endpoint.progress(conn)
    assert reading is not None
    return Progress(*reading)


@pytest.mark.parametrize("lane", [ext.CALLS, ext.TOPICS])
@pytest.mark.parametrize("size", [len(PROBE_PADDING) - 4, 500_000])
def test_the_acknowledgement_of_a_large_write_is_reported(lane: int, size: int) -> None:
    with hub() as h, node() as s:
        near, far = connect(s, h)
        before = progress(h, far).read
        s.endpoint.send(near, b"." * size, lane)
        wait_until(lambda: progress(s, near).acknowledged >= size + 4 and progress(h, far).read == before + size + 4)
        assert not progress(s, near).awaits_acknowledgement
        assert progress(s, near).is_only_path
        assert progress(h, far).unanswered == 0 < progress(s, near).unanswered


@pytest.mark.slow
def test_a_peer_that_does_not_read_leaves_nothing_unacknowledged() -> None:
    with hub(inbox_bytes=100_000) as h, node() as s:
        near, far = connect(s, h)
        wait_until(lambda: not s.endpoint.send(near, b"." * 60_000, ext.TOPICS) and h.endpoint.progress(far) is None)
        wait_until(lambda: progress(s, near).acknowledged > 1_000_000 and not progress(s, near).awaits_acknowledgement)
        assert s.endpoint.queued()


def test_a_close_delivers_the_events_that_wait_for_the_send_window() -> None:
    with hub() as h, node() as s:
        near, far = connect(s, h)
        frames = [b"%04d" % number * 1_000 for number in range(100)]
        s.endpoint.send(near, frames, ext.TOPICS)
        while dict(s.endpoint.queued()).get(near):
            pass  # the events leave their lane immediately, long before the window has let them all through
        s.endpoint.close_connection(near, 0, "")
        assert h.frames(far, len(frames)) == frames
