"""An outbox's events reach the hub's log once and in order."""

import asyncio
import shutil
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress

import pytest
from prometheus_client import CollectorRegistry

from broker import Client, HubConfig, Spoke, SpokeOptions, connect, testing
from broker.errors import AccessDenied, CallTimeout, Closed, EventTooLarge, OutboxError
from broker.protocol.topics import outbox_queue, outbox_window
from broker.protocol.topics.verdict import Repair
from broker.runtime.clock import SystemClock
from broker.spoke.outboxes.format import Row
from tests.cli.rig import start  # noqa: F401 - a fixture
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, cut, details, take, until
from tests.spoke.outboxes.rig import KEY, OTHER_KEY, a_scripted_hub, drain, fill, logged, offline, online

MIB = 1024 * 1024


def allowing(*topics):
    return {"default": ["till"], "scopes": {"till": {"publish": ["sales.end", *topics], "subscribe": [">"]}}}


def allow(hub, *topics):
    hub.reload(HubConfig(open=True, http="", data=hub.config.data, access=allowing(*topics)))


async def test_an_event_keeps_its_options_and_the_time_of_add(hub, path):
    class Tracing:
        def outgoing(self, message):
            message.headers["trace"] = message.name

    before = time.time()
    async with Spoke(secret=KEY, middleware=[Tracing()]).outbox(path) as outbox:
        outbox.add("sales.a", {"item": "café }"}, id="sale-1", key="basket", headers={"shift": "late"})
    after = time.time()
    await drain(hub.ticket, path)
    [event] = await logged(hub.ticket)
    assert (event.detail, event.id, event.meta["key"]) == ({"item": "café }"}, "sale-1", "basket")
    assert event.headers == {"shift": "late", "trace": "sales.a"}
    assert before - 0.001 <= event.timestamp <= after


async def test_the_order_holds_across_runs_topics_and_a_clock_at_1970(hub, path):
    class UnsetClock(SystemClock):
        time = staticmethod(lambda: 5.0)

    for run, clock in enumerate([None, UnsetClock(), None]):
        async with Spoke(secret=KEY, clock=clock).outbox(path) as outbox:
            for sale in range(10 * run, 10 * run + 10):
                outbox.add(f"sales.{sale % 3}", sale)
    async with connect(hub.ticket) as office, office.subscribe("sales.*") as live:
        await live.settle(TIMEOUT)
        assert (await drain(hub.ticket, path)).events == 0
        assert sorted(details(await take(live, 30))) == list(range(30))
        assert await live.settle(TIMEOUT) == "complete"
    events = await logged(hub.ticket)
    assert details(events) == list(range(30))
    assert events[10].timestamp == 5.0


async def test_a_restored_file_repeats_nothing_and_its_new_events_arrive(hub, path):
    await fill(path, [0, 1])
    backup = path.read_bytes()
    await fill(path, [2])
    await drain(hub.ticket, path)
    path.write_bytes(backup)
    await fill(path, [3, 4])
    assert (await drain(hub.ticket, path)).events == 0
    assert details(await logged(hub.ticket)) == list(range(5))


async def test_events_of_another_key_stay_until_they_are_adopted(hub, path, caplog):
    await fill(path, ["old 1", "old 2"], key=OTHER_KEY)
    await fill(path, ["own"])
    backlog = await drain(hub.ticket, path)
    assert (backlog.events, backlog.foreign_events) == (0, 2)
    assert "2 events of another key" in caplog.text
    copy = shutil.copy(path, path.with_name("copy.db"))
    for file in path, copy:
        assert (await drain(hub.ticket, file, adopt=True)).foreign_events == 0
    events = await logged(hub.ticket)
    assert details(events) == ["own", "old 1", "old 2"]
    assert len({event.author for event in events}) == 1


