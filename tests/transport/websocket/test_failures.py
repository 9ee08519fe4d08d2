"""WebSocket where the kernel lacks a socket option, and what is logged when one of our callbacks fails."""

import pytest

from broker import Spoke
from broker.transport.websocket import connection
from broker.transport.websocket.framing import FramedSocket
from tests.rig import a_hub, spokes, until


async def test_websocket_works_when_the_kernel_refuses_the_socket_option(monkeypatch):
    monkeypatch.setattr(connection, "TCP_NOTSENT_LOWAT", 9_999)
    async with a_hub(http="127.0.0.1:0") as hub, spokes(hub.url, "browser") as (spoke,):
        assert await spoke.call("hub.spokes")


@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize("callback", ["on_ws_connected", "on_ws_frame"])
async def test_an_exception_in_a_callback_is_logged_with_its_traceback(callback, side, monkeypatch, caplog):
    original = getattr(FramedSocket, callback)

    def failing(self, transport, *args):
        if callback == "on_ws_connected" or transport.is_client_side != (side == "client"):
            original(self, transport, *args)
        if transport.is_client_side == (side == "client"):
            raise RuntimeError("a bug")

    monkeypatch.setattr(FramedSocket, callback, failing)
    async with a_hub(http="127.0.0.1:0") as hub:
        spoke = Spoke("browser")
        spoke.start(hub.url)
        try:
            await until(lambda: "RuntimeError: a bug" in caplog.text.partition("a WebSocket callback failed")[2])
        finally:
            await spoke.close()
