"""The route by which a WebSocket client reaches its hub, with real proxies on loopback."""

import asyncio
import base64
import contextlib
import logging
import os
import socket
from dataclasses import replace
from functools import partial

import aiohttp.web
import pytest

from broker import connect
from broker.errors import Refused, Unreachable
from broker.lab.authority import Authority
from broker.protocol.url import HubUrl
from broker.targets import create_websocket_client_event_target
from broker.transport.websocket import routes
from tests.rig import FAST, TIMEOUT, a_hub
from tests.transport.websocket.rig import a_port

HOST = "0.0.0.0"
"""An address that leads to this machine. A loopback address would be exempt from every proxy."""
NETWORKS = "fd00::/8, 0.0.0.0/8"
LOGIN = "till:Winter%232027x"


class Proxy:
    """An HTTP and SOCKS proxy that leads to ``target``, whatever it is asked for."""

    def __init__(self, target):
        self.target = target
        self.behaviour = "works"
        self.logins = []
        """The user name and password of each request."""

    async def serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            read_request = self._socks5 if await reader.readexactly(1) == b"\5" else self._http
            granted = await read_request(reader, writer)
            if self.behaviour == "refuses":
                writer.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
                return
            if self.behaviour == "hangs":
                await reader.read()
                return
            writer.write(granted)
            far_reader, far_writer = await asyncio.open_connection(*self.target.split(":"))
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    async def _http(self, reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        self.logins.append(base64.b64decode(head.partition(b"Basic ")[2]))
        return b"HTTP/1.1 200 OK\r\n\r\n"

    async def _socks5(self, reader, writer):
        async def counted():
            return await reader.readexactly((await reader.readexactly(1))[0])

        await counted()
        writer.write(b"\5\2")
        await reader.readexactly(1)
        self.logins.append(await counted() + b":" + await counted())
        writer.write(b"\1\0")
        await reader.read(1_024)
        return b"\5\0\0\1" + bytes(6)


async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)


