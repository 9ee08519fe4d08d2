"""``GET /scrape`` and ``GET /scrape/NAME``. tests/monitoring/test_devices.py adds commands and real Prometheus."""

import asyncio
import gzip
import json
import logging
import random
import socket
import threading
from base64 import b64decode, b64encode
from contextlib import asynccontextmanager, closing

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from prometheus_client import CollectorRegistry, Gauge, GCCollector, PlatformCollector

from broker import Client, Spoke, connect
from broker.errors import AccessDenied, CallError
from broker.hub.scrape import routes, targets
from broker.protocol.scrape import MAX_GZIP_BYTES, MAX_TEXT_BYTES
from broker.spoke.exporters import FETCH_SECONDS
from tests.hub.cluster.rig import invite_ticket
from tests.hub.http_rig import NODE_ID, STRANGER, TOKEN, post
from tests.hub.scrape_rig import (
    CONFIG,
    administer,
    device,
    fleet_invite,
    get,
    id_of,
    listed,
    packed,
    until_listed,
    until_status,
)
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, serving, until

HURRIED = {routes.TIMEOUT_HEADER: "0.1"}


def with_scopes(prometheus, offer=("broker.scrape.*",)):
    scopes = {"prometheus": {"call": prometheus}, "kiosk": {"offer": list(offer)}}
    return {**CONFIG, "access": {"scopes": scopes, "default": ["kiosk"], "nodes": {NODE_ID: ["prometheus"]}}}


async def test_few_series_show_failing_handlers_beside_those_of_the_application():
    registry = CollectorRegistry()
    GCCollector(registry)
    PlatformCollector(registry)
    Gauge("broker_fees", "The application's own", registry=registry).set(40)
    async with a_hub(**CONFIG) as hub, device(await fleet_invite(hub), registry=registry) as app:
        await app.publish("config", 1, confirm=True)
        app.on("config", since="last")(lambda event: 1 / 0)
        for number in range(5):
            app.offer(f"fail{number}", lambda input, call: 1 / 0)
            with pytest.raises(CallError):
                await app.call(f"fail{number}")
        await until(lambda: app.counts()["listener_errors"])
        assert (await get(hub, app.node_id.upper())).status == 200
        reply = await get(hub, "kiosk")
        series = dict(line.split() for line in reply.text.splitlines() if not line.startswith("#"))
        assert series.pop("broker_fees") == "40.0"
        assert series['broker_spoke_handler_errors_total{kind="listener"}'] == "1.0"
        assert series['broker_spoke_calls_total{code="EXECUTION_ERROR"}'] == "5.0"
        assert series['broker_spoke_calls_total{code="OK"}'] == "0.0"
        assert "process_resident_memory_bytes" in series
        assert len(series) <= 35  # Prometheus adds five
        assert len(await app.call("broker.scrape.spoke")) < 1_400
        labels = {"__metrics_path__": "/scrape/kiosk", "__meta_broker_node_id": app.node_id}
        labels |= {"instance": "kiosk", "broker_scrape": "spoke"}
        assert json.loads((await get(hub, "")).text) == [{"targets": [hub.http_address], "labels": labels}]


async def test_only_a_client_that_accepts_gzip_gets_it():
    encodings = {"": None, "identity": None, "gzip;q=0.0": None, "gzip": "gzip", "br, GZIP; q=0.5": "gzip"}
    async with a_hub(**CONFIG) as hub, serving(hub.ticket, "a", broker__scrape__spoke=lambda: packed(b"<p>")) as app:
        for accepted, encoding in encodings.items():
            reply = await get(hub, app.node_id, **{"Accept-Encoding": accepted})
            assert (reply.text, reply.headers.get("Content-Encoding")) == ("<p>", encoding)
            assert reply.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"


