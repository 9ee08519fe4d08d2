"""The routes by which a WebSocket client reaches its hub, with real proxies on loopback."""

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
from broker.transport.websocket import client, routes
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, cut, until
from tests.transport.websocket.rig import a_client, a_port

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
            read_request = {b"\4": self._socks4, b"\5": self._socks5}.get(await reader.readexactly(1), self._http)
            granted = await read_request(reader, writer)
            if self.behaviour == "refuses":
                writer.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
                return
            if self.behaviour != "hangs":
                writer.write(granted)
            if self.behaviour != "works":
                await reader.read()
                return
            far_reader, far_writer = await asyncio.open_connection(*self.target.split(":"))
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    async def _http(self, reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        self.logins.append(base64.b64decode(head.partition(b"Basic ")[2]))
        return b"HTTP/1.1 200 OK\r\n\r\n"

    async def _socks4(self, reader, writer):
        await reader.read(1_024)
        self.logins.append(b"")
        return b"\0\x5a" + bytes(6)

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
    """Clear the proxy variables. The fallback starts only after a failure, unless a test shortens the head start."""
    for name in [one for one in os.environ if one.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(client, "HEAD_START_SECONDS", TIMEOUT)
    monkeypatch.setattr(client, "HEAD_START_SHARE", 1)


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


@pytest.mark.parametrize("behaviour", ["is dead", "refuses", "hangs", "grants and hangs", "leads elsewhere"])
async def test_a_hub_is_reached_directly_if_all_proxy_fails(behaviour, hub, proxy, closed_port, monkeypatch, caplog):
    monkeypatch.setenv("all_proxy", f"{LOGIN}@127.0.0.1:{closed_port if behaviour == 'is dead' else proxy.port}")
    if "hangs" in behaviour:
        monkeypatch.setattr(client, "HEAD_START_SECONDS", 0.05)
    async with a_port([]) as elsewhere:
        if behaviour == "leads elsewhere":
            proxy.target = elsewhere
        else:
            proxy.behaviour = behaviour
        await reach(hub.direct_url)
    (warning,) = warnings(caplog)
    assert "was reached without a proxy" in warning
    assert "(from all_proxy) failed" in warning
    assert "Winter" not in caplog.text


@pytest.mark.parametrize("direct", ["is closed", "hangs"])
@pytest.mark.parametrize("cause", ["a network in no_proxy", "upper case"])
async def test_the_proxy_of_earlier_releases_is_the_fallback(cause, direct, proxy, closed_port, monkeypatch, caplog):
    monkeypatch.setenv("HTTP_PROXY" if cause == "upper case" else "http_proxy", f"{LOGIN}@{proxy.address}")
    monkeypatch.setenv("no_proxy", "" if cause == "upper case" else NETWORKS)
    async with a_proxy(None) as silent:
        silent.behaviour = "hangs"
        if direct == "hangs":
            monkeypatch.setattr(client, "HEAD_START_SECONDS", 0.05)
        await reach(f"ws://{HOST}:{silent.port if direct == 'hangs' else closed_port}")
    assert proxy.logins == [b"till:Winter#2027x"]
    (warning,) = warnings(caplog)
    assert f"was reached through http://{proxy.address}, because the attempt without a proxy failed" in warning


def test_a_proxy_without_a_port_has_curls_and_then_urllibs(monkeypatch):
    monkeypatch.setenv("https_proxy", "proxy.test")
    found, _ = routes.routes_to(HubUrl.parse("wss://hub.test"))
    assert [route.proxy for route in found] == ["http://proxy.test:1080", "http://proxy.test:80"]


async def test_the_systems_proxy_is_used_without_a_warning(hub, proxy, monkeypatch, caplog):
    monkeypatch.setattr(routes, "getproxies", lambda: {"http": f"http://{proxy.address}"})  # as on Windows and macOS
    await reach(hub.direct_url)
    assert (proxy.logins, warnings(caplog)) == ([b""], [])


@pytest.mark.parametrize(("variable", "logins"), [("http_proxy", [b""]), ("all_proxy", [])])
async def test_a_variable_that_relays_cannot_use_works_as_before(variable, logins, hub, proxy, monkeypatch, caplog):
    monkeypatch.setenv(variable, f"socks4://{proxy.address}")
    await reach(hub.direct_url)
    assert proxy.logins == logins
    (warning,) = warnings(caplog)
    assert f"{variable} cannot be used: its scheme" in warning


async def test_the_head_start_leaves_the_fallback_most_of_a_short_time_limit(hub, proxy, monkeypatch):
    monkeypatch.setattr(client, "HEAD_START_SHARE", 0.01)
    monkeypatch.setenv("all_proxy", proxy.address)
    proxy.behaviour = "hangs"
    target = await create_websocket_client_event_target(hub.direct_url, dial_timeout=TIMEOUT)
    await target.close()


async def test_two_routes_that_work_give_one_connection(hub, proxy, monkeypatch):
    monkeypatch.setattr(client, "HEAD_START_SECONDS", 0)
    monkeypatch.setenv("all_proxy", proxy.address)
    both_arrived = asyncio.Barrier(2)
    (endpoint,) = (one for one in hub.web.routes(str) if (one.method, one.path) == ("GET", "/ws"))

    async def upgrade_together(request):
        await both_arrived.wait()
        return await endpoint.handler(request)

    async with a_port([aiohttp.web.get("/ws", upgrade_together)]) as proxy.target:
        spoke = a_client()
        spoke.dial(1, hub.node_id, [f"ws://{proxy.target}".replace("127.0.0.1", HOST)])
        await until(lambda: spoke.connections and len(spoke.sockets) == len(hub.web.transport.sockets) == 1)
        assert [item[0] for item in spoke.inbox] == ["opened"]
        await spoke.aclose()


async def test_a_reconnection_does_not_repeat_the_warning(hub, closed_port, monkeypatch, caplog):
    monkeypatch.setenv("all_proxy", f"127.0.0.1:{closed_port}")
    async with connect(hub.direct_url, name="till", options=FAST) as spoke:
        cut(hub, "till")
        await until(lambda: MetricValues(hub)("connects_total") == 2 and spoke.connected)
    assert caplog.text.count("was reached without a proxy") == 1


async def test_a_hub_refuses_only_if_it_does_so_on_both_routes(proxy, closed_port, monkeypatch):
    async def forbid(_):
        raise aiohttp.web.HTTPForbidden

    monkeypatch.setenv("all_proxy", proxy.address)
    dial = partial(create_websocket_client_event_target, dial_timeout=TIMEOUT)
    async with a_port([aiohttp.web.get("/ws", forbid)]) as proxy.target:
        with pytest.raises(Refused):
            await dial(f"ws://{proxy.target}".replace("127.0.0.1", HOST))
        with pytest.raises(Unreachable, match=r"\(from all_proxy\): HTTP 403.* without a proxy: "):
            await dial(f"ws://{HOST}:{closed_port}")


@pytest.mark.parametrize("variable", ["http_proxy", "HTTP_PROXY", "all_proxy"])
@pytest.mark.parametrize("scheme", ["http", "socks5", "ftp"])
async def test_no_error_or_log_has_the_password(variable, scheme, closed_port, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    for password in ("Winter#x", "Winter/x", "Winter?x", "[Winter]", "Winter@x", "Winter℀", "65535/Winter", "Winter"):
        monkeypatch.setenv(variable, f"{scheme}://till:{password}@127.0.0.1:{closed_port}")
        with pytest.raises(Unreachable) as caught:
            await create_websocket_client_event_target(f"ws://{HOST}:{closed_port}")
        shown = f"{caught.value} {caplog.text}"
        assert "Winter" not in shown
        assert "till" not in shown


async def test_the_error_names_a_password_that_is_not_encoded(hub, proxy, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://till:Winter#2027x@{proxy.address}")
    with pytest.raises(Unreachable, match=r"http_proxy cannot be used: .* must be percent-encoded"):
        await create_websocket_client_event_target(hub.direct_url)
