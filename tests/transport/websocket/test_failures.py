"""WebSocket where the kernel lacks a socket option, and what is logged when one of our callbacks fails."""

import asyncio

import pytest

from broker import Spoke
from broker.transport.websocket import connection
from broker.transport.websocket.framing import FramedSocket
from tests.rig import TIMEOUT, a_hub, cut, spokes, until


async def test_websocket_works_when_the_kernel_refuses_the_socket_option(monkeypatch):
    monkeypatch.setattr(connection, "TCP_NOTSENT_LOWAT", 9_999)
    async with a_hub(http="127.0.0.1:0") as hub, spokes(hub.url, "browser") as (spoke,):
        assert await spoke.call("hub.spokes")


@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize("callback", ["on_ws_connected", "on_ws_frame", "on_ws_disconnected"])
async def test_an_exception_in_a_callback_is_logged_with_its_traceback(callback, side, monkeypatch, caplog):
    original = getattr(FramedSocket, callback)
    failed = []

    def failing(self, transport, *args):
        if callback != "on_ws_frame" or transport.is_client_side != (side == "client"):
            original(self, transport, *args)
        if transport.is_client_side == (side == "client"):
            failed.append(transport)
            raise RuntimeError("a bug")

    monkeypatch.setattr(FramedSocket, callback, failing)
    async with a_hub(http="127.0.0.1:0") as hub:
        spoke = Spoke("browser")
        spoke.start(hub.url)
        try:
            if callback == "on_ws_disconnected":
                await spoke.wait_connected(TIMEOUT)
                cut(hub, "browser")
            await until(lambda: "RuntimeError: a bug" in caplog.text.partition("a WebSocket callback failed")[2])
        finally:
            await spoke.close()
    # Otherwise asyncio would log a client's exception again, during a later test.
    await asyncio.gather(*(one.wait_disconnected() for one in failed), return_exceptions=True)
