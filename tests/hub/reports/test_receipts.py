"""Receipts, with a real hub and spokes on loopback."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from broker import Published, connect
from broker import _gossip_ext as ext
from broker.errors import AccessDenied, ValidationFailed
from tests.hub.reports.receipts_rig import TOPIC, barrier, raw_subscriber, row, statuses, subscribed
from tests.hub.reports.rig import saved_in
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, cut, spokes, take, until


async def eventually(spoke, event, wanted, last=None):
    async with asyncio.timeout(TIMEOUT):
        while statuses(receipts := await spoke.receipts(TOPIC, event, last)) != wanted:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return receipts


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_waiting_ends_when_all_have_the_event(carrier):
    async with a_hub() as hub, spokes(hub.ticket, "pub", "a", "b") as (pub, a, b), AsyncExitStack() as stack:
        await subscribed(stack, a, carrier=carrier)
        await subscribed(stack, b, "fleet.*")
        event = await pub.publish(TOPIC, 1, carrier=carrier)
        async with asyncio.timeout(TIMEOUT):
            receipts = await pub.receipts(TOPIC, event, timeout=3600)
        assert statuses(receipts) == {"a": "received", "b": "received"}
        assert receipts.complete
        assert not receipts.missing
        unpublished = await pub.receipts(TOPIC, event._replace(seq=2))
        assert statuses(unpublished) == {"a": "behind", "b": "behind"}
        assert not unpublished


async def test_no_subscribers_is_not_a_success():
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,):
        receipts = await pub.receipts(TOPIC, await pub.publish(TOPIC, 1), timeout=0.05)
        assert (receipts.subscribers, receipts.complete) == ((), False)


async def test_a_subscriber_that_left_before_the_event_is_offline_and_misses_it_if_it_skips_it():
    key = ext.generate_secret()
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,):
        async with connect(hub.ticket, name="device", secret=key) as device, device.subscribe("fleet.>") as events:
            await events.settle()
        await until(lambda: len(hub.router.sessions) == 1)
        event = await pub.publish(TOPIC, 1)
        await pub.flush()
        receipts = await pub.receipts(TOPIC, event)
        assert statuses(receipts) == {"device": "offline"}
        assert receipts.missing[0].offline_for >= 0
        assert (await pub.receipts(TOPIC, event, max_offline=0)).subscribers == ()
        async with connect(hub.ticket, name="device", secret=key) as device:
            async with device.subscribe(TOPIC):
                assert not await eventually(pub, event, {"device": "missed"})
            async with device.subscribe(TOPIC, since="last"):
                assert await eventually(pub, event, {"device": "received"})


async def test_a_later_subscriber_neither_has_the_event_nor_is_waited_for():
    async with a_hub() as hub, spokes(hub.ticket, "pub", "a", "b") as (pub, a, b), AsyncExitStack() as stack:
        await subscribed(stack, a)
        first = await pub.publish(TOPIC, 1)
        await pub.flush()
        await subscribed(stack, b)
        assert await eventually(pub, first, {"a": "received", "b": "late"})
        second = await pub.publish(TOPIC, 2)
        await eventually(pub, second, {"a": "received", "b": "received"})
        assert statuses(await pub.receipts(TOPIC, first, second)) == {"a": "received", "b": "late"}


async def test_an_event_that_is_dropped_or_may_still_be_is_not_received():
    options = replace(FAST, subscription_events=4)
    async with a_hub() as hub, spokes(hub.ticket, "pub", "slow", options=options) as (pub, slow):
        async with slow.subscribe(TOPIC, policy="drop_oldest") as events:
            await events.settle()
            published = [await pub.publish(TOPIC, number) for number in range(10)]
            await eventually(pub, published[5], {"slow": "missed"})
            assert statuses(await pub.receipts(TOPIC, published[6])) == {"slow": "behind"}
            await take(events, 4)
            await eventually(pub, published[6], {"slow": "received"}, published[9])
            assert statuses(await pub.receipts(TOPIC, published[0], published[9])) == {"slow": "missed"}
        assert MetricValues(hub)("subscriber_dropped_events_total", topic=TOPIC) == 6
        assert MetricValues(hub)("subscriber_lost_events_total") == 0
        assert {row["name"]: row["dropped"] for row in await pub.call("hub.spokes")} == {"pub": 0, "slow": 6}


@pytest.mark.parametrize(("since", "lost"), [(1, 6), ("start", 0)])
async def test_an_event_that_has_left_the_hub_is_missed(since, lost):
    async with a_hub(topics={"ring_events": 16}) as hub, spokes(hub.ticket, "pub", "a") as (pub, a):
        published = [await pub.publish(TOPIC, number) for number in range(22)]
        await pub.flush()
        async with a.subscribe(TOPIC, since=since):
            await eventually(pub, published[-1], {"a": "received"})
            assert statuses(await pub.receipts(TOPIC, published[0])) == {"a": "missed"}
            assert MetricValues(hub)("subscriber_lost_events_total", topic=TOPIC) == lost
            assert MetricValues(hub)("delivery_seconds_count") == 0, "history has no latency"


@pytest.mark.parametrize("unsubscribes", [True, False])
async def test_a_subscriber_reports_before_it_leaves(unsubscribes):
    async with a_hub() as hub, spokes(hub.ticket, "pub", "a") as (pub, a):
        events = await a.subscribe(TOPIC).__aenter__()
        await events.settle()
        event = await pub.publish(TOPIC, 1)
        await take(events, 1)
        if unsubscribes:
            await events.__aexit__(None, None, None)
        await a.close()
        await until(lambda: len(hub.router.sessions) == 1)
        assert statuses(await pub.receipts(TOPIC, event)) == {"a": "received"}


async def test_a_subscriber_that_sends_no_reports_is_listed_and_not_waited_for():
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), a_peer(hub.ticket) as peer:
        await raw_subscriber(peer, capabilities=())
        async with asyncio.timeout(TIMEOUT):
            receipts = await pub.receipts(TOPIC, await pub.publish(TOPIC, 1), timeout=3600)
        assert (statuses(receipts), receipts.complete) == ({"raw": "unreported"}, False)


async def test_a_reconnect_keeps_the_receipt_and_counts_nothing_twice():
    async with a_hub() as hub, spokes(hub.ticket, "pub", "a") as (pub, a), a.subscribe(TOPIC) as events:
        await events.settle()
        first = await pub.publish(TOPIC, 1)
        assert await pub.receipts(TOPIC, first, timeout=TIMEOUT)
        cut(hub, "a")
        assert await pub.receipts(TOPIC, first, await pub.publish(TOPIC, 2), timeout=TIMEOUT)
        assert MetricValues(hub)("subscriber_received_events_total") == 2


@pytest.mark.parametrize("roster", ["final", "crashed", "damaged", "missing"])
async def test_a_restarted_hub_learns_positions_again_and_says_if_its_list_is_partial(tmp_path, roster, caplog):
    file = tmp_path / "subscribers.json"
    async with AsyncExitStack() as stack:
        async with a_hub(data=tmp_path) as hub:
            pub, a = await stack.enter_async_context(spokes(hub.ticket, "pub", "a"))
            await subscribed(stack, a)
            event = await pub.publish(TOPIC, 1)
            assert await pub.receipts(TOPIC, event, timeout=TIMEOUT)
            await until(lambda: a.node_id in saved_in(file))
            before_the_stop = saved_in(file)
        if roster == "missing":
            file.unlink()
        elif roster != "final":
            file.write_text(before_the_stop if roster == "crashed" else before_the_stop[:20])
        async with a_hub(data=tmp_path):
            await until(lambda: pub.counts()["connects"] == 2)
            receipts = await eventually(pub, event, {"a": "received"})
            assert (receipts.partial, receipts.complete) == (
                (None, True) if roster == "final" else ("restarted", False)
            )
    assert ("subscribers.json cannot be read" in caplog.text) == (roster == "damaged")


async def test_a_restart_forgets_neither_who_is_offline_nor_who_missed_an_event(tmp_path):
    key, file = ext.generate_secret(), tmp_path / "subscribers.json"
    async with AsyncExitStack() as stack:
        async with a_hub(data=tmp_path) as hub:
            pub, a = await stack.enter_async_context(spokes(hub.ticket, "pub", "a"))
            await subscribed(stack, a)
            for name, secret in (("returns", key), ("gone", None)):
                async with connect(hub.ticket, name=name, secret=secret) as device, AsyncExitStack() as its:
                    await subscribed(its, device)
            event = await pub.publish(TOPIC, 1)
            await eventually(pub, event, {"a": "received", "returns": "offline", "gone": "offline"})
        async with a_hub(data=tmp_path) as hub, connect(hub.ticket, name="returns", secret=key) as device:
            await until(lambda: '"final":false' in file.read_text())  # a crash from here on is known as one
            await subscribed(stack, device)
            await until(lambda: pub.counts()["connects"] == 2)
            await pub.publish(TOPIC, 2)
            assert not await eventually(pub, event, {"a": "received", "returns": "missed", "gone": "offline"})


async def test_max_offline_reaches_back_for_days_and_says_if_the_hub_has_forgotten_somebody(tmp_path, monkeypatch):
    file, day = tmp_path / "subscribers.json", 86_400

    async def results():
        async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "a") as (a,), AsyncExitStack() as stack:
            await subscribed(stack, a)
            event = await a.publish(TOPIC, 1)
            assert await a.receipts(TOPIC, event, timeout=TIMEOUT, max_offline=0)
            found = [await a.receipts(TOPIC, event, max_offline=days and days * day) for days in (None, 3, 30)]
        return [({one.name for one in receipts.missing} - {"a"}, receipts.partial) for receipts in found]

    async with a_hub(data=tmp_path) as hub:
        for name in ("2", "9"):
            async with connect(hub.ticket, name=name) as device, AsyncExitStack() as its:
                await subscribed(its, device)
        await until(lambda: not hub.router.sessions)
    roster = json.loads(file.read_text())
    for saved in roster["subscribers"]:
        saved["offline_since"] -= int(saved["name"]) * day
    file.write_text(json.dumps(roster))
    assert await results() == [(set(), None), ({"2"}, None), ({"2", "9"}, None)]
    with monkeypatch.context() as patch:
        patch.setattr("broker.hub.reports.receipts.MAX_DEPARTURES", 2)
        assert await results() == [(set(), None), ({"2"}, None), ({"2"}, "forgotten")]
    assert (await results())[2] == (set(), "forgotten"), "it outlasts a restart"


async def test_patterns_that_are_too_many_to_save_make_receipts_partial_after_a_crash(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.reports.members.MAX_DEPARTURES", 0)
    monkeypatch.setattr("broker.hub.reports.receipts.RESTART_GRACE", 0)
    file = tmp_path / "subscribers.json"
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "a") as (a,), a.subscribe(TOPIC):
        await until(lambda: a.node_id in saved_in(file))
        before_the_stop = saved_in(file)
    file.write_text(before_the_stop)
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "pub") as (pub,):
        assert (await pub.receipts(TOPIC, await pub.publish(TOPIC, 1))).partial == "forgotten"


async def test_a_device_that_is_shutting_down_when_the_hub_is_killed_stays_listed(tmp_path):
    file = tmp_path / "subscribers.json"
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket, name="a", secret=ext.generate_secret()) as device:
        async with device.subscribe(TOPIC):
            await until(lambda: device.node_id in saved_in(file))
        await until(lambda: '"offline_since":null' not in saved_in(file))
        before_the_stop = saved_in(file)
    file.write_text(before_the_stop)
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as pub:
        assert statuses(await pub.receipts(TOPIC, await pub.publish(TOPIC, 1))) == {"a": "offline"}


async def test_a_subscriber_that_unsubscribes_and_stays_connected_leaves_the_saved_list(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.hub.reports.receipts.ENDING_INTERVAL", 0.05)
    monkeypatch.setattr("broker.hub.reports.members.LEAVE_GRACE", 0.2)
    file = tmp_path / "subscribers.json"
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as device:
        async with device.subscribe(TOPIC):
            await until(lambda: device.node_id in saved_in(file))
        await until(lambda: device.node_id not in saved_in(file))


async def test_a_failed_save_of_the_subscribers_is_retried(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("broker.hub.reports.receipts.SAVE_INTERVAL", 0.01)
    monkeypatch.setattr("broker.hub.reports.receipts.EXPIRY_INTERVAL", 0.05)
    file = tmp_path / "subscribers.json"
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as device, AsyncExitStack() as stack:
        file.mkdir()
        await subscribed(stack, device)
        await until(lambda: "receipts may omit subscribers" in caplog.text)
        file.rmdir()
        await until(lambda: device.node_id in saved_in(file))


async def test_only_administrators_and_publishers_of_the_topic_read_receipts():
    keys = {name: ext.generate_secret() for name in ("admin", "writer", "reader")}
    ids = {name: ext.node_id(key) for name, key in keys.items()}
    scopes = {"writer": {"publish": [TOPIC]}, "reader": {"call": ["hub.*"], "subscribe": [">"]}}
    access = {"scopes": scopes, "nodes": {ids[name]: [name] for name in scopes}}
    async with a_hub(access=access, admission={"admins": [ids["admin"]]}) as hub, AsyncExitStack() as stack:
        admin, writer, reader = [
            await stack.enter_async_context(connect(hub.ticket, name=name, secret=key)) for name, key in keys.items()
        ]
        await subscribed(stack, reader)
        event = await writer.publish(TOPIC, 1)
        assert await writer.receipts(TOPIC, event, timeout=TIMEOUT)
        query = {"topic": TOPIC, "author": writer.node_id, **event._asdict()}
        assert (await admin.call("hub.receipts", query))["counts"] == {"received": 1}
        with pytest.raises(AccessDenied, match="may publish"):
            await reader.call("hub.receipts", query)
        with pytest.raises(AccessDenied):
            await writer.receipts("another.topic", event)


@pytest.mark.slow
async def test_receipts_come_in_pages():
    names = [f"{number:03}" + "x" * 120 for number in range(20)]
    async with a_hub(limits={"max_frame_bytes": 4096}) as hub, AsyncExitStack() as stack:
        pub, *fleet = await stack.enter_async_context(spokes(hub.ticket, "pub", *names))
        for spoke in fleet:
            await subscribed(stack, spoke)
        event = await pub.publish(TOPIC, 1)
        assert statuses(await pub.receipts(TOPIC, event, timeout=TIMEOUT)) == dict.fromkeys(names, "received")
        assert (await pub.call("hub.receipts", {"topic": TOPIC, **event._asdict()}))["next"] is not None


async def test_bad_queries_are_refused():
    good = {"topic": TOPIC, "epoch": "0" * 16, "seq": 2}
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,):
        for bad in (None, {}, good | {"topic": "a.*"}, good | {"last": 1}, good | {"seq": "2"}, good | {"limit": 0}):
            with pytest.raises(ValidationFailed):
                await pub.call("hub.receipts", bad)
        with pytest.raises(ValueError, match="datagram"):
            await pub.receipts(TOPIC, await pub.publish(TOPIC, 1, carrier="datagram"))
        with pytest.raises(ValueError, match="same epoch"):
            await pub.receipts(TOPIC, Published("a" * 16, 1), Published("b" * 16, 2))


async def test_a_report_counts_only_for_topics_that_its_sender_subscribes_to():
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), a_peer(hub.ticket) as peer:
        event = await pub.publish(TOPIC, 1)
        await pub.flush()
        await raw_subscriber(peer, "another.topic")
        peer.send("topic.report", {"clock": 0, "sequences": [row(pub.node_id, event, counts=(1,) * 7)]})
        await raw_subscriber(peer)
        assert statuses(await pub.receipts(TOPIC, event)) == {"raw": "behind"}
        assert MetricValues(hub)("subscriber_received_events_total") == 0


async def test_a_false_report_changes_its_own_receipt_and_no_more_than_the_topic_has_carried():
    async with a_hub() as hub, spokes(hub.ticket, "pub", "a") as (pub, a), a_peer(hub.ticket) as peer:
        await raw_subscriber(peer, ">")
        event = (await pub.publish(TOPIC, 1))._replace(seq=5)
        await pub.flush()
        async with a.subscribe(TOPIC) as events:
            await events.settle()
            huge = {"counts": (10**12,) * 7, "latency": (10**12,)}
            rows = [row(pub.node_id, event, **huge), row(pub.node_id, event, "made.up", **huge)]
            for _ in range(3):
                peer.send("topic.report", {"clock": 0, "sequences": rows})
            await barrier(peer)
            assert statuses(await pub.receipts(TOPIC, event)) == {"raw": "received", "a": "behind"}
        numbers = MetricValues(hub)
        assert numbers("events_delivered_total", carrier="gossip") == numbers("subscriber_lost_events_total") == 1
        assert numbers("subscriber_received_bytes_total", carrier="gossip") == numbers("topic_published_bytes_total")
        assert numbers("delivery_seconds_sum") <= 600


async def report_early(pub, peer, events):
    """Report ``events`` deliveries by gossip while the hub has only the first."""
    await raw_subscriber(peer)
    event = await pub.publish(TOPIC, 1)
    await pub.flush()
    early = row(pub.node_id, event, counts=(0, 0, events, 0, 0, 0, 0), latency=(5,))
    peer.send("topic.report", {"clock": 0, "sequences": [early]})
    await barrier(peer)


async def test_events_reported_before_the_hub_has_them_count_when_they_arrive():
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), a_peer(hub.ticket) as peer:
        await report_early(pub, peer, 3)
        assert MetricValues(hub)("subscriber_received_events_total") == 1
        for published, expected in ((1, 2), (5, 3)):
            for _ in range(published):
                await pub.publish(TOPIC, 1)
            await until(lambda expected=expected: MetricValues(hub)("subscriber_received_events_total") == expected)
            assert MetricValues(hub)("delivery_seconds_count") == expected


async def test_a_false_report_stops_growing_with_the_topic(monkeypatch):
    monkeypatch.setattr("broker.hub.reports.reports.MAX_EARLY_AGE", 0.0)
    monkeypatch.setattr("broker.hub.reports.reports.RETRY_INTERVAL", 0.01)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub") as (pub,),
        a_peer(hub.ticket) as false,
        a_peer(hub.ticket) as true,
    ):
        await report_early(pub, false, 10**12)
        monkeypatch.setattr("broker.hub.reports.reports.MAX_EARLY_AGE", 60.0)
        await report_early(pub, true, 6)  # its growth shows that the hub has looked at early reports again
        for _ in range(4):
            await pub.publish(TOPIC, 1)
        await until(lambda: MetricValues(hub)("subscriber_received_events_total") >= 1 + 6)
        assert MetricValues(hub)("subscriber_received_events_total") == 1 + 6


async def test_reports_over_the_rate_are_ignored_and_a_malformed_one_ends_the_connection(monkeypatch):
    # The first report then uses up minutes, so that the second is over the rate however slowly the hub reads.
    monkeypatch.setattr("broker.hub.reports.reports.ROW_RATE", 1)
    async with a_hub() as hub, a_peer(hub.ticket) as peer, a_peer(hub.ticket) as other:
        for _ in range(2):
            peer.send("topic.report", {"clock": 0, "sequences": [row("a", Published("e", 1))] * 512})
        await barrier(peer)
        assert MetricValues(hub)("limited_total", limit="reports") == 1
        other.send("topic.report", {"clock": 0, "sequences": [["t"]]})
        assert (await other.wait_closed())[0] == 24


async def test_a_subscriber_that_fails_because_it_lost_its_right_stays_listed():
    rules = {"default": ["all"], "scopes": {"all": {"publish": [">"]}}}
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,):

        async def follow():
            async with connect(hub.ticket, name="device") as device, device.subscribe(TOPIC) as events:
                await events.settle()
                hub.reload(hub.config.model_copy(update={"access": type(hub.config.access).model_validate(rules)}))
                await take(events, 1)

        with pytest.raises(AccessDenied):
            await follow()
        await until(lambda: len(hub.router.sessions) == 1)
        event = await pub.publish(TOPIC, 1, confirm=True)
        assert statuses(await pub.receipts(TOPIC, event)) == {"device": "offline"}