async def test_publish_and_two_outboxes_share_a_topic_through_reconnects(hub, path):
    async with online(hub.ticket, path) as (spoke, first), spoke.outbox(path.with_name("second.db")) as second:
        for sale in range(12):
            first.add("sales.a", sale, id="first")
            second.add("sales.a", sale, id="second")
            await spoke.publish("sales.a", sale, id="published", confirm=True)
            if sale % 4 == 0:
                cut(hub, "till")
        await asyncio.gather(first.flush(), second.flush())
    events = await logged(hub.ticket)
    for source in "first", "second", "published":
        assert [event.detail for event in events if event.id == source] == list(range(12))


async def test_a_denied_topic_blocks_no_other_and_follows_when_it_is_allowed(hub, path):
    allow(hub, "sales.a")
    await fill(path, [2, 3], "sales.b")
    await fill(path, [0, 1])
    async with online(hub.ticket, path) as (spoke, outbox):
        with pytest.raises(AccessDenied, match=r"sales\.b"):
            await outbox.flush()
        assert (outbox.backlog().events, list(outbox.backlog().refused)) == (2, ["sales.b"])
        await spoke.flush()
        allow(hub, "sales.*")
        await until(lambda: not outbox.backlog().events)
    assert details(await logged(hub.ticket)) == [0, 1, 2, 3]


async def test_events_that_are_denied_on_their_way_are_sent_again_in_a_new_sequence(hub, path):
    async with online(hub.ticket, path) as (_, outbox):
        outbox.add("sales.a", 0)
        await outbox.flush()
        allow(hub)
        outbox.add("sales.a", 1)
        outbox.add("sales.a", 2)
        with pytest.raises(AccessDenied):
            await outbox.flush()
        outbox.add("sales.a", 3)
        allow(hub, "sales.a")
        await until(lambda: not outbox.backlog().events)
    assert [(event.detail, event.seq) for event in await logged(hub.ticket)] == [(0, 1), (1, 1), (2, 2), (3, 1)]


async def test_a_device_that_crashes_before_it_reads_a_denial_loses_nothing(hub, path):
    """A raw peer plays the run that crashes. The permission ends and returns while its events are on their way."""
    await fill(path, [0, 1, 2])
    with closing(sqlite3.connect(path)) as database:
        accepted, denied, following = map(Row._make, database.execute("select * from events"))
    async with a_peer(hub.ticket, hello=False, secret=KEY) as run:
        run.send("hub.register", {"operations": [], "protocol": 1, "capabilities": ["topic.ack", "topic.rewind"]})
        run.send_frames(accepted.frame())
        await run.receive("topic.ack")
        allow(hub)
        run.send_frames(denied.frame())
        await run.receive("hub.error", code="ACCESS_DENIED")
        allow(hub, "sales.a")
        run.send_frames(following.frame())
        run.send("other.topic", None)
        await run.receive("hub.error", about="other.topic")
    await drain(hub.ticket, path)
    assert details(await logged(hub.ticket)) == [0, 1, 2]


async def test_only_a_refused_topic_can_be_discarded(hub, path):
    allow(hub, "sales.a")
    await fill(path, [1, 2], "slaes.a")
    async with online(hub.ticket, path) as (_, outbox):
        await until(lambda: outbox.backlog().refused)
        outbox.add("sales.a", 0)
        assert outbox.discard_refused("sales.a") == 0
        assert outbox.discard_refused("slaes.a") == 2
        await outbox.flush()
    assert details(await logged(hub.ticket)) == [0]


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_an_oversized_event_holds_its_topic_until_it_is_discarded(tmp_path, path, carrier):
    await fill(path, [0, "x" * 100_000, 2])
    await fill(path, [1], "sales.b")
    async with (
        a_hub(data=tmp_path / "hub", limits={"max_frame_bytes": 65_536}) as hub,
        connect(hub.ticket) as office,
        office.subscribe("sales.a", carrier=carrier, since="start") as live,
        online(hub.ticket, path) as (_, outbox),
    ):
        with pytest.raises(EventTooLarge, match="discard_refused"):
            await outbox.flush()
        with pytest.raises(EventTooLarge):
            outbox.add("sales.b", "x" * 100_000)
        assert outbox.discard_refused("sales.a") == 1
        await outbox.flush()
        assert details(await logged(hub.ticket)) == [0, 1, 2]
        assert details(await take(live, 2)) == [0, 2]
        assert str(await live.settle(TIMEOUT)).startswith("lost")


