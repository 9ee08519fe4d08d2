"""A spoke lets its hub send further ahead while it downloads a file."""

import pytest

from broker import _gossip_ext as ext
from tests.ext.pair import hub, node, wait_until

MIB = 1024 * 1024
FRAME = bytes(16 * 1024)
COUNT = 400


@pytest.mark.parametrize(("is_downloading", "window"), [(False, MIB), (True, 1.5 * MIB)])
def test_a_whole_window_waits_unread_and_the_connection_survives(is_downloading, window):
    with hub() as h, node(inbox_bytes=len(FRAME)) as spoke:
        spoke.endpoint.dial(1, h.endpoint.node_id, h.endpoint.addrs(), hub_link=True)
        near = spoke.wait(ext.OPENED)[1]
        spoke.endpoint.set_downloading(near, is_downloading)
        assert spoke.endpoint.send(near, b"hello")
        far = h.wait(ext.OPENED)[1]
        assert h.endpoint.send(far, [FRAME] * COUNT)
        wait_until(lambda: h.endpoint.stats(far).acknowledged_bytes >= window - 2 * len(FRAME))
        for _ in range(50):  # round trips, in which a wider window would fill
            assert spoke.endpoint.send(near, b"ping")
            h.frames(far, 1)
        assert h.endpoint.stats(far).acknowledged_bytes < window + MIB / 4
        assert spoke.frames(near, COUNT) == [FRAME] * COUNT
