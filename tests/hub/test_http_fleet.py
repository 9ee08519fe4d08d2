"""A back end that serves a fleet by HTTP: many waits for receipts, many topics, and the publish rate."""

import asyncio
import json
import time
from contextlib import asynccontextmanager

import pytest

from broker import _gossip_ext as ext
from broker import connect, keys
from broker.http_server import server as http
from broker.hub.http import api as http_api
from broker.hub.http import connection as http_connection
from broker.hub.http import receipts as http_receipts
from broker.runtime.tasks import cancel_and_wait, in_background
from tests.hub.http_rig import (
    CONFIG,
    NODE_ID,
    STRANGER,
    TOKEN,
    client,
    post,
    publish_twice_to_each,
    status,
    subscribed,
    waiting,
)
from tests.rig import TIMEOUT, MetricValues, a_hub, details, take, until

TWO_TOKENS = CONFIG | {"admission": {"allow": [NODE_ID, ext.node_id(keys.secret_of(STRANGER))]}}
OTHER = {"Authorization": f"Bearer {STRANGER}"}
DEVICE_KEY = ext.generate_secret()


@asynccontextmanager
async def device(hub):
    async with (
        connect(hub.ticket, name="till", secret=DEVICE_KEY) as spoke,
        spoke.subscribe("t.>", since="start") as events,
    ):
        await events.settle()
        yield events


@asynccontextmanager
async def one_device_off(**config):
    """Yield a hub, and the events of the device that is on."""
    async with a_hub(**TWO_TOKENS, **config) as hub, subscribed(hub) as events:
        async with device(hub):
            pass
        yield hub, events


async def receipts(hub, seconds, **headers):
    return (await post(hub, f"publish/t.a?receipts={seconds}", **headers))[1]["receipts"]


@pytest.mark.slow
async def test_waits_take_neither_the_places_nor_the_connections_of_other_requests(monkeypatch):
    monkeypatch.setattr(http_api, "MAX_HTTP_REQUESTS", 8)
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 8)
    async with one_device_off() as (hub, events), waiting(hub, events, ["t.a", "t.b"] * 20) as waits:
        assert await status(hub, "publish/orders") == 200
        assert not any(one.done() for one in waits)
        async with device(hub), asyncio.timeout(TIMEOUT):
            answers = await asyncio.gather(*waits)
        whole = {"complete": True, "partial": None, "received": 2, "left_out": {}, "missing": []}
        assert [answer["receipts"] for _, answer in answers] == [whole] * 40


async def test_a_wait_above_the_limit_says_that_it_was_cut_short(monkeypatch):
    monkeypatch.setattr(http_receipts, "MAX_HTTP_WAITS", 4)
    async with one_device_off() as (hub, events), waiting(hub, events, ["t.a"] * 2) as waits:
        answer = await receipts(hub, 60)
        assert (answer["complete"], answer["cut_short"]) == (False, "limit")
        assert "till" in [one["name"] for one in answer["missing"]]
        assert "cut_short" not in await receipts(hub, 0)
        began = time.monotonic()
        assert "cut_short" not in await receipts(hub, 0.1, **OTHER)
        assert time.monotonic() - began >= 0.09
        assert MetricValues(hub)("limited_total", limit="http_waits") == 1
        assert not any(one.done() for one in waits)


async def test_a_back_end_can_ask_again_who_is_missing():
    async with one_device_off() as (hub, _), asyncio.timeout(TIMEOUT):
        _, event = await post(hub, "publish/t.a")
        query = json.dumps(event | {"missing": True}).encode()
        while "received" not in (page := (await post(hub, "call/hub.receipts", query))[1])["counts"]:
            pass
        assert [row["name"] for row in page["rows"]] == ["till"]


async def test_a_client_that_hangs_up_ends_its_wait(monkeypatch):
    monkeypatch.setattr(http_receipts, "POLLS_PER_TOPIC", 0)  # as if older waits had the turns
    monkeypatch.setattr(http_receipts, "MAX_HTTP_WAITS", 2)
    async with one_device_off() as (hub, events), asyncio.timeout(TIMEOUT):
        async with waiting(hub, events, ["t.a"]):
            assert "cut_short" in await receipts(hub, 0.01)
        while "cut_short" in await receipts(hub, 0.01):
            pass


async def test_a_crowded_server_announces_that_it_closes_the_connection_of_a_wait(monkeypatch):
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 4)
    async with a_hub(**CONFIG) as hub, client(hub) as a, client(hub) as b, client(hub) as c:
        closed = []
        for session in a, b, c:
            async with session.post("/publish/t.a?receipts=0", json=1) as response:
                await response.read()
                closed.append(response.headers.get("Connection") == "close")
        assert closed == [False, False, True]


@pytest.mark.slow
async def test_only_the_oldest_waits_of_a_topic_poll():
    async with one_device_off() as (hub, events), waiting(hub, events, ["t.a"] * 50):
        before = MetricValues(hub)("calls_total")
        await receipts(hub, 1)
        assert MetricValues(hub)("calls_total") - before < 70