async def test_a_spoke_that_has_not_opted_in_is_no_target():
    async with a_hub(**CONFIG) as hub, connect(await fleet_invite(hub), name="shy", secret=b"s" * 32) as app:
        app.export_metrics(CollectorRegistry())
        assert (app.operations, await listed(hub)) == ((), [])
        assert "--allow-scrape" in (await until_status(hub, "shy", 404)).text
        app.export_metrics(CollectorRegistry(), allow_scrape=True)
        await until_listed(hub, "shy")


async def test_a_blocking_client_opts_in():
    async with a_hub(**CONFIG) as hub:
        client = Client(await fleet_invite(hub), name="till", secret=b"t" * 32)
        try:
            for _ in range(2):
                client.export_metrics(CollectorRegistry(), allow_scrape=True)
            await asyncio.to_thread(client.wait_connected)
            assert (await get(hub, "till")).text.count("broker_spoke_ready 1.0") == 1
        finally:
            await asyncio.to_thread(client.close)


def test_bad_arguments_opt_nothing_in():
    app = Spoke()
    url = "http://127.0.0.1/metrics"
    too_many = dict.fromkeys("abcdefghi", url)
    for exporters in url, [url], {"spoke": url}, {"a.b": url}, {"a": "file:///a"}, {"a": "http://a:b"}, too_many:
        with pytest.raises((TypeError, ValueError), match="exporter"):
            app.export_metrics(CollectorRegistry(), allow_scrape=True, exporters=exporters)
    for arguments in {"exporters": {"a": url}}, {"allow_scrape": "false"}:
        with pytest.raises((TypeError, ValueError), match="allow_scrape"):
            app.export_metrics(CollectorRegistry(), **arguments)
    assert app.operations == ()


async def test_a_claimed_name_is_no_target():
    async with a_hub(**CONFIG) as hub:
        async with device(await fleet_invite(hub)):
            pass
        async with (
            serving(hub.ticket, "kiosk", broker__scrape__spoke=lambda: packed(b"")) as namesake,
            device(hub.ticket, "guest") as guest,
        ):
            await until_listed(hub, "kiosk", namesake.node_id, guest.node_id)
            await until_status(hub, "kiosk", 503)
            assert (await get(hub, "guest")).status == 404


async def test_a_device_that_is_off_stays_a_target_until_it_is_forgotten_or_banned(tmp_path, caplog):
    async with a_hub(**CONFIG, data=tmp_path) as hub:
        invite = await fleet_invite(hub)
        async with device(invite, "a") as a, device(invite, "b"):
            await administer(hub, "forget", node_id=id_of("a"))
    async with a_hub(**CONFIG, data=tmp_path) as hub:
        assert await listed(hub) == ["a", "b"]
        caplog.clear()
        with caplog.at_level(logging.INFO, "broker"):
            assert "a is offline" in (await until_status(hub, "a", 503)).text
        values = MetricValues(hub)
        assert (values("scrapes_total", result="offline"), values("calls_total"), caplog.text) == (1, 0, "")
        await administer(hub, "forget", node_id=id_of("a"))
        await administer(hub, "ban", node_id=id_of("b"))
        assert await listed(hub) == []
    async with a_hub(**CONFIG, data=tmp_path) as hub:
        assert await listed(hub) == []
        async with a.running(hub.ticket):
            await until_listed(hub, "a")
            assert (await get(hub, "a")).status == 200


async def test_the_targets_are_limited_and_those_without_a_key_expire(monkeypatch):
    monkeypatch.setattr(targets, "MAX_DEVICES", 1)
    monkeypatch.setattr(targets, "KEYLESS_SECONDS", 0)
    async with a_hub(**CONFIG) as hub:
        async with (
            serving(hub.ticket, "keyless", broker__scrape__spoke=lambda: "") as keyless,
            device(hub.ticket, "guest"),
            device(await fleet_invite(hub)),
        ):
            await until_listed(hub, keyless.node_id, "kiosk")
            assert MetricValues(hub)("limited_total", limit="scrape_targets")
        await until_listed(hub, "kiosk")


