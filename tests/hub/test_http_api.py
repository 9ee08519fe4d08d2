"""``POST /publish/TOPIC`` and ``POST /call/OPERATION``. tests/browser/test_http_api.py adds curl, TLS and web pages."""

import asyncio
import gzip
from base64 import b64encode
from contextlib import AsyncExitStack, asynccontextmanager, closing
from unittest import mock

import aiohttp
import pytest

from broker import HubConfig, connect, keys
from broker import _gossip_ext as ext
from broker.errors import CallError
from broker.http_server import server as http
from broker.hub.http import api as http_api
from broker.hub.http import connection as http_connection
from broker.hub.hub import Hub
from tests.cli.processes import Running
from tests.hub.cluster.rig import invite_ticket
from tests.hub.http_rig import CONFIG, NODE_ID, STRANGER, TOKEN, post, status, subscribed
from tests.ports import free_port
from tests.redis.in_memory_rig import on_redis
from tests.rig import FULL_BY_DEFAULT, MetricValues, a_hub, details, serving, spokes, take, until

FULL_AFTER_ONE = {"retention": {"jobs": {"until_acked": True, "events": 1}}}


@asynccontextmanager
async def half_sent(hub):
    """Yield the streams of a request whose body is ``12`` so far, and lacks two bytes."""
    reader, writer = await asyncio.open_connection(*hub.http_address.split(":"))
    head = f"Host: hub\r\nAuthorization: Bearer {TOKEN}\r\nContent-Length: 4\r\nExpect: 100-continue"
    with closing(writer):
        writer.write(f"POST /publish/t.a HTTP/1.1\r\n{head}\r\n\r\n12".encode())
        await reader.readuntil(b"\r\n\r\n")
        yield reader, writer


@asynccontextmanager
async def waiting_call(hub):
    """Yield the task of a call whose handler is running, and a function that lets it return."""
    running, release = asyncio.Event(), asyncio.Event()

    async def wait():
        running.set()
        return await release.wait()

    async with serving(hub.ticket, "slow", wait=wait):
        task = asyncio.create_task(post(hub, "call/wait", b""))
        await running.wait()
        yield task, release.set


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_the_requests_of_a_token_form_one_sequence(carrier):
    async with a_hub(**CONFIG, topics={"carrier": carrier}) as hub, subscribed(hub, pattern="t.a") as events:
        _, first = await post(hub, "publish/t.a?id=caf%C3%A9&key=k&ttl=1m", b'{\n "cents": 199\n}')
        (event,) = await take(events, 1)
        assert first == {"topic": "t.a", "author": NODE_ID, "epoch": event.meta["epoch"], "seq": 1}
        assert (event.detail, event.id, event.meta["key"], event.meta["ttl"]) == ({"cents": 199}, "café", "k", 60)
        answers = await asyncio.gather(*(post(hub, "publish/t.a", b"%d" % n) for n in range(20)))
        received = {one.seq: one.detail for one in await take(events, 20)}
        assert received == {answer["seq"]: n for n, (_, answer) in enumerate(answers)}
        assert MetricValues(hub)("spokes_connected", transport="http") == 1


async def test_basic_authentication_null_and_text_from_windows():
    async with a_hub(**CONFIG) as hub, subscribed(hub) as events:
        await post(hub, "publish/t.a", Authorization=f"Basic {b64encode(f'any:{TOKEN}'.encode()).decode()}")
        await post(hub, "publish/t.a", b"null")
        await post(hub, "publish/t.a", '"é"\r\n'.encode("utf-8-sig"))
        assert details(await take(events, 3)) == [1, None, "é"]


