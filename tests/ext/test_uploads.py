"""Compressed uploads between two endpoints: who may send them, and the limits on what they expand to."""

import pytest

from broker import _gossip_ext as ext
from broker.protocol.wire import CloseCode
from tests.ext.pair import connect, hub, node, wait_until
from tests.ext.rig import MESSAGE, UPLOAD


def test_uploads_are_decompressed_in_order_once_the_connection_may_send_them() -> None:
    with hub(max_frame_bytes=len(MESSAGE)) as h, node() as spoke:
        near, far = connect(spoke, h)
        assert spoke.endpoint.send(near, UPLOAD)
        assert h.frames(far, 1) == [UPLOAD] != [MESSAGE]
        h.endpoint.read_uploads(far)
        assert spoke.endpoint.send(near, [UPLOAD, b"{}", UPLOAD])
        assert h.frames(far, 3) == [MESSAGE, b"{}", MESSAGE]


@pytest.mark.parametrize(
    ("payload", "limit"), [(UPLOAD[:-1], len(MESSAGE)), (UPLOAD, len(MESSAGE) - 1)], ids=["invalid", "too large"]
)
def test_a_bad_upload_closes_the_connection(payload: bytes, limit: int) -> None:
    with hub(max_frame_bytes=limit) as h, node() as spoke:
        near, far = connect(spoke, h)
        h.endpoint.read_uploads(far)
        assert spoke.endpoint.send(near, [b"before", payload, b"after"])
        assert spoke.wait(ext.CLOSED)[2] == CloseCode.FRAME_CUT_SHORT
        assert h.frames(far, 1) == [b"before"]
        assert h.endpoint.counters()["bad_frames"] == 1


def test_the_inbox_is_bounded_in_decompressed_bytes() -> None:
    limit = 100_000
    overshoot = 256 * 1024 + 2 * len(MESSAGE)
    count = 500
    with hub(inbox_bytes=limit) as h, node() as spoke:
        near, far = connect(spoke, h)
        h.endpoint.read_uploads(far)
        assert spoke.endpoint.send(near, [UPLOAD] * count)
        wait_until(lambda: spoke.endpoint.stats(near).acknowledged_bytes >= count * len(UPLOAD))
        while count:
            frames = h.frames(far, 1)
            assert set(frames) == {MESSAGE}
            assert len(frames) * len(MESSAGE) <= limit + overshoot
            assert h.endpoint.stats(far).inbox_bytes <= limit + overshoot
            count -= len(frames)
