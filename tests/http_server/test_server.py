"""The HTTP server for metrics and health checks."""

from __future__ import annotations

import asyncio
import gc
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing

import aiohttp
import pytest
from aiohttp import web

from broker.errors import BindError
from broker.http_server import server as http
from broker.http_server.server import serve_http
from broker.hub.metrics.metrics import HubMetrics
from tests.rig import TIMEOUT, until

REQUEST = b"GET /healthz HTTP/1.1\r\nHost: hub\r\n\r\n"


class Server:
    """A running HTTP server whose readiness a test can change."""

    def __init__(self) -> None:
        self.reason: str | None = None
        self.address = ""
        self.metrics = HubMetrics("9.9")

    async def get(self, path: str, **headers: str) -> tuple[int, str, str]:
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"http://{self.address}{path}", headers=headers) as response,
        ):
            return response.status, response.headers["Content-Type"], await response.text()


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    server = Server()
    async with serve_http(
        "127.0.0.1:0",
        registry=server.metrics.registry,
        not_ready=lambda: server.reason,
        status=lambda: "hub xyz\n",
    ) as server.address:
        yield server


async def test_health_and_readiness(server: Server) -> None:
    assert (await server.get("/healthz"))[0] == 200
    assert (await server.get("/readyz"))[0] == 200
    server.reason = "draining"
    status, kind, body = await server.get("/readyz")
    assert (status, body) == (503, '{"status": "not ready", "reason": "draining"}')
    assert kind.startswith("application/json")
    assert (await server.get("/healthz"))[0] == 200


async def test_metrics_in_both_formats(server: Server) -> None:
    server.metrics.record_connect()
    status, kind, body = await server.get("/metrics")
    assert (status, kind.partition(";")[0]) == (200, "text/plain")
    assert "\nbroker_connects_total 1.0\n" in body
    _, kind, body = await server.get("/metrics", Accept="application/openmetrics-text; version=1.0.0")
    assert kind.startswith("application/openmetrics-text")
    assert body.endswith("# EOF\n")


@pytest.mark.parametrize("accept", ["application/openmetrics-text;version=new", "text/plain;version=x", "*/*", "é"])
async def test_metrics_whatever_is_accepted(server: Server, accept: str) -> None:
    assert (await server.get("/metrics", Accept=accept))[0] == 200


async def test_the_status_page_and_unknown_paths(server: Server) -> None:
    assert (await server.get("/"))[2] == "hub xyz\n"
    assert (await server.get("/nothing"))[0] == 404


async def a_used_connection(host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a connection that has had a response. On a busy machine, an attempt may miss a short time limit."""
    while True:
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(REQUEST)
        try:
            await reader.readuntil(b"}")
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()
        else:
            return reader, writer


async def test_a_connection_without_a_request_is_closed_long_before_a_pooled_one(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "IDLE_SECONDS", 0.1)
    async with serve_http(
        "127.0.0.1:0", registry=server.metrics.registry, not_ready=lambda: None, status=str
    ) as address:
        host, port = address.split(":")
        pooled_reader, pooled = await a_used_connection(host, int(port))
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"GET /healthz HTTP/1.1\r\n")  # and never the rest
        async with asyncio.timeout(TIMEOUT):
            assert await reader.read() == b""
        writer.close()
        with closing(pooled):
            pooled.write(REQUEST)
            assert b" 200 " in await pooled_reader.readline()


@pytest.mark.slow
async def test_a_closed_connection_is_not_remembered(server: Server) -> None:
    def handlers() -> int:
        gc.collect()
        return sum(type(one) is web.RequestHandler for one in gc.get_objects())

    before = handlers()
    for _ in range(10):
        await server.get("/healthz")
    assert handlers() - before <= 3


async def test_the_limit_holds_for_connections_that_arrive_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 32)
    async with serve_http("127.0.0.1:0", registry=None, not_ready=lambda: None, status=str) as address:
        host, port = address.split(":")
        readers = []
        with ExitStack() as stack:
            for _ in range(10):
                batch = [socket.create_connection((host, int(port))) for _ in range(8)]
                for connection in batch:
                    connection.sendall(REQUEST)
                for connection in batch:
                    reader, writer = await asyncio.open_connection(sock=connection)
                    stack.callback(writer.close)
                    await reader.readuntil(b"}")
                    readers.append(reader)
            await until(lambda: sum(not one.at_eof() for one in readers) <= 32 + 8)


async def test_the_oldest_connection_is_closed_at_the_limit(server: Server) -> None:
    host, port = server.address.split(":")
    silent = []
    for _ in range(2 * http.MAX_CONNECTIONS):
        silent.append(await asyncio.open_connection(host, int(port)))
        silent[-1][1].write(b"GET")
    async with asyncio.timeout(TIMEOUT):
        assert await silent[0][0].read() == b""
    assert (await server.get("/healthz"))[0] == 200
    for _, writer in silent:
        writer.close()


async def test_a_port_in_use_is_named(server: Server) -> None:
    with pytest.raises(BindError, match=rf"{server.address} is in use by another program\n.*--http"):
        async with serve_http(
            server.address, registry=server.metrics.registry, not_ready=lambda: None, status=lambda: ""
        ):
            pass


async def test_an_address_of_another_machine_is_named(server: Server) -> None:
    with pytest.raises(BindError, match=r"192\.0\.2\.1:0 cannot be bound"):
        async with serve_http(
            "192.0.2.1:0", registry=server.metrics.registry, not_ready=lambda: None, status=lambda: ""
        ):
            pass


@pytest.mark.slow
async def test_ipv6() -> None:
    metrics = HubMetrics()
    async with serve_http("[::1]:0", registry=metrics.registry, not_ready=lambda: None, status=lambda: "") as address:
        assert address.startswith("[::1]:")