@contextlib.asynccontextmanager
async def a_proxy(target):
    proxy = Proxy(target)
    tasks = []

    def start(reader, writer):
        tasks.append(asyncio.create_task(proxy.serve(reader, writer)))

    async with await asyncio.start_server(start, "127.0.0.1", 0) as server:
        proxy.port = server.sockets[0].getsockname()[1]
        proxy.address = f"127.0.0.1:{proxy.port}"
        try:
            yield proxy
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    """Clear the proxy variables."""
    for name in [one for one in os.environ if one.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
async def hub():
    async with a_hub(http="127.0.0.1:0", web={"origins": [f"http://{HOST}:*"]}) as hub:
        hub.direct_url = hub.url.replace("127.0.0.1", HOST)
        yield hub


@pytest.fixture
async def proxy(hub):
    async with a_proxy(hub.http_address) as proxy:
        yield proxy


@pytest.fixture
def closed_port(dead_port):
    return dead_port("127.0.0.1", socket.SOCK_STREAM)


async def reach(url, **options):
    async with connect(url, options=replace(FAST, **options), timeout=TIMEOUT) as spoke:
        assert len(await spoke.call("hub.spokes")) == 1


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


@pytest.mark.parametrize("variable", ["http_proxy", "all_proxy", "ALL_PROXY"])
@pytest.mark.parametrize("scheme", ["", "http://", "socks5://", "socks5h://"])
async def test_the_proxy_of_a_variable_is_used(variable, scheme, hub, proxy, monkeypatch, caplog):
    monkeypatch.setenv(variable, f"{scheme}{LOGIN}@{proxy.address}")
    await reach(hub.direct_url)
    assert proxy.logins == [b"till:Winter#2027x"]
    assert warnings(caplog) == []


@pytest.mark.slow
async def test_https_proxy_applies_to_a_hub_with_tls(tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    files = authority.issue("hub", [HOST])
    web = {"cert": files.cert, "key": files.key, "origins": [f"https://{HOST}:*"]}
    async with a_hub(http="127.0.0.1:0", web=web) as hub, a_proxy(hub.http_address) as proxy:
        monkeypatch.setenv("https_proxy", proxy.address)
        await reach(hub.url.replace("127.0.0.1", HOST), hub_ca=authority.file)
    assert proxy.logins == [b""]


@pytest.mark.parametrize("entry", ["*", NETWORKS, "its host and port", "loopback"])
async def test_an_exempt_hub_is_reached_directly(entry, hub, proxy, monkeypatch, caplog):
    monkeypatch.setenv("http_proxy", proxy.address)
    monkeypatch.setenv("no_proxy", hub.direct_url.split("/")[2] if entry == "its host and port" else entry)
    await reach(hub.url if entry == "loopback" else hub.direct_url)
    assert (proxy.logins, warnings(caplog)) == ([], [])


@pytest.mark.parametrize("behaviour", ["is dead", "refuses", "hangs"])
async def test_a_failing_proxy_is_named_and_not_bypassed(behaviour, hub, proxy, closed_port, monkeypatch):
    address = f"127.0.0.1:{closed_port}" if behaviour == "is dead" else proxy.address
    monkeypatch.setenv("all_proxy", f"{LOGIN}@{address}")
    proxy.behaviour = behaviour
    limit = 0.1 if behaviour == "hangs" else TIMEOUT
    with pytest.raises(Unreachable, match=rf"through http://{address} \(from all_proxy\): "):
        await create_websocket_client_event_target(hub.direct_url, dial_timeout=limit)


@pytest.mark.parametrize("setting", [{"HTTP_PROXY": "{}"}, {"http_proxy": "{}", "no_proxy": NETWORKS}])
async def test_a_proxy_that_does_not_apply_is_not_tried_after_a_failure(setting, proxy, closed_port, monkeypatch):
    for name, value in setting.items():
        monkeypatch.setenv(name, value.format(proxy.address))
    with pytest.raises(Unreachable):
        await create_websocket_client_event_target(f"ws://{HOST}:{closed_port}")
    assert proxy.logins == []


def test_a_proxy_without_a_port_has_curls(monkeypatch):
    monkeypatch.setenv("https_proxy", "proxy.test")
    assert routes.proxy_to(HubUrl.parse("wss://hub.test")).url == "http://proxy.test:1080"


async def test_the_systems_proxy_is_used(hub, proxy, monkeypatch, caplog):
    monkeypatch.setattr(routes, "getproxies", lambda: {"http": f"http://{proxy.address}"})  # as on Windows and macOS
    await reach(hub.direct_url)
    assert (proxy.logins, warnings(caplog)) == ([b""], [])


@pytest.mark.parametrize("variable", ["http_proxy", "all_proxy"])
async def test_a_proxy_with_another_scheme_is_an_error(variable, hub, proxy, monkeypatch):
    monkeypatch.setenv(variable, f"socks4://{LOGIN}@{proxy.address}")
    with pytest.raises(Unreachable, match=f"{variable} cannot be used: its scheme must be http, https, socks5 or"):
        await create_websocket_client_event_target(hub.direct_url)


async def test_a_hub_can_refuse_through_a_proxy(proxy, closed_port, monkeypatch):
    async def forbid(_):
        raise aiohttp.web.HTTPForbidden

    monkeypatch.setenv("all_proxy", proxy.address)
    async with a_port([aiohttp.web.get("/ws", forbid)]) as proxy.target:
        with pytest.raises(Refused, match=r"\(from all_proxy\): HTTP 403"):
            await create_websocket_client_event_target(f"ws://{HOST}:{closed_port}", dial_timeout=TIMEOUT)


@pytest.mark.parametrize("variable", ["http_proxy", "all_proxy", "the system's settings"])
@pytest.mark.parametrize("scheme", ["http", "socks4", "socks5", "ftp"])
async def test_no_error_or_log_has_the_password(variable, scheme, closed_port, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    for password in ("Winter#x", "Winter/x", "Winter?x", "[Winter]", "Winter@x", "Winter℀", "65535/Winter", "Winter"):
        url = f"{scheme}://till:{password}@127.0.0.1:{closed_port}"
        if variable.endswith("_proxy"):
            monkeypatch.setenv(variable, url)
        else:
            monkeypatch.setattr(routes, "getproxies", partial(dict, http=url))
        with pytest.raises(Unreachable) as caught:
            await create_websocket_client_event_target(f"ws://{HOST}:{closed_port}")
        shown = f"{caught.value} {caplog.text}"
        assert "Winter" not in shown
        assert "till" not in shown


async def test_the_error_names_a_password_that_is_not_encoded(hub, proxy, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://till:Winter#2027x@{proxy.address}")
    with pytest.raises(Unreachable, match=r"http_proxy cannot be used: .* must be percent-encoded"):
        await create_websocket_client_event_target(hub.direct_url)
