"""Misbehaving clients on loopback against a real hub. The client library is `websockets`, which shares no code with
ours."""

import asyncio
import json
import struct
from contextlib import AsyncExitStack

import aiohttp
import pytest
import websockets

from broker import _gossip_ext as ext
from broker import connect
from broker.errors import Unreachable
from broker.keys import secret_of
from broker.transport.websocket import framing, server
from tests.rig import TIMEOUT, MetricValues, spokes, until
from tests.transport.websocket.rig import (
    LIMIT,
    SECRET,
    TOKEN,
    a_web_hub,
    dial,
    end_ping_interval,
    has_shown_activity,
    log_in,
    receive,
    send,
    signed,
    status,
)


@pytest.fixture
async def hub(caplog):
    async with a_web_hub(origins=["https://App.example.org:443/"]) as hub:
        yield hub
    assert [record.message for record in caplog.get_records("call") if record.levelname == "ERROR"] == []


async def wait_closed(client):
    with pytest.raises(websockets.ConnectionClosed):
        await receive(client, None)
    return client.close_code


def frame(first, payload=b""):
    return bytes([first, 0x80 | len(payload), 0, 0, 0, 0]) + payload


async def test_a_token_logs_in_as_its_node_id_and_a_ping_is_answered(hub):
    async with dial(hub) as client:
        assert (client.subprotocol, client.protocol.extensions) == ("alkhub.1", [])
        assert [await log_in(client)] == [ext.node_id(secret_of(TOKEN))] == list(hub.router.sessions.by_node)
        await client.send(['{"type":"hub.ping",', '"detail":{"n":7}}'])
        assert await receive(client, "hub.pong") == {"n": 7}
        await send(client, "hub.ping", {"n": "x" * 60_000})
        assert await receive(client, "hub.pong") == {"n": None}


async def test_a_login_cannot_be_replayed(hub):
    async with dial(hub) as first, dial(hub) as second:
        login = signed((await receive(first, "hub.challenge"))["nonce"], hub.http_address)
        assert await log_in(first, login) == ext.node_id(SECRET)
        with pytest.raises(websockets.ConnectionClosed, match=r"4032.*does not match this challenge"):
            await log_in(second, login)


WRONG = {
    "for another host": lambda nonce, good: signed(nonce, "other.example.org"),
    "passed on by another host": lambda nonce, good: {**signed(nonce, "other.example.org"), "host": good["host"]},
    "another's NodeId": lambda _, good: {**good, "id": ext.node_id(bytes(32))},
    "another spelling": lambda _, good: {**good, "id": good["id"].upper()},
    "a key that signs everything": lambda _, good: {**good, "id": "01" + "0" * 62, "signature": "01" + "0" * 126},
    "a long host": lambda _, good: {**good, "host": "☃" * 1_000},
    "a list as host": lambda _, good: {**good, "host": []},
    "a short token": lambda *_: {"token": "tok_secret"},
    "no object": lambda *_: 7,
}


@pytest.mark.parametrize("wrong", WRONG)
async def test_a_wrong_login_is_refused_and_counted(hub, wrong):
    async with dial(hub) as client:
        nonce = (await receive(client, "hub.challenge"))["nonce"]
        with pytest.raises(websockets.ConnectionClosed, match=r"4032.*bad login"):
            await log_in(client, WRONG[wrong](nonce, signed(nonce, hub.http_address)))
    await until(lambda: MetricValues(hub)("refused_total", reason="not_admitted") == 1)
    assert MetricValues(hub)("connects_total") == 0


async def test_a_message_before_the_login_closes_the_connection(hub):
    good = json.dumps({"type": "hub.register", "detail": {"login": {"token": TOKEN}}}, separators=(",", ":"))
    async with dial(hub) as client:
        client.transport.write(frame(0x81, b'{"type":"a.b","detail":1}') + frame(0x81, good.encode()))
        assert await wait_closed(client) == 4032
    assert MetricValues(hub)("connects_total") == 0


