"""The order in which the HTTP server takes connections that arrive together."""

import resource
import socket
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from aiohttp import web

from broker.http_server import acceptor
from broker.http_server.server import ACCEPT_BATCH, serve_http
from tests.rig import TIMEOUT, until

CROWD = 6 * ACCEPT_BATCH


@pytest.fixture
async def port():
    """Yield a server whose ``send`` does not let the event loop run, so that all requests arrive together."""
    served = []

    async def handle(request):
        served.append(request.match_info["name"])
        return web.Response()

    def send(name, method="GET"):
        client = clients.enter_context(socket.create_connection(address.split(":"), TIMEOUT))
        client.sendall(f"{method} /as/{name} HTTP/1.1\r\nHost: hub\r\n\r\n".encode())
        return client

    routes = [web.route("*", "/as/{name}", handle)]
    with ExitStack() as clients:
        async with serve_http("127.0.0.1:0", registry=None, not_ready=str, status=str, routes=routes) as address:
            yield SimpleNamespace(send=send, served=served)


async def test_the_newest_connection_does_not_wait_for_a_crowd_and_all_are_served(port):
    for name in [*range(CROWD), "probe"]:
        port.send(name)
    await until(lambda: len(port.served) == CROWD + 1)
    assert "probe" in port.served[:ACCEPT_BATCH]


async def test_a_server_whose_batches_are_slow_serves_one_connection_at_a_time(port, monkeypatch):
    monkeypatch.setattr(acceptor, "BATCH_SECONDS", 0)
    for name in range(CROWD):
        port.send(name)
    await until(lambda: len(port.served) == CROWD)
    assert port.served == [str(name) for name in reversed(range(CROWD))]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a hang-up before the data is read")
async def test_a_waiting_client_that_hangs_up_is_served_only_if_it_has_posted(port):
    port.send("oldest")
    port.send("posted", "POST").close()
    for _ in range(CROWD):
        port.send("gone").close()
    for number in range(ACCEPT_BATCH):
        port.send(number)
    await until(lambda: {"oldest", "posted"} <= set(port.served))
    assert "gone" not in port.served


@pytest.mark.parametrize(("limit", "value"), [("MAX_WAITING", ACCEPT_BATCH), ("FILE_SHARE", 0)])
async def test_connections_above_a_limit_wait_in_the_kernel(port, monkeypatch, limit, value):
    monkeypatch.setattr(acceptor, limit, value)
    for name in [*range(CROWD), "last"]:
        port.send(name)
    await until(lambda: len(port.served) == CROWD + 1)
    assert "last" in port.served[-ACCEPT_BATCH:]


async def test_accepting_resumes_when_files_are_free_again(port, monkeypatch, caplog):
    monkeypatch.setattr(acceptor, "RETRY_SECONDS", 0.01)
    port.send("patient")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1, limits[1]))
    try:
        await until(lambda: "cannot accept HTTP connections" in caplog.text)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    await until(lambda: port.served == ["patient"])