@pytest.mark.slow
async def test_the_hubs_of_a_cluster_share_their_targets():
    async with a_hub(**on_redis(), **CONFIG) as first:
        async with device(first.ticket, "early"):
            pass
        async with a_hub(**on_redis(), **CONFIG, join=invite_ticket(first, "realm").encode()) as second:
            await until_listed(second, id_of("early"))
            await administer(first, "forget", node_id=id_of("early"))
            assert await listed(second) == []
            async with device(second.ticket):
                await until_status(first, id_of("kiosk"), 200)
        assert await listed(first) == [id_of("kiosk")]
        await until_status(first, id_of("kiosk"), 503)


@pytest.mark.parametrize(
    ("rights", "of_list", "of_device", "of_unknown"),
    [
        (["broker.scrape.*", "hub.spokes"], 200, 200, 404),
        (["broker.scrape.*"], 403, 200, 503),
        (["hub.spokes"], 403, 403, 403),
    ],
)
async def test_the_routes_need_an_admitted_token_with_rights(rights, of_list, of_device, of_unknown):
    async with a_hub(**with_scopes(rights)) as hub, device(hub.ticket) as app:
        for path, status in ("", of_list), (app.node_id, of_device), ("nobody", of_unknown):
            assert (await get(hub, path)).status == status
            assert (await get(hub, path, Authorization="")).status == 401
            assert (await get(hub, path, Authorization=f"Bearer {STRANGER}")).status == 403
            assert (await get(hub, path, Origin="https://example.org")).status == 403


async def test_the_list_has_only_the_exporters_that_the_token_may_scrape(dead_port):
    url = f"http://127.0.0.1:{dead_port('127.0.0.1', socket.SOCK_STREAM)}/metrics"
    rights = ["hub.spokes", "broker.scrape.spoke", "broker.scrape.node"]
    async with a_hub(**with_scopes(rights)) as hub, device(hub.ticket, node=url, payments=url) as app:
        assert await listed(hub) == [app.node_id, f"{app.node_id}/node"]
        assert (await get(hub, f"{app.node_id}/payments")).status == 403


async def test_a_device_without_the_right_stays_ready_and_names_the_remedy(caplog):
    async with a_hub(**with_scopes([">"], offer=[])) as hub, device(hub.ticket) as app:
        await until(lambda: 'add "broker.scrape.*"' in caplog.text)
        assert (app.ready, await listed(hub)) == (True, [])


async def test_a_bad_answer_fails_only_its_target():
    whole = gzip.compress(b"a 1\n")
    answers = [
        None,
        {"a": 1},
        {"openmetrics": 1},
        "",
        "é",
        "YQ==",
        b64encode(whole[:-1]).decode(),
        b64encode(whole * 2).decode(),
    ]
    answers += [packed(bytes(MAX_TEXT_BYTES + 1)), packed(random.randbytes(MAX_GZIP_BYTES)), AccessDenied("x" * 9_000)]

    def answer():
        if isinstance(one := answers.pop(), Exception):
            raise one
        return one

    async with (
        a_hub(**CONFIG) as hub,
        serving(hub.ticket, "bad", broker__scrape__spoke=answer) as bad,
        device(hub.ticket) as good,
    ):
        while answers:
            failed, scraped = await asyncio.gather(get(hub, bad.node_id), get(hub, good.node_id))
            assert (failed.status, scraped.status) == (502, 200)
            assert len(failed.text) < 500
        for seconds in "0", "nan", "soon":
            assert (await get(hub, good.node_id, **{routes.TIMEOUT_HEADER: seconds})).status == 400


async def test_a_collector_that_hangs_takes_one_thread_and_counts_as_no_failed_call():
    registry = CollectorRegistry()
    release = threading.Event()
    reads = []
    Gauge("sensor", "", registry=registry).set_function(lambda: reads.append(1) or release.wait(TIMEOUT))
    async with a_hub(**CONFIG) as hub, device(hub.ticket, registry=registry) as app:
        for _ in range(3):
            assert (await get(hub, app.node_id, **HURRIED)).status == 504
        await until(lambda: reads)
        assert reads == [1]
        release.set()
        assert (await get(hub, app.node_id)).status == 200
        values = MetricValues(hub)
        assert (values("scrapes_total", result="timeout"), values("calls_total", code="TIMEOUT")) == (3, 0)


