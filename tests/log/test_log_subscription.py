"""Subscriptions with ``carrier="log"``, through real hubs and sockets."""

import asyncio
import json
import shutil
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from broker import Client, Spoke, connect, keys
from broker.admin import Admin
from broker.errors import AccessDenied, TopicError
from broker.hub.log import service
from broker.protocol.codec import MAX_NESTING
from broker.protocol.log.token import Token
from broker.protocol.wire import CloseCode
from tests.log.rig import publish, read_all, stage
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, cut, details, take, until

SMALL_WINDOW = replace(FAST, subscription_bytes=20_000)


@pytest.fixture(params=["disk", "memory"])
def store(request, tmp_path):
    return {"data": tmp_path} if request.param == "disk" else {}


async def test_replayed_and_live_events_follow_the_log_and_positions_are_exact_after_each(store):
    async with stage(**store) as (_, app):
        await read_all(app, None)
        await publish(app, range(6))
        async with app.subscribe("a.*", "a.x", carrier="log", since="start") as events:
            saved = [events.positions()]
            await app.publish("other", -1)
            await publish(app, range(6, 9))
            for value in range(9):
                event = await anext(events)
                assert (event.detail, event.author, event.seq) == (value, app.node_id, value // 3 + 1)
                saved.append(events.positions())
            assert await events.settle(TIMEOUT) == "complete"
        for value, positions in enumerate(saved):
            assert (await read_all(app, positions, "a.x", "a.*"))[:2] == (list(range(value, 9)), "complete")


async def test_a_new_subscription_gets_no_earlier_event_and_every_later_one(store):
    async with stage(**store) as (_, app):
        await publish(app, range(3))
        async with app.subscribe("a.*", carrier="log") as events:
            await publish(app, [3])
            assert await events.settle(TIMEOUT) == "complete"
            assert details(await take(events, events.queued)) == [3]


async def test_positions_stay_small_with_many_topics(tmp_path):
    async with stage(data=tmp_path) as (_, app):
        for value in range(500):
            await app.publish(f"a.{value}", value)
        await app.flush()
        values, verdict, positions = await read_all(app, "start")
        assert (sorted(values), verdict) == (list(range(500)), "complete")
        assert len(json.dumps(positions)) < 200


async def test_last_values_resume_exactly_and_are_followed_by_new_events(store):
    async with stage(**store) as (_, app):
        await publish(app, range(7))
        async with app.subscribe("a.*", carrier="log", since="last") as events:
            first = await anext(events)
            saved = events.positions()
            values = details([first, *await take(events, 2)])
        assert sorted(values) == [4, 5, 6]
        await publish(app, [7, 8])
        assert (await read_all(app, saved))[:2] == ([*values[1:], 7, 8], "complete")


async def test_a_time_starts_at_the_events_that_arrived_since(tmp_path):
    async with stage(data=tmp_path) as (_, app):
        await publish(app, range(3))
        time = datetime.now(UTC)
        await publish(app, range(3, 6))
        unstarted = app.subscribe("a.*", carrier="log", since=time).positions()
        for since in (time, unstarted):
            assert (await read_all(app, since))[:2] == ([3, 4, 5], "complete")
        assert (await read_all(app, timedelta(hours=1)))[:2] == (list(range(6)), "complete")


async def purge(hub, data, pattern):
    async with connect(hub.ticket, secret=keys.load(keys.admin_key_path(data))) as operator:
        await Admin(operator).purge(pattern)


async def test_a_time_is_complete_only_if_the_removed_events_are_known_to_be_older(tmp_path):
    async with stage(data=tmp_path) as (hub, app):
        await publish(app, [0], ["a.old"])
        await publish(app, [1], ["b"])
        time = datetime.now(UTC)
        await publish(app, [2], ["a.new"])
        await purge(hub, tmp_path, "a.old")
        assert (await read_all(app, time))[:2] == ([2], "complete")
        await purge(hub, tmp_path, "a.new")
        assert (await read_all(app, time))[:2] == ([], "unknown")
        await publish(app, [3])
        assert (await read_all(app, time))[:2] == ([3], "unknown")


@pytest.mark.parametrize(("topics", "label"), [(["a.x"], "a.x"), (["a.x", "a.y"], "other")])
async def test_a_loss_found_on_resuming_has_a_reason_and_is_counted(tmp_path, caplog, topics, label):
    async with stage(data=tmp_path) as (hub, app):
        await publish(app, [0], topics)
        *_, saved = await read_all(app, "start")
        await publish(app, range(4), topics)
        await purge(hub, tmp_path, "a.*")
        assert (await read_all(app, saved))[1] == "lost(4)"
        assert "4 events of a.* are lost: the hub no longer has them (purged)" in caplog.text
        assert (await read_all(app, "start"))[1] == "lost(5)"
        assert MetricValues(hub)("events_lost_total", topic=label, carrier="stream") == 4


async def test_positions_of_an_ordinary_subscription_are_a_starting_point(tmp_path):
    async with stage(data=tmp_path) as (_, app):
        await publish(app, range(3))
        async with app.subscribe("a.*") as events:
            await events.settle(TIMEOUT)
            await publish(app, range(3, 9))
            await take(events, 4)
            saved = json.loads(json.dumps(events.positions()))
    async with stage(data=tmp_path) as (_, app):
        await publish(app, [9])
        async with app.subscribe("a.*", carrier="log", since=saved) as events:
            assert (await anext(events)).detail == 7
            halfway = json.loads(json.dumps(events.positions()))
        values, verdict, positions = await read_all(app, halfway)
        assert (values, verdict, list(positions)) == ([8, 9], "complete", ["log"])
        with pytest.raises(ValueError, match="carrier='log'"):
            app.subscribe("a.*", since=positions)


async def test_it_resumes_by_itself_after_a_reconnect_and_a_restart(tmp_path):
    app = Spoke("app", options=FAST)
    try:
        async with app.subscribe("a.*", carrier="log", since="start") as events:
            async with a_hub(data=tmp_path) as hub:
                app.start(hub.ticket)
                await publish(app, range(3))
                cut(hub, "app")
                await publish(app, range(3, 6))
            await until(lambda: events.verdict == "pending")
            async with a_hub(data=tmp_path):
                await publish(app, range(6, 9))
                assert await events.settle(TIMEOUT) == "complete"
                assert details(await take(events, events.queued)) == list(range(9))
    finally:
        await app.close()


async def test_trimmed_and_expired_events_are_counted_once(tmp_path):
    async with stage(data=tmp_path, topics={"retention": {"a.x": {"events": 1}}}) as (hub, app):
        *_, saved = await read_all(app, None)
        await publish(app, range(7))
        await app.publish("a.y", "expired", ttl=0)
        await app.flush()
        await until(lambda: hub.router.store.topics["a.x"].first == 2)
        values, verdict, saved = await read_all(app, saved)
        assert (values, verdict) == ([1, 2, 4, 5, 6], "lost(3)")
        assert (await read_all(app, saved))[:2] == ([], "complete")
        assert app.counts()["lost"] == 3


@pytest.mark.slow
async def test_a_position_that_the_log_cannot_vouch_for_says_unknown_and_skips_nothing(tmp_path):
    data, backup = tmp_path / "data", tmp_path / "backup"
    async with stage(data=data) as (_, app):
        await publish(app, range(2))
    shutil.copytree(data, backup)
    async with stage(data=data) as (_, app):
        await publish(app, range(2, 4))
        *_, saved = await read_all(app, "start")
        assert (await read_all(app, saved, "a.*", "b"))[:2] == ([], "unknown")
    for other, expected in ((backup, [0, 1, 4, 5, 6]), (tmp_path / "empty", [4, 5, 6]), (None, [4, 5, 6])):
        async with stage(data=other) as (_, app):
            await publish(app, range(4, 7))
            values, verdict, _ = await read_all(app, saved)
            assert (sorted(values), verdict) == (expected, "unknown")


async def test_topics_that_were_not_stored_for_a_while_make_the_verdict_unknown(tmp_path):
    async with stage(data=tmp_path) as (_, app):
        saved = {pattern: (await read_all(app, None, pattern))[2] for pattern in ("a.*", "a.y")}
    async with stage(data=tmp_path, topics={"retention": {"a.x": False}}) as (_, app):
        await publish(app, range(2))
        with pytest.raises(TopicError, match=r"a\.x is not stored"):
            async with app.subscribe("a.x", carrier="log") as events:
                await take(events, 1)
    async with stage(data=tmp_path, topics={"retention": {"a.x": True}}) as (_, app):
        assert (await read_all(app, saved["a.*"]))[:2] == ([1], "unknown")
        assert (await read_all(app, saved["a.y"], "a.y"))[:2] == ([1], "complete")


async def test_a_hub_without_a_disk_says_unknown_once_it_stops_storing_for_absent_readers(monkeypatch):
    monkeypatch.setattr(service, "MAX_IDLE_PATTERNS", 2)
    async with stage() as (_, app):
        *_, saved = await read_all(app, None)
        await read_all(app, None, "b", "c")
        assert (await read_all(app, saved))[1] == "unknown"


async def test_a_slow_reader_delays_nobody_and_shows_in_listings_and_metrics(tmp_path):
    async with stage(SMALL_WINDOW, data=tmp_path) as (hub, app), app.subscribe("a.*", carrier="log") as slow:
        async with app.subscribe("a.*", carrier="log") as quick:
            for first in range(0, 1_000, 50):
                for value in range(first, first + 50):
                    await app.publish("a.x", value)
                await app.flush()
                assert details(await take(quick, 50)) == list(range(first, first + 50))
        assert (slow.paused, slow.verdict) == (True, "pending")
        assert slow.queued < 300
        assert (await app.call("hub.spokes"))[0]["lagging"] == 1_000 - slow.queued
        assert {row["topic"]: row["subscribers"] for row in await app.call("hub.topics")} == {"a.*": 1, "a.x": 1}
        assert details(await take(slow, 1_000)) == list(range(1_000))
        assert await slow.settle(TIMEOUT) == "complete"
        metric = MetricValues(hub)
        assert (metric("events_delivered_total"), metric("topic_subscribers")) == (2_000, 1)


async def test_events_at_the_limits_of_size_and_nesting_arrive_over_websocket():
    deep = 0
    for _ in range(MAX_NESTING - 1):
        deep = [deep]
    values = ['"\\' * 1_900, "\N{GRINNING FACE}" * 1_900, deep]
    async with (
        a_hub(http="127.0.0.1:0", limits={"max_frame_bytes": 8_192}) as hub,
        connect(f"ws://{hub.http_address}/ws", options=FAST) as app,
        app.subscribe("a", carrier="log") as events,
    ):
        for value in values:
            await app.publish("a", value)
        assert details(await take(events, 3)) == values


async def test_an_event_over_the_limit_of_the_subscriber_is_lost(tmp_path):
    async with stage(data=tmp_path) as (hub, app):
        for value in (1, "x" * 9_000, 2):
            await app.publish("a.x", value)
        await app.flush()
        async with connect(hub.ticket, options=replace(FAST, max_frame_bytes=8_192)) as small:
            assert (await read_all(small, "start"))[:2] == ([1, 2], "lost(1)")


async def test_runs_and_batches_keep_positions_exact(tmp_path):
    async with stage(data=tmp_path) as (_, app):
        await publish(app, range(4), topics=("a.x", "a.x", "a.y", "a.x"))
        async with app.subscribe("a.*", carrier="log", since="start") as events:
            await events.settle(TIMEOUT)
            assert details(await anext(events.runs())) == [0, 1]
            assert (await read_all(app, events.positions()))[0] == [2, 3]
            assert await anext(events.details()) == [2, 3]
            assert (await read_all(app, events.positions()))[0] == []


async def test_other_threads_and_the_blocking_client_read_the_log(tmp_path):
    def blocking(ticket):
        with Client(ticket) as client, client.subscribe("a.*", carrier="log", since="start") as events:
            return events.get(TIMEOUT).detail, events.settle(TIMEOUT), events.positions()

    async with stage(data=tmp_path) as (hub, app):
        await publish(app, range(3))
        first, verdict, saved = await asyncio.to_thread(blocking, hub.ticket)
        assert (first, verdict) == (0, "complete")
        assert (await asyncio.to_thread(asyncio.run, read_all(app, saved)))[:2] == ([1, 2], "complete")


async def test_closing_the_spoke_ends_the_loop():
    async with stage() as (_, app), app.subscribe("a", carrier="log") as events:
        await events.settle(TIMEOUT)
        await app.close()
        assert ([event async for event in events], events.verdict) == ([], "complete")


async def test_access_rules_apply_also_after_a_reload():
    rules = {"default": ["reader"], "scopes": {"reader": {"subscribe": ["a.*"]}}}
    async with stage(access=rules) as (hub, app), app.subscribe("a.*", carrier="log") as allowed:
        with pytest.raises(AccessDenied):
            async with app.subscribe("a.*", "b", carrier="log") as events:
                await take(events, 1)
        assert (events.verdict, await allowed.settle(TIMEOUT)) == ("unknown", "complete")
        stricter = type(hub.config.access).model_validate({**rules, "scopes": {"reader": {"subscribe": ["c"]}}})
        hub.reload(hub.config.model_copy(update={"access": stricter}))
        with pytest.raises(AccessDenied):
            await take(allowed, 1)


@pytest.mark.parametrize(("first", "second"), [("log", "log"), ("log", "auto"), ("auto", "log")])
async def test_patterns_count_towards_the_limit_of_subscriptions(first, second):
    async with stage(limits={"subscriptions_per_node": 2}) as (_, app):
        async with app.subscribe("a", "b", carrier=first), app.subscribe("c", carrier=second) as events:
            with pytest.raises(TopicError, match="subscriptions_per_node"):
                await take(events, 1)
        assert (await read_all(app, None, "c", "d"))[1] == "complete"


TOKEN = Token(1, 2, 3, 4, 5, 6, 7).encode()


@pytest.mark.parametrize(
    "options",
    [
        *({"since": {"log": text}} for text in ("", "garbage", "é", "at nan", TOKEN[:-1], "B" + TOKEN[1:])),
        {"since": 5},
        {"since": {"a": 1}},
        {"policy": "drop_oldest"},
        {"max_block": 1},
        {"group": "g"},
    ],
)
def test_bad_arguments_are_refused_immediately(options):
    with pytest.raises(ValueError, match=r"positions|carrier"):
        Spoke().subscribe("a", carrier="log", **options)


async def test_the_hub_closes_a_connection_that_sends_a_damaged_token():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("topic.log.open", {"id": "1", "topics": ["a"], "credit": 1, "since": {"log": TOKEN[1:]}})
        code, reason = await peer.wait_closed()
        assert (code, "not a resume token" in reason) == (CloseCode.BAD_MESSAGE, True)


@pytest.mark.parametrize("since", ["start", "last"])
async def test_a_backlog_arrives_in_small_messages_and_each_is_a_place_to_resume(tmp_path, since):
    async with stage(data=tmp_path) as (hub, app), a_peer(hub.ticket) as peer:
        payloads = [f"{number:01000}" for number in range(60)]
        for number, payload in enumerate(payloads):
            await app.publish(f"a.t{number}", payload)
        await app.flush()
        peer.send("topic.log.open", {"id": "1", "topics": ["a.*"], "credit": 10**6, "since": since})
        received = 0
        while received < len(payloads):
            if text := (batch := await peer.receive("topic.log")).get("text"):
                assert len(text) < 20_000
                received += len(json.loads(text)[0])
                assert (await read_all(app, {"log": batch["token"]}))[:2] == (payloads[received:], "complete")


async def test_a_handler_reads_the_log_and_a_drain_waits_for_its_backlog(tmp_path):
    handled, go = [], asyncio.Event()
    worker = Spoke("worker", options=SMALL_WINDOW)

    @worker.on("a.*", carrier="log", since="start")
    async def handle(event):
        await go.wait()
        handled.append(event.detail)

    async with stage(data=tmp_path) as (hub, app):
        for value in range(2_000):
            await app.publish("a.x", value)
        await app.flush()
        worker.start(hub.ticket)
        try:
            await until(lambda: worker.counts()["received"])
            draining = asyncio.create_task(worker.drain(TIMEOUT))
            go.set()
            assert (await draining, handled) == (0, list(range(2_000)))
        finally:
            await worker.close()
