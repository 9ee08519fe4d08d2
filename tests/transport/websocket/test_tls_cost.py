"""What a connection with TLS costs the hub."""

import socket
import sys
import tracemalloc
from dataclasses import replace

import pytest

from broker import connect
from broker.lab.authority import Authority
from tests.rig import FAST, a_hub

pytestmark = pytest.mark.slow

DATA_SEGMENTS_OUT = slice(156, 160)
"""Where Linux's ``struct tcp_info`` has ``tcpi_data_segs_out``."""


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
async def hub(authority):
    files = authority.issue("hub", ["127.0.0.1"])
    async with a_hub(http="127.0.0.1:0", web={"cert": files.cert, "key": files.key}) as hub:
        yield hub


def segments_sent(tcp):
    info = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, DATA_SEGMENTS_OUT.stop)
    return int.from_bytes(info[DATA_SEGMENTS_OUT], sys.byteorder)


async def test_a_connection_keeps_buffers_for_two_records(hub, authority):
    tracemalloc.start(8)
    try:
        async with connect(hub.url, options=replace(FAST, hub_ca=authority.file)):
            snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    by_server = snapshot.filter_traces([tracemalloc.Filter(True, "*/http_server/server.py", all_frames=True)])
    assert 0 < sum(trace.size for trace in by_server.traces) < 50_000


async def test_the_records_of_a_large_message_are_sent_together_and_at_once(hub, authority):
    async with connect(hub.url, options=replace(FAST, hub_ca=authority.file)) as spoke:
        await spoke.call("hub.spokes")
        (connection,) = hub.web.transport.sockets
        tcp = connection.ws.underlying_transport.get_extra_info("socket")
        before = segments_sent(tcp)
        hub.web.transport.send(connection.number, [b'{"type":"hub.pong","detail":{}%s}' % (b" " * 20_000)])
        connection.flush()
        assert segments_sent(tcp) - before == 1