@pytest.mark.slow
async def test_a_topic_that_a_full_store_holds_back_is_passed_and_loses_nothing(tmp_path, path, monkeypatch):
    monkeypatch.setattr(outbox_queue, "STALL_TIMEOUT", 0.2)
    await fill(path, ([sale, "x" * 30_000] for sale in range(60)), "jobs")
    await fill(path, ["passes"])
    rules = {"retention": {"jobs": {"until_acked": True, "events": 10}}}
    async with (
        a_hub(data=tmp_path / "hub", topics=rules, store={"waiting_bytes": MIB}) as hub,
        connect(hub.ticket) as office,
        office.subscribe("sales.a", since="start") as sales,
        online(hub.ticket, path) as (spoke, outbox),
    ):
        await spoke.publish("other", confirm=True)  # the spoke then takes a round trip to echo a rewind
        assert details(await take(sales, 1)) == ["passes"]
        await until(lambda: MetricValues(hub)("store_turned_away_total"))
        async with office.subscribe("jobs", group="workers", since="start", in_order=True) as jobs:
            assert [event.detail[0] for event in await take(jobs, 60)] == list(range(60))
        await outbox.flush()


@pytest.mark.slow
async def test_many_waiting_topics_are_passed_but_not_by_an_event_with_one_of_their_keys(tmp_path, path, monkeypatch):
    monkeypatch.setattr(outbox_queue, "STALL_TIMEOUT", 0.2)
    monkeypatch.setattr(outbox_window, "MAX_BYTES", 32 * 1024)  # as on a slow line: most jobs stay in the file
    async with offline(path) as outbox:
        for job in range(90):
            outbox.add(f"jobs.{job % 3}", [job, "x" * 3_000], key=f"basket-{job}")
        outbox.add("sales.a", "follows", key="basket-89")
        outbox.add("sales.b", "passes", key="another basket")
    rules = {"retention": {"jobs.*": {"until_acked": True, "events": 2}}}
    async with (
        a_hub(data=tmp_path / "hub", topics=rules) as hub,
        connect(hub.ticket) as office,
        online(hub.ticket, path) as (_, outbox),
    ):
        async with office.subscribe("sales.b", since="start") as sales:
            await take(sales, 1)
        assert details(await logged(hub.ticket)) == ["passes"]
        with pytest.raises(CallTimeout, match="until_acked"):
            await outbox.flush(0.01)
        async with office.subscribe("jobs.*", group="workers", since="start") as jobs:
            await take(jobs, 90)
        await outbox.flush()
        assert details(await logged(hub.ticket)) == ["passes", "follows"]


async def test_an_outbox_works_while_the_programs_jobs_occupy_the_default_executor(hub, path):
    loop = asyncio.get_running_loop()
    async with connect(hub.ticket, secret=KEY) as spoke, asyncio.timeout(TIMEOUT):
        loop.set_default_executor(ThreadPoolExecutor(1))
        ended = threading.Event()
        job = loop.run_in_executor(None, ended.wait, 2 * TIMEOUT)
        try:
            async with spoke.outbox(path) as outbox:
                outbox.add("sales.a", 0)
                await outbox.flush()
        finally:
            ended.set()
            await job


async def test_a_sequence_continues_at_a_hub_that_has_never_seen_it(hub, path):
    spoke = Spoke(secret=KEY)
    async with spoke.outbox(path) as outbox:
        async with a_hub(store={"engine": "memory"}) as first, spoke.running(first.ticket):
            outbox.add("sales.a", 0)
            await outbox.flush()
        outbox.add("sales.a", 1)
        with pytest.raises(Closed, match="keeps its events"):
            await outbox.flush()
        async with spoke.running(hub.ticket):
            await outbox.flush()
    assert details(await logged(hub.ticket)) == [1]