@pytest.mark.slow
async def test_hundreds_of_waiting_scrapes_keep_no_other_request_out(monkeypatch):
    waiting = 200
    monkeypatch.setattr(routes, "MAX_WAITING_SCRAPES", waiting)
    monkeypatch.setattr("broker.http_server.server.MAX_CONNECTIONS", 100)
    release = asyncio.Event()

    async def hang():
        await release.wait()
        return packed(b"")

    async with (
        a_hub(**CONFIG) as hub,
        serving(hub.ticket, "hung", broker__scrape__spoke=hang) as hung,
        device(hub.ticket) as good,
    ):
        scrapes = []
        for batch in 1, *[20] * 9, 19:
            patient = {routes.TIMEOUT_HEADER: "60"}
            scrapes.extend(asyncio.create_task(get(hub, hung.node_id, **patient)) for _ in range(batch))
            await until(lambda: hung.counts()["calls_running"] == len(scrapes))
        assert (await post(hub, "call/hub.topics", b""))[0] == 200
        assert (await get(hub, good.node_id)).status == 200
        await until(lambda: hung.counts()["calls_running"] == waiting - 1)
        release.set()
        assert [one.status for one in await asyncio.gather(*scrapes)] == [504] + [200] * (waiting - 1)
        assert MetricValues(hub)("scrapes_total", result="shed") == 1


@pytest.mark.slow
async def test_responses_that_nobody_reads_are_limited(monkeypatch):
    monkeypatch.setattr(routes, "MAX_SENDING_BYTES", MAX_TEXT_BYTES)
    monkeypatch.setattr(routes, "SEND_SECONDS", 1)
    page = packed(bytes(MAX_TEXT_BYTES))
    async with a_hub(**CONFIG) as hub, serving(hub.ticket, "large", broker__scrape__spoke=lambda: page) as app:
        _, writer = await asyncio.open_connection(*hub.http_address.split(":"))
        with closing(writer):
            request = f"GET /scrape/{app.node_id} HTTP/1.1\r\nHost: hub\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
            writer.write(request.encode() * 8)
            await until_status(hub, "", 429)
            await until_status(hub, "", 200)


async def test_each_exporter_is_a_target_and_only_the_device_chooses_its_url(dead_port):
    paths = []

    async def export(request):
        paths.append(request.path_qs)
        if request.path == "/moved":
            raise web.HTTPFound("/private")
        return web.Response(body=bytes(MAX_TEXT_BYTES + 1) if request.path == "/huge" else b"process_open_fds 7\n")

    async with a_hub(**CONFIG) as hub, RawTestServer(export) as server:
        urls = {name: str(server.make_url(f"/{name}")) for name in ("node", "moved", "huge")}
        urls["dead"] = f"http://me:hunter2@127.0.0.1:{dead_port('127.0.0.1', socket.SOCK_STREAM)}/metrics"
        async with device(await fleet_invite(hub), **urls) as app:
            await until_listed(hub, "kiosk", *(f"kiosk/{name}" for name in urls))
            assert (await get(hub, "kiosk/node?target=/private")).text == "process_open_fds 7\n"
            await app.call("broker.scrape.node", {"url": str(server.make_url("/private"))})
            for name, problem in ("moved", "the final URL"), ("huge", "more than"), ("dead", "cannot be reached"):
                reply = await get(hub, f"kiosk/{name}")
                assert (reply.status, problem in reply.text, "hunter2" in reply.text) == (502, True, False)
            assert [(await get(hub, path)).status for path in ("kiosk", "kiosk/private")] == [200, 404]
            assert paths == ["/node", "/node", "/moved", "/huge"]
        async with device(hub.ticket):
            await until_listed(hub, "kiosk")