BAD = {
    "binary": (frame(0x82, b"{}"), 4024),
    "empty": (frame(0x81), 4016),
    "no JSON": (frame(0x81, b"{"), 4020),
    "no UTF-8": (frame(0x81, b"\xff"), 1007),
    "compressed": (frame(0xC1, b"{}"), 1002),
    "unmasked": (b"\x81\x02{}", 1002),
    "1 GiB announced": (struct.pack("!BBQI", 0x81, 0xFF, 1 << 30, 0), 1009),
    "endless fragments": (frame(0x01) + frame(0x00, b"x" * 100) * (LIMIT // 100 + 1), 1009),
    "endless empty fragments": (frame(0x01) + frame(0x00) * 2_000, 1008),
    "a flood of pings": (frame(0x89) * 2_000, 1008),
}


@pytest.mark.parametrize("logged_in", [False, True])
@pytest.mark.parametrize("bad", BAD)
async def test_bad_frames_end_their_connection_with_a_reason(hub, bad, logged_in):
    async with dial(hub) as client:
        if logged_in:
            await log_in(client)
        client.transport.write(BAD[bad][0])
        assert await wait_closed(client) == BAD[bad][1]
        assert client.close_reason


async def test_only_listed_pages_and_the_hubs_own_may_connect(hub):
    port = hub.http_address.rpartition(":")[2]
    for origin in ("https://app.example.org", f"http://127.0.0.1:{port}", f"http://localhost:{port}"):
        assert await status(hub, origin=origin) == 101
    foreign = ("null", "http://app.example.org", "https://app.example.org.other.test", "http://localhost:1")
    assert [await status(hub, origin=origin) for origin in foreign] == [403] * 4
    rebound = {"Host": f"other.test:{port}", "Origin": f"http://other.test:{port}"}
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await session.ws_connect(hub.url, headers=rebound)
    assert MetricValues(hub)("refused_total", reason="origin") == 5


async def test_a_wrong_subprotocol_or_plain_request_is_refused_and_can_upgrade_later(hub):
    assert await status(hub, subprotocols=["alkhub.2"]) == 400
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=1)) as session:
        async with session.get(f"http://{hub.http_address}/ws") as response:
            assert (response.status, await response.text()) == (426, "this endpoint requires a WebSocket upgrade\n")
        async with session.ws_connect(hub.url) as client:
            assert (await client.receive_json())["type"] == "hub.challenge"


async def test_without_tls_neither_another_machine_nor_an_unlisted_proxy_is_served(hub, monkeypatch):
    assert await status(hub, "192.0.2.1") == 403
    with monkeypatch.context() as patch:
        patch.setattr("aiohttp.web.Request.remote", "192.0.2.1")
        assert await status(hub) == 403
    assert MetricValues(hub)("refused_total", reason="no_tls") == 2


@pytest.mark.slow
async def test_the_spoke_and_the_hub_both_name_the_limit_per_address(caplog):
    async with a_web_hub(connections_per_address=1) as hub, dial(hub):
        with pytest.raises(Unreachable, match=r"^the hub took no further connection.*connections_per_address\)$"):
            async with connect(hub.url, timeout=1):
                pass
    assert caplog.text.count("127.0.0.1 has reached web.connections_per_address") == 1


async def test_a_forged_forwarded_header_does_not_evade_the_limit_per_address():
    web = {"proxies": ["127.0.0.0/8"], "connections_per_address": 1}
    async with a_web_hub(**web) as hub, dial(hub, "192.0.2.1"), dial(hub, "2001:db8::1"):
        for same in ("192.0.2.9, 192.0.2.1", "192.0.2.1, 127.0.0.5", "::ffff:192.0.2.1", "2001:db8::2"):
            assert await status(hub, same) == 429
        for other in ("192.0.2.1, 192.0.2.2", "2001:db8:0:1::1", "nonsense"):
            assert await status(hub, other) == 101
        assert await status(hub, "192.0.2.3", origin=f"http://{hub.http_address}") == 403


@pytest.mark.slow
async def test_many_clients_of_one_address_log_in_together(hub):
    async with AsyncExitStack() as stack:
        clients = await asyncio.gather(*(stack.enter_async_context(dial(hub)) for _ in range(300)))
        assert MetricValues(hub)("websocket_logins_pending") == 300
        await asyncio.gather(*(log_in(one, {"token": f"tok_{n:064x}"}) for n, one in enumerate(clients)))
        assert len(hub.router.sessions) == 300