async def test_a_repair_request_gets_the_events_and_only_deleted_ones_are_called_lost(path):
    await fill(path, range(3))
    spoke = Spoke(secret=KEY, options=SpokeOptions(accept=True, bind="127.0.0.1:0"))
    async with spoke.outbox(path) as outbox, a_scripted_hub(spoke) as hub:
        head = await hub.receive("topic.head", seq=0)
        sequence = {"topic": "sales.a", "epoch": head["epoch"]}
        hub.send("topic.ack", sequence | {"seq": 1})
        assert [await hub.receive("sales.a") for _ in range(2)] == [1, 2]
        hub.send("topic.repair", Repair("sales.a", spoke.node_id, head["epoch"], 1, 3).to_json())
        assert await hub.receive("topic.lost") == Repair("sales.a", spoke.node_id, head["epoch"], 1, 1).to_json()
        await hub.receive("topic.head", seq=1)
        hub.send("topic.ack", sequence | {"seq": 1})
        assert [await hub.receive("sales.a") for _ in range(2)] == [1, 2]
        assert outbox.backlog().events == 2


async def test_a_gap_in_the_file_is_announced_before_the_events_behind_it(path):
    """A hub on a shared log would wait for the missing event."""
    await fill(path, range(3))
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("delete from events where seq = 2")
    spoke = Spoke(secret=KEY, options=SpokeOptions(accept=True, bind="127.0.0.1:0"))
    async with spoke.outbox(path), a_scripted_hub(spoke) as hub:
        sequence = {"topic": "sales.a", "epoch": (await hub.receive("topic.head"))["epoch"]}
        hub.send("topic.ack", sequence | {"seq": 0})
        assert await hub.receive("sales.a") == 0
        hub.send("topic.ack", sequence | {"seq": 1})
        await hub.receive("topic.head", first=3)
        hub.send("topic.ack", sequence | {"seq": 1})
        assert await hub.receive("sales.a") == 2


async def test_after_a_rewind_no_event_precedes_the_echo(path):
    await fill(path, ["stored"])
    spoke = Spoke(secret=KEY, options=SpokeOptions(accept=True, bind="127.0.0.1:0"))
    async with spoke.outbox(path), a_scripted_hub(spoke) as hub:
        answer = {"topic": "sales.a", "epoch": (await hub.receive("topic.head"))["epoch"], "seq": 0}
        hub.send("topic.ack", answer)
        await hub.receive("sales.a")
        published = await spoke.publish("other")
        hub.send("topic.rewind", {})
        hub.send("topic.ack", answer)
        await hub.receive("topic.head", topic="other")
        hub.send("topic.ack", {"topic": "other", "epoch": published.epoch, "seq": 1})
        await until(lambda: {"topic.rewind", "sales.a"} <= {message["type"] for message in hub.received})
        types = [message["type"] for message in hub.received]
        assert types.index("topic.rewind") < min(types.index("topic.head"), types.index("sales.a"))


async def test_a_hub_that_acknowledges_nothing_is_sent_nothing(path):
    await fill(path, [0])
    spoke = Spoke(secret=KEY, options=SpokeOptions(accept=True, bind="127.0.0.1:0"))
    async with spoke.outbox(path) as outbox, a_scripted_hub(spoke, capabilities=[]):
        with pytest.raises(OutboxError, match="only the base protocol"):
            await outbox.flush()
        assert outbox.backlog().events == 1


async def test_a_plain_handler_adds_to_the_outbox_of_the_lifespan(hub, path):
    @asynccontextmanager
    async def lifespan(app):
        async with app.outbox(path) as app.sales:
            yield

    app = Spoke(secret=KEY, lifespan=lifespan)

    @app.operation
    def sell(sale: int) -> None:
        app.sales.add("sales.a", sale)

    async with app.running(hub.ticket), connect(hub.ticket) as cashier:
        await asyncio.gather(*(cashier.call("sell", {"sale": sale}) for sale in range(20)))
        await until(lambda: not app.sales.backlog().events)
    assert sorted(details(await logged(hub.ticket))) == list(range(20))