@asynccontextmanager
async def exporting(handler):
    """Yield a hub, and its device `kiosk`, whose exporter `local` answers with an aiohttp handler."""
    async with (
        a_hub(**CONFIG) as hub,
        RawTestServer(handler) as server,
        device(await fleet_invite(hub), local=str(server.make_url("/"))) as app,
    ):
        await until_listed(hub, "kiosk", "kiosk/local")
        yield hub, app


async def test_an_exporter_learns_its_time_and_keeps_its_format():
    timeouts = []

    async def export(request):
        timeouts.append(request.headers.get(routes.TIMEOUT_HEADER))
        return web.Response(body=b"a 1\n# EOF\n", content_type="application/openmetrics-text")

    async with exporting(export) as (hub, app):
        for seconds in "10", "2":
            reply = await get(hub, "kiosk/local", **{routes.TIMEOUT_HEADER: seconds})
            assert (reply.text, reply.headers["Content-Type"]) == ("a 1\n# EOF\n", routes.OPENMETRICS_CONTENT_TYPE)
        for headers in {}, {routes.TIMEOUT_HEADER: "1\r\nHost: other"}, {routes.TIMEOUT_HEADER: "-1"}:
            output = await app.call("broker.scrape.local", headers=headers)
            assert gzip.decompress(b64decode(output["openmetrics"])) == b"a 1\n# EOF\n"
        assert timeouts == ["7.5", "0.75", *[f"{FETCH_SECONDS:g}"] * 3]


@pytest.mark.parametrize(
    ("body", "encoding", "status", "text"),
    [
        (b"a 1\n# EOF\n", "identity", 200, "a 1"),
        (gzip.compress(b"a 1\n"), "gzip", 200, "a 1"),
        (gzip.compress(b"a 1\n")[:-4], "gzip", 502, "damaged gzip"),
        (gzip.compress(bytes(MAX_TEXT_BYTES + 1)), "gzip", 502, "more than"),
        (b"\n<html>", "identity", 502, "may lack /metrics"),
    ],
    ids=["text", "gzip", "damaged", "bomb", "page"],
)
async def test_an_exporters_answer_is_passed_on_as_text_or_fails_with_its_cause(body, encoding, status, text):
    async def export(_):
        return web.Response(body=body, headers={"Content-Encoding": encoding})

    async with exporting(export) as (hub, _):
        reply = await get(hub, "kiosk/local")
        assert (reply.status, text in reply.text) == (status, True)
        assert "openmetrics" not in reply.headers["Content-Type"]


async def test_an_exporter_has_three_requests_at_a_time():
    release = asyncio.Event()
    requests = []

    async def export(request):
        requests.append(request)
        await release.wait()
        return web.Response(body=b"a 1\n")

    async with exporting(export) as (hub, app):
        scrapes = asyncio.gather(*(get(hub, "kiosk/local") for _ in range(4)))
        await until(lambda: app.counts()["calls_running"] == 4 and len(requests) >= 3)
        await get(hub, "kiosk")  # a fourth request would have arrived meanwhile
        assert len(requests) == 3
        release.set()
        assert [one.status for one in await scrapes] == [200] * 4


async def test_scrapes_that_overlap_share_a_reading_of_the_registry():
    registry = CollectorRegistry()
    release = threading.Event()
    reads = []
    Gauge("reads", "", registry=registry).set_function(lambda: reads.append(release.wait(TIMEOUT)) or len(reads))
    async with a_hub(**CONFIG) as hub, device(hub.ticket, registry=registry) as app:
        scrapes = asyncio.gather(get(hub, app.node_id), get(hub, app.node_id))
        await until(lambda: app.counts()["calls_running"] == 2)
        release.set()
        assert ["reads 1.0" in one.text for one in await scrapes] == [True, True]
        assert "reads 2.0" in (await get(hub, app.node_id)).text