async def test_bad_input_publishes_nothing(monkeypatch, caplog):
    async with a_hub(**CONFIG, limits={"max_frame_bytes": 65_536}) as hub, subscribed(hub) as events:
        for body in b"", b"a=1", b"NaN", b"1 2", b"9" * 24, b'"\xff"', b'"\\ud800"', b"[" * 250 + b"]" * 250:
            assert await status(hub, "publish/t.a", body) == 400, body
        for topic in "", "t.*", "t/a", "t.%ff", "hub.register", "__subscribe":
            assert await status(hub, f"publish/{topic}") == 400, topic
        for query in "retain=1", "ttl=-1", "key=", "key=" + "k" * 256, "id=1&id=2", "receipts=nan", "timeout=1m1s":
            code, error = await post(hub, f"publish/t.a?{query}")
            assert (code, query.partition("=")[0] in error["message"]) == (400, True)
        assert await status(hub, "publish/t.a?max_offline=1") == 400
        assert await status(hub, "call/a", b"[" * 249 + b"]" * 249) == 400
        for size in 65_530, 100_000:
            assert await status(hub, "publish/t.a", b'"%*b"' % (size, b"")) == 413
        for body in b"no gzip", gzip.compress(b"1234", 0)[:-10]:
            assert await status(hub, "publish/t.a", body, **{"Content-Encoding": "gzip"}) == 400
        async with half_sent(hub):
            pass
        with monkeypatch.context() as patch:
            patch.setattr(http_api, "BODY_SECONDS", 0.01)
            async with half_sent(hub) as (reader, _):
                assert b" 400 " in await reader.readline()
        assert (await post(hub, "publish/t.a", b'"good"'))[1]["seq"] == 1
        assert details(await take(events, 1)) == ["good"]
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize("is_open", [True, False])
async def test_only_admitted_tokens_are_served(is_open, caplog):
    async with a_hub(**CONFIG | {"open": is_open, "access": FULL_BY_DEFAULT}) as hub:
        invite_ticket(hub)  # the transports now let unknown NodeIds in
        for path in "publish/t.a", "call/hub.spokes":
            for header in "", "Bearer x", "Basic é", f"Digest {TOKEN}":
                assert await status(hub, f"{path}?token={TOKEN}", Authorization=header) == 401
            code, error = await post(hub, path, Authorization=f"Bearer {STRANGER}")
            assert (code, "--key TOKEN_FILE" in error["message"]) == (403, True)
            assert await status(hub, path, Origin=f"http://{hub.http_address}") == 403
            assert await status(hub, path, **{"X-Forwarded-For": "203.0.113.7"}) == 403
        metrics = MetricValues(hub)
        assert [metrics("refused_total", reason=one) for one in ("not_admitted", "origin", "no_tls")] == [10, 2, 2]
        assert metrics("connects_total") == 0
    assert caplog.text.count(ext.node_id(keys.secret_of(STRANGER))) == 1
    assert "tok_" not in caplog.text


async def test_the_routes_are_off_with_the_websocket():
    async with a_hub(**CONFIG, web={"enabled": False}) as hub:
        with pytest.raises(aiohttp.ContentTypeError, match="404"):
            await post(hub, "publish/t.a")


async def test_bans_scopes_and_reloads_apply_immediately():
    async with a_hub(**CONFIG) as hub:
        async with waiting_call(hub) as (call, _):
            hub.router.admission.ban(NODE_ID)
            assert (await call)[0] == 503
        assert await status(hub, "publish/t.a") == 403
        hub.router.admission.unban(NODE_ID)
        assert await status(hub, "publish/t.a") == 200
        hub.reload(HubConfig(**CONFIG, access={"scopes": {"b": {"publish": ["t.b"]}}, "nodes": {NODE_ID: ["b"]}}))
        paths = "publish/t.a", "call/hub.spokes", "publish/t.b"
        assert [await status(hub, path) for path in paths] == [403, 403, 200]
        hub.reload(HubConfig(**CONFIG))
        assert (await post(hub, "publish/t.a"))[1]["seq"] == 1, "a new epoch, so the refused event leaves no gap"
        async with half_sent(hub) as (reader, writer):
            hub.reload(HubConfig(**CONFIG | {"admission": {}}))
            writer.write(b"34")
            assert b" 403 " in await reader.readline()


async def test_calls_and_their_errors():
    class SoldOut(CallError):
        code = "SOLD_OUT"

    async def repeat(times: int):
        return "x" * times

    async def buy():
        raise SoldOut("none left", details={"sku": 1})

    async def count():
        yield 1
        yield 2

    async def hang():
        await asyncio.Event().wait()

    async with a_hub(**CONFIG) as hub, serving(hub.ticket, "shop", repeat=repeat, buy=buy, count=count, hang=hang):
        for times in 1, 200, 70_000:
            assert await post(hub, "call/repeat?to=shop", b'{"times": %d}' % times) == (200, "x" * times)
        assert await post(hub, "call/count", b"") == (200, 1)
        error = {"code": "SOLD_OUT", "message": "none left", "details": {"sku": 1}}
        assert await post(hub, "call/buy", b"") == (502, error)
        expected = {"repeat": 422, "absent?to=shop": 404, "buy?to=away": 503, "hang?timeout=0.01": 504}
        assert {path: await status(hub, f"call/{path}", b"{}") for path in expected} == expected
        assert await status(hub, "call/hub.invite", b"{}") == 403


