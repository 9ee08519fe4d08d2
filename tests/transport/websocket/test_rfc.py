"""Runs the Autobahn test suite, except for its performance and compression cases.

The cases need an echo server, which replaces the login. The HTTP port, the hand-over to picows, reading, and writing
text are the hub's own code.
"""

import kosoku
import pytest
from aiohttp import web
from picows import WSMsgType

from broker.protocol.codec import MAX_FRAME_BYTES
from broker.runtime.clock import SystemClock
from broker.transport.websocket.framing import FramedSocket, server_frames
from broker.transport.websocket.server import hand_over
from tests.transport.websocket.rig import a_port

pytestmark = pytest.mark.system


class Echo(FramedSocket):
    def on_message(self, data, text):
        if text:
            self.ws.underlying_transport.write(server_frames([data]))
        else:
            self.ws.send(WSMsgType.BINARY, data)


async def test_the_cases_pass():
    async def echo(request):
        return hand_over(request, Echo(SystemClock(), MAX_FRAME_BYTES), MAX_FRAME_BYTES)

    async with a_port([web.get("/", echo)]) as address:
        cases = [f"{group}.*" for group in (1, 2, 3, 4, 5, 6, 7, 10)]
        try:
            results = await kosoku.run_fuzzingclient(f"ws://{address}", cases, concurrency=4)
        except kosoku.FailureError as failure:
            results = failure.results
    # 7.1.2 sends two close frames. When they come in one read picows answers 1002, where the case wants 1000.
    assert {one.case_id for one in results if not one.passed} <= {"7.1.2"}
    assert len(results) == 247