async def test_a_client_adds_before_its_hub_exists(hub, path, tmp_path):
    def sell():
        with Client(f"@{tmp_path}/ticket", secret=KEY, options=FAST) as client:
            outbox = client.outbox(path)
            outbox.add("sales.a", 0)
            with pytest.raises(CallTimeout, match="1 event"):
                outbox.flush(0.01)
            (tmp_path / "ticket").write_text(hub.ticket)
            outbox.flush()
        with pytest.raises(Closed):
            outbox.add("sales.a", "late")
        outbox.close()
        with Client(hub.ticket, secret=KEY) as client, client.outbox(path) as outbox:
            outbox.add("sales.a", 1)

    await asyncio.to_thread(sell)
    assert details(await logged(hub.ticket)) == [0, 1]


async def test_a_key_that_changes_after_the_opening_sends_nothing(hub, path):
    spoke = Spoke(secret=KEY)
    async with spoke.outbox(path) as outbox:
        outbox.add("sales.a", 0)
        spoke.configure(secret=OTHER_KEY)
        async with spoke.running(hub.ticket):
            with pytest.raises(OutboxError, match="key has changed"):
                await outbox.flush()
    assert await logged(hub.ticket) == []


async def test_an_empty_outbox_is_flushed_without_a_hub(path):
    async with offline(path) as outbox:
        await outbox.flush(0)


async def test_the_metrics_show_the_backlog(hub, path):
    def gauges(*names):
        return [registry.get_sample_value(f"broker_spoke_outbox_{name}") for name in names]

    allow(hub)
    await fill(path, range(3), key=OTHER_KEY)
    await fill(path, range(2))
    registry = CollectorRegistry()
    async with connect(hub.ticket, secret=KEY) as spoke:
        spoke.export_metrics(registry)
        assert gauges("events") == [None]
        async with spoke.outbox(path, max_bytes=MIB) as outbox:
            await until(lambda: outbox.backlog().refused)
            assert gauges("events", "foreign_events", "refused_topics") == [2, 3, 1]
            assert gauges("bytes", "limit_bytes") == [path.stat().st_size, MIB]


async def test_a_hub_without_a_store_is_sent_nothing_until_it_has_one(hub, path, caplog):
    await fill(path, [0, 1])
    registry = CollectorRegistry()
    spoke = Spoke(secret=KEY)
    spoke.export_metrics(registry)
    async with spoke.outbox(path) as outbox:
        async with a_hub() as forgetful, spoke.running(forgetful.ticket):
            for _ in range(2):
                with pytest.raises(OutboxError, match="has no store"):
                    await outbox.flush(TIMEOUT)
                outbox.add("sales.a", outbox.backlog().events)
            assert "--data" in outbox.backlog().refused["sales.a"]
            assert registry.get_sample_value("broker_spoke_outbox_refused_topics") == 1
            await spoke.publish("sales.a", "published", confirm=True)
            async with spoke.subscribe("sales.a", since="start") as events:
                assert details(await take(events, 1)) == ["published"]
        assert caplog.text.count("sales.a: the hub has no store") == 1
        async with spoke.running(hub.ticket):
            await outbox.flush(TIMEOUT)
    assert details(await logged(hub.ticket)) == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("config", "refused"),
    [
        ({"store": {"engine": "memory"}}, set()),
        ({"topics": {"retention": {"sales.a": False}}}, {"sales.b"}),
        ({"topics": {"retention": {"sales.*": {"events": 10}}}}, {"sales.a", "sales.b"}),
    ],
    ids=["the memory engine", "an excluded topic", "a rule without a store"],
)
async def test_only_the_hubs_config_lets_an_outbox_do_without_a_store(path, config, refused):
    await fill(path, [0])
    await fill(path, [1], "sales.b")
    async with a_hub(**config) as hub, online(hub.ticket, path) as (_, outbox):
        with suppress(OutboxError):
            await outbox.flush(TIMEOUT)
        assert (set(outbox.backlog().refused), outbox.backlog().events) == (refused, len(refused))


async def test_the_hub_of_a_test_takes_the_events(path):
    async with testing.in_memory() as hub:
        await fill(path, [0])
        assert (await drain(hub.ticket, path)).events == 0