@pytest.mark.slow
async def test_receipts_cover_a_cluster_and_name_who_is_missing():
    async with (
        a_hub(**on_redis(), **CONFIG) as hub,
        a_hub(**on_redis(), join=invite_ticket(hub, "realm").encode()) as other,
        subscribed(hub),
    ):
        async with subscribed(other, "far"):
            _, answer = await post(hub, "publish/t.a?receipts=20")
            assert answer["receipts"].items() >= {"complete": True, "received": 2, "missing": []}.items()
        assert (await post(hub, "publish/t.a?receipts=20&max_offline=0"))[1]["receipts"]["complete"]
        code, answer = await post(hub, "publish/t.a?receipts=0&max_offline=30d")
        assert (code, answer["receipts"]["complete"]) == (200, False)
        assert ("far", "offline") in [(one["name"], one["status"]) for one in answer["receipts"]["missing"]]


@pytest.mark.slow
async def test_an_event_that_the_store_cannot_take_gets_no_200(tmp_path, monkeypatch):
    monkeypatch.setattr(http_connection, "MAX_HTTP_UNACKED", 1)
    monkeypatch.setattr(http_connection, "MAX_HTTP_TOPICS", 2)
    monkeypatch.setattr(http_api, "MAX_HTTP_SEQUENCES", 0)
    async with a_hub(**CONFIG, data=tmp_path, topics=FULL_AFTER_ONE) as hub, spokes(hub.ticket, "w") as (worker,):
        assert await status(hub, "publish/jobs") == 200
        code, error = await post(hub, "publish/jobs?timeout=1.5", b"2")
        assert (code, "until_acked" in error["message"]) == (504, True)
        assert [(await post(hub, f"publish/{topic}"))[1]["seq"] for topic in "aaba"] == [1, 2, 1, 1]
        assert await status(hub, "publish/jobs", b"3") == 429
        done = []
        worker.on("jobs", group="workers", since="start")(lambda event: done.append(event.detail))
        await until(lambda: done == [1, 2])
        assert (await post(hub, "publish/jobs"))[1]["seq"] == 3


async def test_the_acknowledgement_of_one_event_gives_no_200_to_the_next(tmp_path):
    async with a_hub(**CONFIG, data=tmp_path, topics=FULL_AFTER_ONE) as hub, spokes(hub.ticket, "w") as (worker,):
        assert await status(hub, "publish/jobs") == 200
        connection = http_connection.HttpConnection
        with mock.patch.object(connection, "publish", autospec=True, side_effect=connection.publish) as publish:
            requests = [asyncio.create_task(status(hub, "publish/jobs")) for _ in range(2)]
            await until(lambda: publish.call_count == 2)
        async with worker.subscribe("jobs", group="workers", since="start") as jobs:
            (job,) = await take(jobs, 1)
            await job.ack()  # makes room for one more event
            await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
    assert sorted(await asyncio.gather(*requests)) == [200, 503]


@pytest.mark.slow
async def test_acknowledged_events_survive_a_kill(tmp_path):
    config = tmp_path / "hub.toml"
    config.write_text(f'http = "127.0.0.1:0"\nadmission.allow = ["{NODE_ID}"]\naccess.default = ["full"]')
    with Running("hub", "--config", config, "--data", tmp_path / "data", "--json", errors=tmp_path / "err") as killed:
        address = killed.row()["http"]
        assert set(await asyncio.gather(*(status(address, "publish/t", b"%d" % n) for n in range(50)))) == {200}
    async with (
        a_hub(data=tmp_path / "data") as hub,
        spokes(hub.ticket, "reader") as (reader,),
        reader.subscribe("t", since="start") as events,
    ):
        assert sorted(details(await take(events, 50))) == list(range(50))


@pytest.mark.parametrize("config", [{"limits": {"connections": 1}}, {"web": {"connections_per_address": 1}}])
async def test_the_limits_on_connections_apply(config):
    async with a_hub(**CONFIG, **config) as hub, spokes(hub.url, "other"):
        assert await status(hub, "publish/t.a") == 429


async def test_the_topics_with_unacknowledged_events_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(http_connection, "MAX_HTTP_TOPICS", 1)
    async with a_hub(**CONFIG, data=tmp_path, topics=FULL_AFTER_ONE) as hub:
        paths = "a", "jobs", "jobs?timeout=0", "a"
        assert [await status(hub, f"publish/{path}") for path in paths] == [200, 200, 504, 429]