@pytest.mark.slow
async def test_the_waits_of_many_topics_share_a_budget_of_queries(monkeypatch):
    monkeypatch.setattr(http_receipts, "ROWS_PER_SECOND", 50)
    async with one_device_off() as (hub, events), waiting(hub, events, [f"t.{n}" for n in range(30)], 1) as waits:
        await asyncio.gather(*waits)
        assert MetricValues(hub)("calls_total") < 5 * 30


async def test_waits_for_events_that_nobody_got_delay_no_later_one():
    async with a_hub(**CONFIG) as hub:
        early = [asyncio.create_task(receipts(hub, 60)) for _ in range(http_receipts.POLLS_PER_TOPIC)]
        await until(lambda: MetricValues(hub)("calls_total") > 2 * len(early))
        async with subscribed(hub), asyncio.timeout(TIMEOUT):
            assert (await receipts(hub, 60))["complete"]
        await cancel_and_wait(*early)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(300)
async def test_ten_thousand_topics_keep_their_sequences(tmp_path):
    async with a_hub(**CONFIG, data=tmp_path) as hub:
        await publish_twice_to_each(hub, 10_000)


async def numbers(hub, topics, **headers):
    return [(await post(hub, f"publish/{topic}", **headers))[1]["seq"] for topic in topics]


async def test_tokens_share_the_sequences_and_forget_only_their_own(monkeypatch):
    monkeypatch.setattr(http_connection, "MAX_HTTP_TOPICS", 1)
    monkeypatch.setattr(http_api, "MAX_HTTP_SEQUENCES", 6)
    async with a_hub(**TWO_TOKENS) as hub:
        assert await numbers(hub, "abcadab") == [1, 1, 1, 2, 1, 3, 1]
        assert await numbers(hub, "xyzx", **OTHER) == [1, 1, 1, 1]
        assert await numbers(hub, "abd") == [4, 2, 2]
        assert MetricValues(hub)("limited_total", limit="http_sequences") == 4
        hub.router.admission.ban(NODE_ID)
        assert await numbers(hub, "yzx", **OTHER) == [1, 2, 2]


async def test_the_sequences_of_a_fleet_outlast_a_pause(monkeypatch):
    monkeypatch.setattr(http_connection, "FLEET_TOPICS", 2)
    async with a_hub(**TWO_TOKENS) as hub:
        await numbers(hub, "a")
        monkeypatch.setattr(http_connection, "IDLE_SECONDS", 0.2)
        await numbers(hub, "b")
        await post(hub, "publish/x", **OTHER)
        await until(lambda: MetricValues(hub)("disconnects_total"))
        assert await numbers(hub, "ab") == [2, 2]


@pytest.mark.slow
async def test_the_publish_rate_delays_a_request_or_refuses_it_unpublished():
    async with a_hub(**TWO_TOKENS, limits={"publish_rate_per_node": 5}) as hub, subscribed(hub) as events:
        began = time.monotonic()
        codes = await asyncio.gather(*(status(hub, "publish/t.a?timeout=1", b"%d" % n) for n in range(40)))
        assert set(codes) == {200, 429}
        accepted = [n for n, code in enumerate(codes) if code == 200]
        assert 10 <= len(accepted) <= 6 + 5 * (time.monotonic() - began)
        assert (await post(hub, "publish/t.a"))[1]["seq"] == len(accepted) + 1
        assert sorted(details(await take(events, len(accepted)))) == accepted
        assert MetricValues(hub)("limited_total", limit="http_requests") == codes.count(429)


async def test_a_refusal_says_when_to_return_and_a_stop_confirms_the_held_events():
    async with a_hub(**TWO_TOKENS, limits={"publish_rate_per_node": 1}) as hub, subscribed(hub) as events:
        held = asyncio.gather(*(status(hub, "publish/t.a?timeout=60") for _ in range(30)))
        await take(events, 30)
        async with client(hub) as session, session.post("/publish/t.a", json=1) as response:
            assert response.status == 429
            assert 10 < int(response.headers["Retry-After"]) <= 20
        assert await status(hub, "publish/t.a", **OTHER) == 200
    assert set(await held) == {200}


@pytest.mark.slow
async def test_requests_and_a_spoke_with_their_token_both_progress_at_the_publish_rate():
    codes = []

    async def keep_posting():
        while True:
            codes.append(await status(hub, "publish/t.a"))

    async with (
        a_hub(**CONFIG, limits={"publish_rate_per_node": 10}) as hub,
        connect(hub.ticket, secret=keys.secret_of(TOKEN)) as spoke,
        in_background(keep_posting()),
        in_background(keep_posting()),
        asyncio.timeout(TIMEOUT),
    ):
        await until(lambda: len(codes) > 15)
        await spoke.publish("t.a", 1, confirm=True)
        assert set(codes) == {200}
