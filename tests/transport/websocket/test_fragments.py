"""A spoke sends a long message in fragments, because the hub's read buffer never shrinks."""

import pytest
from picows import WSMsgType

from broker.transport.websocket.framing import FRAGMENT_BYTES, FramedSocket
from tests.rig import a_hub, details, spokes, take, until
from tests.transport.websocket.rig import a_client, a_server


@pytest.fixture
def frames(monkeypatch):
    """Record the size of each data frame that a hub receives."""
    sizes = []
    on_frame = FramedSocket.on_ws_frame

    def record(socket, transport, frame):
        if not transport.is_client_side and frame.msg_type in (WSMsgType.TEXT, WSMsgType.CONTINUATION):
            sizes.append(frame.payload_size)
        on_frame(socket, transport, frame)

    monkeypatch.setattr(FramedSocket, "on_ws_frame", record)
    return sizes


async def test_a_long_event_arrives_whole_although_fragments_split_its_characters(frames):
    async with a_hub(http="127.0.0.1:0") as hub, spokes(hub.url, "till") as (spoke,), spoke.subscribe("t") as events:
        await spoke.publish("t", "€" * 50_000)
        assert details(await take(events, 1)) == ["€" * 50_000]
    assert max(frames) == FRAGMENT_BYTES


@pytest.mark.parametrize("small", [0, 100], ids=["alone", "among small ones"])
@pytest.mark.parametrize("size", [FRAGMENT_BYTES, FRAGMENT_BYTES + 1, 2 * FRAGMENT_BYTES])
async def test_no_frame_is_longer_than_a_fragment(size, small, frames):
    messages = [b"1"] * small + [b"2" * size] + [b"3"] * small
    async with a_server() as (hub, url):
        spoke = a_client()
        spoke.dial(1, hub.node_id, [url])
        await until(lambda: spoke.connections)
        (number,) = spoke.connections
        spoke.send(number, [b'{"type":"hub.register","detail":{}}'])
        await until(lambda: hub.connections)
        spoke.send(number, messages)
        await until(lambda: hub.inbox[-1][2][1:] == messages)
        await spoke.aclose()
    assert max(frames) == FRAGMENT_BYTES