async def test_a_call_cancels_a_stream_after_its_first_item():
    cancelled = asyncio.Event()

    async def job():
        try:
            yield "started"
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async with a_hub(**CONFIG) as hub, serving(hub.ticket, "worker", job=job):
        assert await post(hub, "call/job", b"") == (200, "started")
        await until(cancelled.is_set)


@pytest.mark.parametrize(("limit", "value"), [("MAX_HTTP_REQUESTS", 2), ("MAX_HTTP_BODY_BYTES", 8)])
async def test_requests_in_progress_are_limited(monkeypatch, limit, value):
    monkeypatch.setattr(http_api, limit, value)
    both = {"admission": {"allow": [NODE_ID, ext.node_id(keys.secret_of(STRANGER))]}}
    async with a_hub(**CONFIG | both) as hub, half_sent(hub) as (reader, writer):
        assert await status(hub, "publish/t.a", b"123") == 429
        assert await status(hub, "publish/t.a", b"123", Authorization=f"Bearer {STRANGER}") == 200
        assert MetricValues(hub)("limited_total", limit="http_requests") == 1
        writer.write(b"34")
        assert b" 200 " in await reader.readline()
        assert await status(hub, "publish/t.a", b"123") == 200


async def test_other_connections_do_not_displace_a_waiting_request(monkeypatch):
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 4)
    async with a_hub(**CONFIG) as hub, waiting_call(hub) as (call, release), AsyncExitStack() as stack:
        for _ in range(8):
            reader, writer = await asyncio.open_connection(*hub.http_address.split(":"))
            stack.callback(writer.close)
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: hub\r\n\r\n")
            await reader.readline()
        release()
        assert await call == (200, True)


async def test_an_idle_token_is_disconnected(monkeypatch):
    monkeypatch.setattr(http_connection, "IDLE_SECONDS", 0.2)
    async with a_hub(**CONFIG) as hub:
        await post(hub, "publish/t.a")
        await until(lambda: MetricValues(hub)("disconnects_total", reason="normal") == 1)
        monkeypatch.undo()
        assert (await post(hub, "publish/t.a"))[1]["seq"] == 1


async def test_a_drain_does_not_wait_for_the_receipt_of_an_offline_device(monkeypatch):
    monkeypatch.setattr("broker.hub.http.receipts.LAST_WAIT", 0.05)
    async with a_hub(**CONFIG) as hub:
        async with subscribed(hub):
            pass
        waiting = asyncio.create_task(post(hub, "publish/t.a?receipts=60"))
        await until(lambda: MetricValues(hub)("calls_total"))
        await hub.drain(10)
    receipts = (await waiting)[1]["receipts"]
    assert [one["name"] for one in receipts["missing"]] == ["display"]
    assert receipts["cut_short"] == "stopping"


async def test_a_drain_refuses_new_requests_and_a_stop_answers_the_waiting_ones(monkeypatch):
    monkeypatch.setattr("broker.hub.http.receipts.LAST_WAIT", 60)
    async with a_hub(**CONFIG) as hub:
        waiting = asyncio.create_task(post(hub, "publish/t.a?receipts=60"))
        await until(lambda: MetricValues(hub)("calls_total"))
        drain = asyncio.create_task(hub.drain(60))
        assert await status(hub, "publish/t.a") == 503
        assert not drain.done()
        drain.cancel()
    code, answer = await waiting
    assert (code, answer["seq"], answer["receipts"]["complete"]) == (200, 1, False)
    assert "stopping" in answer["receipts"]["error"]["message"]


@pytest.mark.slow
async def test_a_joining_hub_says_try_again_until_it_knows_the_clusters_tokens(monkeypatch):
    address, start_task, early = f"127.0.0.1:{free_port()}", Hub._start_task, []  # noqa: SLF001

    async def request_first(hub, *args):
        if hub.http_address:
            early.append(await status(address, "publish/t.a"))
        await start_task(hub, *args)

    async with a_hub(**on_redis()) as first, connect(invite_ticket(first).encode(), secret=keys.secret_of(TOKEN)):
        monkeypatch.setattr(Hub, "_start_task", request_first)
        async with a_hub(**on_redis(), join=invite_ticket(first, "realm").encode(), http=address):
            assert (set(early), await status(address, "publish/t.a")) == ({503}, 200)
