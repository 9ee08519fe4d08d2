"""No log quotes a malformed request, which may hold a valid token."""

import asyncio
import logging
from contextlib import closing

import aiohttp
import pytest
from aiohttp import http_parser, web

from broker.http_server.server import serve_http
from tests.hub.http_rig import CONFIG, NODE_ID, TOKEN
from tests.rig import TIMEOUT, a_hub

SECRET = TOKEN[4:20]
"""A part of the token, because errors shorten what they quote."""
HEAD = "HTTP/1.1\r\nHost: hub\r\nConnection: close\r\n"
LOGGED_IN = f"{HEAD}Authorization: Bearer {TOKEN}\r\n"
CHUNKED = "Transfer-Encoding: chunked\r\n\r\n"
MALFORMED = [
    f"POST /publish/t {HEAD}Authorization: Bearer {TOKEN}\n{NODE_ID}\r\n\r\n",  # all that `broker key token` prints
    f"POST /publish/t {HEAD}Authorization Bearer {TOKEN}\r\n\r\n",
    f"POST /publish/t {HEAD}Authorization: Bearer {TOKEN * 200}\r\n\r\n",
    f"POST /publish/t {HEAD}Authorization: Basic {TOKEN}\r\n\r\n",
    f"POST /publish/t {HEAD}Origin: {TOKEN}\r\n\r\n",
    f"POST /publish/t?token={TOKEN} x {HEAD}\r\n",
    f"POST /publish/t?ttl={TOKEN} {LOGGED_IN}\r\n",
    f"POST /publish/t..{TOKEN} {LOGGED_IN}Content-Length: 1\r\n\r\n1",
    f"POST /publish/t {LOGGED_IN}Content-Length: {len(TOKEN)}\r\n\r\n{TOKEN}",
    f"POST /publish/t {LOGGED_IN}{CHUNKED}{TOKEN}\r\n",
    f"POST /healthz {HEAD}{CHUNKED}{TOKEN}\r\n",
    f"POST http://user:{TOKEN}/publish/t {HEAD}\r\n",
    f"POST http://[{TOKEN}]/publish/t {HEAD}\r\n",
    f"GET /ws {HEAD}Sec-WebSocket-Protocol: {TOKEN}\r\n\r\n",
    f"{TOKEN}\r\n\r\n",
]


@pytest.fixture(autouse=True)
def log_everything(caplog):
    caplog.set_level(logging.DEBUG)
    caplog.set_level(logging.DEBUG, "broker")


async def send(address, request):
    """Return the status of a raw request, once the server has closed its connection."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    with closing(writer):
        writer.write(request.encode())
        response = await asyncio.wait_for(reader.read(), TIMEOUT)
    return int(response.split()[1])


@pytest.mark.parametrize("parser", ["HttpRequestParser", "HttpRequestParserPy"])
async def test_a_malformed_request_is_not_quoted(caplog, monkeypatch, parser):
    monkeypatch.setattr("aiohttp.web_protocol.HttpRequestParser", getattr(http_parser, parser))
    async with a_hub(**CONFIG) as hub:
        for request in MALFORMED:
            assert 400 <= await send(hub.http_address, request) < 500, request
    assert SECRET not in caplog.text
    assert "the request is malformed" in caplog.text
    assert max(record.levelno for record in caplog.records) < logging.ERROR


async def test_a_malformed_websocket_login_is_not_quoted(caplog):
    login = '{"type": "hub.register", "detail": {"login": {"token": "' + TOKEN
    async with a_hub(**CONFIG) as hub, aiohttp.ClientSession() as http:
        for message in (TOKEN, login, login + f'\\n{NODE_ID}"' + "}}}", login + '"}, "capabilities": 1}}'):
            async with asyncio.timeout(TIMEOUT), http.ws_connect(hub.url) as socket:
                await socket.send_str(message)
                async for _ in socket:
                    pass
    assert SECRET not in caplog.text


async def test_a_failed_handler_is_logged_with_its_place_but_without_the_exceptions_text(caplog):
    async def parse_query(request):
        int(request.query_string)

    routes = [web.get("/", parse_query)]
    async with serve_http("127.0.0.1:0", registry=None, not_ready=lambda: None, status=str, routes=routes) as address:
        assert await send(address, f"GET /?{TOKEN} {HEAD}\r\n") == 500
    (error,) = (record.message for record in caplog.records if record.levelno == logging.ERROR)
    assert "ValueError" in error
    assert "in parse_query" in error
    assert SECRET not in caplog.text