@pytest.mark.parametrize("scarce", ["memory", "files"])
async def test_pending_logins_are_limited(monkeypatch, scarce):
    if scarce == "memory":
        monkeypatch.setattr(server, "MAX_LOGIN_BYTES", 8 * server.SOCKET_BYTES)
    else:
        monkeypatch.setattr(server, "open_file_limit", lambda: 8 * server.LOGIN_FILE_SHARE)
    async with a_web_hub(proxies=["127.0.0.1"]) as hub, AsyncExitStack() as stack:
        slow = await stack.enter_async_context(dial(hub, "192.0.2.1"))
        silent = [await stack.enter_async_context(dial(hub, "192.0.2.2")) for _ in range(20)]
        assert [await wait_closed(one) for one in silent[:13]] == [4040] * 13
        assert MetricValues(hub)("websocket_logins_pending") == 8
        await until(lambda: MetricValues(hub)("refused_total", reason="limit") == 13)
        await log_in(await stack.enter_async_context(dial(hub, "192.0.2.2")))
        await log_in(slow)


async def test_unfinished_frames_count_towards_the_limit_of_pending_logins(monkeypatch):
    monkeypatch.setattr(server, "MAX_LOGIN_BYTES", 3 * LIMIT)
    async with a_web_hub(proxies=["127.0.0.1"]) as hub, AsyncExitStack() as stack:
        slow = await stack.enter_async_context(dial(hub, "192.0.2.1"))
        for client in [await stack.enter_async_context(dial(hub, f"192.0.2.{n}")) for n in range(2, 6)]:
            client.transport.write(struct.pack("!BBHI", 0x81, 0xFE, 65_000, 0) + bytes(60_000))
        await until(lambda: MetricValues(hub)("refused_total", reason="limit") >= 2)
        await log_in(slow)
        for _ in range(8):  # what it sends after its login is not charged
            await send(slow, "hub.ping", {"n": "x" * 60_000})
            await receive(slow, "hub.pong")


async def test_a_client_that_does_not_log_in_is_closed(hub, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(server, "LOGIN_SECONDS", 0.01)
        async with dial(hub) as client:
            assert await wait_closed(client) == 4037


async def test_a_client_stays_connected_only_while_it_answers_pings(hub):
    async with dial(hub) as client:
        await log_in(client)
        (socket,) = hub.web.transport.sockets
        for _ in range(3):
            end_ping_interval(socket)
            await until(lambda: has_shown_activity(socket))
        await send(client, "hub.ping", {})
        await receive(client, "hub.pong")
        assert 0 < socket.stats.rtt < framing.PING_SECONDS
        client.transport.pause_reading()
        end_ping_interval(socket)
        end_ping_interval(socket)
        await until(lambda: MetricValues(hub)("disconnects_total", reason="path_lost") == 1)


@pytest.mark.slow
async def test_a_client_that_stops_reading_has_a_bounded_queue_and_later_gets_every_event(hub):
    async with dial(hub) as client, spokes(hub.ticket, "author") as (publisher,):
        await log_in(client)
        await send(client, "__subscribe", {"topics": ["t"], "policy": "drop_oldest"})
        await send(client, "hub.ping", {})
        await receive(client, "hub.pong")
        client.transport.pause_reading()
        for number in range(600):
            await publisher.publish("t", [number, "x" * 20_000])
            if number % 10 == 9:  # an empty queue accepts a larger batch than its limit, so keep the batches small
                await publisher.flush(TIMEOUT)
        assert 0 < MetricValues(hub)("queue_bytes") < 1 << 20
        assert MetricValues(hub)("slow_consumers") == 1
        assert MetricValues(hub)("full_queues_total") > 0
        pong = await client.ping()
        client.transport.resume_reading()
        assert [(await receive(client, "t"))[0] for _ in range(600)] == list(range(600))
        await asyncio.wait_for(pong, TIMEOUT)
