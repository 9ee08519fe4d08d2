"""WebSocket where Python or the kernel lacks a socket option, and what is logged when one of our callbacks fails."""

import subprocess
import sys

import pytest

from broker import Spoke
from broker.transport.websocket import connection
from broker.transport.websocket.framing import FramedSocket
from tests.rig import a_hub, spokes, until
from tests.transport.websocket.conda import ROOT, conda_python

PROGRAM = """
import broker

async def main():
    async with broker.Hub(broker.HubConfig(open=True, http="127.0.0.1:0")) as hub:
        async with broker.connect(hub.url) as browser, broker.connect(hub.ticket) as peer:
            async with browser.subscribe("greetings") as events:
                await browser.call("hub.spokes")
                await peer.publish("greetings", "hello")
                print((await anext(events)).detail)

broker.run(main())
"""


def output_of(python, program):
    """Run with the checkout's package and extension, whose ABI is the same for every Python since 3.11."""
    done = subprocess.run([python, "-E", "-s", "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.system
@pytest.mark.timeout(600)  # the first run downloads Python and the dependencies
def test_websocket_works_on_a_python_from_conda_forge():
    assert output_of(conda_python(), PROGRAM) == "hello\n"


def test_websocket_works_without_the_name_of_the_socket_option():
    assert output_of(sys.executable, f"import socket; vars(socket).pop('TCP_NOTSENT_LOWAT', 0){PROGRAM}") == "hello\n"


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
