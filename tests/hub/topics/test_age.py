"""What a hub remembers and sends does not grow with a fleet's age, and subscribers still get exactly what is due."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import gc
import time
import weakref
from contextlib import AsyncExitStack

import pytest

from broker import Spoke, connect
from broker.hub.topics import expired, replies, waiting_heads, watermarks
from broker.hub.topics import topics as hub_topics
from broker.protocol.topics import ring, watermark_table
from broker.protocol.wire import STARTS_AT_LAST, CloseCode
from broker.spoke import runtime
from broker.transport.websocket.framing import FramedSocket
from tests.groups.rig import replace_store
from tests.hub.gossip.rig import event
from tests.hub.topics.rig import (
    KEY,
    THREE_EVENTS,
    back_up,
    reboots,
    remembered,
    resume_run,
    resume_without_watermark,
    save,
    small_table,  # noqa: F401 - a fixture
    unread,
)
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, cut, details, spokes, take, until
from tests.spoke.files.rig import TOPIC, a_rig, content


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch):
    monkeypatch.setattr(replies, "MAX_LISTED_DEPARTED", 2)
    monkeypatch.setattr(expired, "MAX_EXPIRED_SEQUENCES", 0)


async def age(hub):
    """Leave a topic that retains three events with the runs 7 to 9, and 6 as the successor of the forgotten ones."""
    await reboots(hub, range(10))
    await until(lambda: remembered(hub) == 4)


async def test_a_closed_websocket_is_freed_without_a_garbage_collection(monkeypatch, request):
    sockets, on_connected = [], FramedSocket.on_ws_connected
    monkeypatch.setattr(
        FramedSocket, "on_ws_connected", lambda one, ws: sockets.append(weakref.ref(one)) or on_connected(one, ws)
    )
    request.addfinalizer(gc.enable)
    gc.disable()
    async with a_hub(http="127.0.0.1:0") as hub:
        async with connect(f"ws://{hub.http_address}/ws") as spoke:
            await spoke.publish("t", 0, confirm=True)
        await until(lambda: sockets[0]() is None)  # the hub's end


async def test_only_subscribers_of_active_or_unstored_topics_get_frequent_watermarks(tmp_path, monkeypatch):
    monkeypatch.setattr(watermarks, "WATERMARK_INTERVAL", 0.01)
    names = "busy", "idle", "unstored"
    async with (
        a_hub(data=tmp_path, topics={"retention": {"unstored": False}}) as hub,
        spokes(hub.ticket, *names) as (one, two, three),
        one.subscribe("busy") as busy,
        two.subscribe("idle") as idle,
        three.subscribe("unstored") as unstored,
    ):

        async def publish():
            before = dict(busy.handshake.watermarks)
            await one.publish("busy", 0, confirm=True)
            await until(lambda: before != busy.handshake.watermarks == unstored.handshake.watermarks)

        for events in (busy, idle, unstored):
            await events.settle(TIMEOUT)
        await publish()
        await until(lambda: idle.handshake.watermarks == busy.handshake.watermarks)
        first = dict(idle.handshake.watermarks)
        for _ in range(3):
            await publish()
        assert idle.handshake.watermarks == first
        hub.router.watermarks.tick(hub.router.watermarks.next_deadline())
        await until(lambda: idle.handshake.watermarks == busy.handshake.watermarks)


@pytest.mark.parametrize("lacks_capability", [False, True])
async def test_a_start_at_the_last_value_lists_no_earlier_push(tmp_path, monkeypatch, lacks_capability):
    if lacks_capability:
        monkeypatch.setattr(runtime, "CAPABILITIES", tuple(set(runtime.CAPABILITIES) - {STARTS_AT_LAST}))
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub") as (spoke,):
        await reboots(hub, range(10))
        async with spoke.subscribe("t", since="last") as events:
            await until(lambda: events.queued)
            before = save(events)
            assert (await unread(events), len(events.verdicts)) == ([9], 10 if lacks_capability else 1)
            cut(hub, "sub")
            await reboots(hub, [10, 11])
            assert await unread(events) == [10, 11]
        async with spoke.subscribe("t", since=before) as events:
            assert sorted(await unread(events)) == [9, 10, 11]


@pytest.mark.slow
async def test_a_hub_that_does_not_know_the_watermark_sends_no_replaced_value(tmp_path):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "sub") as (spoke,):
        await reboots(hub, range(10))
        async with spoke.subscribe("t", since="last") as events:
            assert await unread(events) == [9]
            hub.router.losses.incarnation = "0" * 16
            cut(hub, "sub")
            await reboots(hub, [10])
            assert await events.settle(TIMEOUT) == "unknown"
            assert details(await take(events, events.queued)) == [10]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_forgotten_runs_affect_only_resumes_from_beyond_retention(tmp_path, monkeypatch, restarts):
    for module, name in (ring, "BLOCK"), (watermark_table, "BLOCK"), (watermark_table, "MAX"):
        monkeypatch.setattr(module, f"{name}_WATERMARKS", 1)
    config, saved = {"data": tmp_path, "topics": {"retention": {"t": {"events": 6}}}}, []
    async with AsyncExitStack() as stack:
        hub = await stack.enter_async_context(a_hub(**config))
        await reboots(hub, [100], secret=bytes(32))
        for numbers in range(20), range(20, 26):
            async with connect(hub.ticket) as spoke, spoke.subscribe("t") as events:
                await unread(events)
                saved.append(save(events))
            await reboots(hub, numbers)
        await until(
            lambda: remembered(hub) == 8
        )  # the retained, the newest expired, and the other publisher's only run
        if restarts:
            await stack.aclose()
            hub = await stack.enter_async_context(a_hub(**config))
        assert len(hub.router.topics.by_name["t"].publishers) <= remembered(hub) == 8
        async with connect(hub.ticket) as spoke, spoke.subscribe("t", since=saved[1]) as events:
            assert await unread(events) == [*range(20, 26)]
        async with connect(hub.ticket) as spoke, spoke.subscribe("t", since=saved[0]) as events:
            assert (await events.settle(TIMEOUT)).startswith(("lost", "unknown"))
            assert "lacks part of its history" in events.why
            assert details(await take(events, events.queued)) == [*range(20, 26)]


@pytest.mark.slow
async def test_a_run_is_not_forgotten_while_its_publisher_is_connected(tmp_path):
    async with a_hub(data=tmp_path, topics=THREE_EVENTS) as hub, a_peer(hub.ticket, secret=KEY) as peer:

        def publish(run, seq):
            peer.send_frames(event(peer.endpoint.node_id, seq, f"{run}.{seq}", topic="t", epoch=f"{run:016x}"))

        for run in range(10):
            publish(run, 1)
            await peer.receive("topic.ack", epoch=f"{run:016x}")
        await until(lambda: MetricValues(hub)("store_removed_total") == 7)
        async with connect(hub.ticket) as spoke, spoke.subscribe("t") as events:
            await unread(events)
            publish(0, 1)  # a resend
            publish(0, 2)
            assert details(await take(events, 1)) == ["0.2"]


@pytest.mark.slow
async def test_forgotten_runs_do_not_prevent_a_resend_after_a_restore(tmp_path):
    data, copy, topics = tmp_path / "hub", tmp_path / "copy.db", {"retention": {"t": {"events": 2}}}
    async with AsyncExitStack() as stack:
        async with a_hub(data=data, topics=topics) as hub:
            await reboots(hub, range(6))
            await reboots(hub, [6])
            await until(lambda: remembered(hub) == 3)
            await back_up(data, copy)
            (spoke,) = await stack.enter_async_context(spokes(hub.ticket, "pub"))
            await spoke.publish("t", "lost", confirm=True)
        replace_store(data, copy)
        async with a_hub(data=data, topics=topics):
            await spoke.publish("t", "next", confirm=True)
            async with spoke.subscribe("t", since="start") as events:
                await events.settle(TIMEOUT)
                assert details(await take(events, events.queued))[-2:] == ["lost", "next"]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_forgotten_run_that_missed_an_acknowledgement_stores_nothing_twice(tmp_path, restarts):
    async with AsyncExitStack() as stack:
        await age(hub := await stack.enter_async_context(a_hub(data=tmp_path, topics=THREE_EVENTS)))
        if restarts:
            await stack.aclose()
            hub = await stack.enter_async_context(a_hub(data=tmp_path, topics=THREE_EVENTS))
        async with connect(hub.ticket) as spoke, spoke.subscribe("t") as events:
            for number, seq in (0, 1), (1, 2), (99, 1):
                await resume_run(hub.ticket, number, acked=0, seq=seq)
            assert await unread(events) == ["1.2", "99.1"]


@pytest.mark.slow
@pytest.mark.parametrize("hours", [0, 2])
async def test_a_restored_store_takes_back_exactly_the_events_that_it_lost(tmp_path, hours):
    data, copy = tmp_path / "hub", tmp_path / "copy.db"
    async with a_hub(data=data, topics=THREE_EVENTS) as hub:
        await age(hub)
        await back_up(data, copy)
        await resume_run(hub.ticket, 0, acked=1, seq=2)
        await reboots(hub, [10])
    replace_store(data, copy)
    async with a_hub(data=data, topics=THREE_EVENTS) as hub, connect(hub.ticket) as spoke:
        hub.router.store.record_loss(time.time() - 3_600 * hours)
        async with spoke.subscribe("t") as events:
            for number, seq in (0, 2), (1, 1), (10, 1):
                await resume_run(hub.ticket, number, acked=seq, seq=seq)
            assert await unread(events) == ["0.2", "10.1"]


@pytest.mark.slow
async def test_the_publishers_that_wait_for_the_store_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(hub_topics, "MAX_WAITING_HEADS", 1)
    async with a_hub(data=tmp_path, topics=THREE_EVENTS) as hub, a_peer(hub.ticket) as peer:
        await age(hub)
        assert [await resume_run(hub.ticket, number, acked=0, seq=1) for number in (0, 1)] == [1, 1]
        monkeypatch.setattr(hub.router.store, "query", lambda *_: None)
        for epoch in "a" * 16, "b" * 16:
            peer.send("topic.head", {"topic": "t", "epoch": epoch, "seq": 1, "first": 1, "acked": 0})
        await until(lambda: peer.ended)
        assert peer.ended[0] == CloseCode.LIMIT


@pytest.mark.slow
async def test_a_publishers_other_topics_pass_one_that_waits_for_a_failing_store_only(tmp_path, monkeypatch):
    monkeypatch.setattr(waiting_heads, "PATIENCE", 0.0)
    monkeypatch.setattr(waiting_heads, "CHECK_INTERVAL", 0.01)
    async with a_hub(data=tmp_path, topics=THREE_EVENTS) as hub:
        await age(hub)
        query, asked = hub.router.store.query, []
        monkeypatch.setattr(hub.router.store, "query", lambda *arguments: asked.append(arguments))
        spoke = Spoke()
        await spoke.publish("t", "waits")
        async with spoke.running(hub.ticket):
            await until(lambda: asked)
            other = asyncio.create_task(spoke.publish("other", confirm=True))
            assert not (await asyncio.wait([other], timeout=0.3))[0], "a busy store is no reason to pass"
            hub.router.store.errors += 1
            await asyncio.wait_for(other, TIMEOUT)
            query(*asked[0])
            await spoke.flush(TIMEOUT)


async def test_a_run_that_an_overflowed_topic_has_forgotten_stores_nothing_twice(tmp_path, small_table):
    async with a_hub(data=tmp_path, topics=small_table) as hub:
        await reboots(hub, range(30))
        runs = (0, 1), (1, 2), (2, 0), (99, 1)  # an outbox announces none of its unacknowledged events
        assert [await resume_run(hub.ticket, number, acked=0, seq=seq) for number, seq in runs] == [1, 1, 1, 0]
        async with connect(hub.ticket) as spoke, spoke.subscribe("t", since="start") as events:
            assert sorted(await unread(events), key=str) == sorted([*range(30), "1.2", "99.1"], key=str)


async def test_an_overflowed_topic_turns_no_returning_publisher_away(tmp_path, small_table, monkeypatch):
    monkeypatch.setattr(hub_topics, "MAX_WAITING_HEADS", 1)
    async with a_hub(data=tmp_path, topics=small_table) as hub, a_peer(hub.ticket) as peer:
        await reboots(hub, range(30))
        monkeypatch.setattr(hub.router.store, "query", lambda *_: None)
        for epoch in "a" * 16, "b" * 16:
            peer.send("topic.head", {"topic": "t", "epoch": epoch, "seq": 1, "first": 1, "acked": 0})
        assert (await peer.receive("topic.ack"))["epoch"] == "b" * 16


async def save_in_backlog(hub, count):
    """Return the positions after ``count`` events of a backlog of six runs, once the first two are forgotten."""
    await reboots(hub, range(50, 53), secret=bytes(32))
    async with connect(hub.ticket) as spoke, spoke.subscribe("t") as events:
        await unread(events)
        saved = save(events)
    await reboots(hub, range(6))
    async with connect(hub.ticket) as spoke, spoke.subscribe("t", since=saved) as events:
        await take(events, count)
        saved = save(events)
    await reboots(hub, range(6, 9))
    await until(lambda: remembered(hub) == 8)
    return saved


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("count", "expected"), [(1, "unknown"), (2, "lost([1, 1])"), (3, "repaired(3)")])
async def test_forgotten_runs_of_a_backlog_matter_only_if_they_were_unread(tmp_path, restarts, count, expected):
    config = {"data": tmp_path, "topics": {"retention": {"t": {"events": 6}}}}
    async with AsyncExitStack() as stack:
        saved = await save_in_backlog(hub := await stack.enter_async_context(a_hub(**config)), count)
        if restarts:
            await stack.aclose()
            hub = await stack.enter_async_context(a_hub(**config))
        async with connect(hub.ticket) as spoke, spoke.subscribe("t", since=saved) as events:
            verdict = await events.settle(TIMEOUT)
            assert ("unknown" if events.why else verdict) == expected
            assert details(await take(events, events.queued)) == [*range(max(count, 3), 9)]


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["t", "*"])
async def test_the_end_of_a_backlog_covers_no_later_run_and_no_other_pattern(tmp_path, pattern):
    async with a_hub(data=tmp_path, topics={"retention": {"t": {"events": 6}}}) as hub, connect(hub.ticket) as spoke:
        saved = await save_in_backlog(hub, 4)
        if pattern == "t":
            saved[""]["backlog"][1] = saved[""][hub.node_id][1] + 1
        async with spoke.subscribe(pattern, since=saved) as events:
            assert await events.settle(TIMEOUT) == "unknown"


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_positions_without_a_watermark_are_complete_within_retention(tmp_path, restarts):
    async with AsyncExitStack() as stack:
        await age(hub := await stack.enter_async_context(a_hub(data=tmp_path, topics=THREE_EVENTS)))
        if restarts:
            await stack.aclose()
            hub = await stack.enter_async_context(a_hub(data=tmp_path, topics=THREE_EVENTS))
        assert await resume_without_watermark(hub, 6, 1) == ("complete", [7, 8, 9])
        assert await resume_without_watermark(hub, 7, 0) == ("repaired(1)", [7, 8, 9])
        for position in (2, 1), (6, 0):
            assert await resume_without_watermark(hub, *position) == ("unknown", [7, 8, 9])
        await resume_run(hub.ticket, 0, acked=1, seq=1)
        assert await resume_without_watermark(hub, 8, 1) == ("complete", [9])
        assert await resume_without_watermark(hub, 0, 1) == ("unknown", [7, 8, 9])


@pytest.mark.slow
async def test_positions_do_not_pass_the_forgotten_runs_of_a_publisher_that_they_do_not_name(tmp_path):
    async with a_hub(data=tmp_path, topics=THREE_EVENTS) as hub:
        await reboots(hub, [100, 101], secret=bytes(32))
        await reboots(hub, range(6))
        await reboots(hub, [102], secret=bytes(32))
        await until(lambda: remembered(hub) == 5)
        assert await resume_without_watermark(hub, 4, 1) == ("unknown", [5, 102])


@pytest.mark.slow
async def test_runs_beside_an_older_process_of_their_key_are_counted_as_lost(tmp_path):
    async with a_hub(data=tmp_path, topics=THREE_EVENTS) as hub:
        await reboots(hub, range(3))
        await resume_run(hub.ticket, 0, acked=1, seq=4)
        await until(lambda: hub.router.store.topics["t"].first == 3)
        assert await resume_without_watermark(hub, 0, 1) == ("lost([1, 1], [1, 1])", ["0.2", "0.3", "0.4"])


@pytest.mark.slow
async def test_expired_runs_of_a_sender_leave_no_doubt_about_its_file(tmp_path, caplog):
    async with a_rig(tmp_path, data=tmp_path / "data", topics={"retention": {TOPIC: {"bytes": 900_000}}}) as rig:
        for seed in range(7):
            (tmp_path / "file").write_bytes(content(seed, 200_000))
            async with connect(rig.hub.ticket, secret=KEY) as sender:
                await sender.send_file(TOPIC, tmp_path / "file")
        await until(lambda: rig.hub.router.store.topics[TOPIC].size <= 900_000)
        await rig.receive()
    assert "may have missed events" not in caplog.text
