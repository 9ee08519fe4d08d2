"""A job is acknowledged only after the hub has acknowledged the events that it has published."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import Context, copy_context
from threading import Thread

import pytest

from broker import Client, connect
from broker.errors import AccessDenied, CallTimeout
from broker.protocol.topics.publication import MAX_UNACKED_EVENTS
from broker.runtime import owner_loop
from broker.spoke.groups import subscription
from broker.spoke.topics import deferred
from tests.groups.rig import handle, idle, join, publish, row, stage, working
from tests.rig import FAST, TIMEOUT, MetricValues, cut, details, take, until

ONLY_JOBS = {"default": ["all"], "scopes": {"all": {"publish": ["jobs"], "subscribe": [">"], "consume": ["*"]}}}


def limited(**events):
    return {"retention": {topic: {"until_acked": True, "events": count} for topic, count in events.items()}}


@asynccontextmanager
async def results_wait():
    """Yield a hub that makes the topic ``results`` wait until `read_results`, and its administrator."""
    async with stage(topics=limited(results=1)) as (hub, admin):
        await publish(admin, ["fills the topic"], "results")
        yield hub, admin


async def read_results(spoke, count):
    async with spoke.subscribe("results", group="readers", since="start") as events:
        return details(await take(events, 1 + count))[1:]


def unfinished(hub):
    return row(hub)["waiting"] + row(hub)["out"]


async def in_handler(spoke, events, done):
    async def work(event):
        await spoke.publish("results", event.detail)
        done.append(event.detail)

    await events.handle(work)


async def in_child_task(spoke, events, done):
    async def work(event):
        await asyncio.gather(spoke.publish("results", event.detail))
        done.append(event.detail)

    await events.handle(work)


async def in_thread(spoke, events, done):
    def work(event):
        asyncio.run(spoke.publish("results", event.detail))
        done.append(event.detail)

    await events.handle(work)


async def in_loop(spoke, events, done):
    async for event in events:
        await spoke.publish("results", event.detail)
        done.append(event.detail)


async def after_wait_for(spoke, events, done):
    while True:
        event = await asyncio.wait_for(anext(events), TIMEOUT)
        await spoke.publish("results", event.detail)
        done.append(event.detail)


@asynccontextmanager
async def member(hub, way, publishing=None):
    """Run a member with a concurrency of 1, and yield it with the list of the jobs whose work is done."""
    done = []
    async with connect(hub.ticket, name="worker", options=FAST) as spoke, spoke.subscribe("jobs", group="w") as events:
        task = asyncio.create_task(way(publishing or spoke, events, done))
        try:
            yield events, done
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.mark.parametrize("way", [in_handler, in_child_task, in_thread, in_loop, after_wait_for])
async def test_jobs_wait_for_their_results_and_the_next_ones_start_meanwhile(way):
    async with results_wait() as (hub, admin), member(hub, way) as (events, done):
        await publish(admin, range(5))
        await until(lambda: len(done) == 5)
        await events.stored(TIMEOUT)
        assert unfinished(hub) == 5
        assert await read_results(admin, 5) == done == list(range(5))
        await idle(hub)


async def test_a_job_waits_for_what_it_has_published_through_another_spoke():
    async with (
        results_wait() as (other, admin),
        stage() as (hub, boss),
        member(hub, in_handler, admin) as (events, done),
    ):
        await publish(boss, [0, 1])
        await until(lambda: len(done) == 2)
        await events.stored(TIMEOUT)
        assert unfinished(hub) == 2
        async with connect(other.ticket) as reader:
            await read_results(reader, 2)
        await idle(hub)


async def test_a_job_waits_for_what_its_thread_has_queued_for_a_blocked_loop(monkeypatch):
    async def block_the_loop(spoke, events, done):
        async for event in events:
            thread = Thread(target=copy_context().run, args=(asyncio.run, spoke.publish("results", event.detail)))
            thread.start()
            thread.join()
            done.append(event.detail)

    monkeypatch.setattr(deferred, "DEFER_AFTER", 0)
    monkeypatch.setattr(owner_loop, "CHECK_INTERVAL", 0.01)
    async with results_wait() as (hub, admin), member(hub, block_the_loop) as (events, done):
        await publish(admin, range(2))
        await until(lambda: len(done) == 2)
        await events.stored(TIMEOUT)
        assert unfinished(hub) == 2
        assert await read_results(admin, 2) == [0, 1]
        await idle(hub)


async def test_a_job_keeps_its_key_until_its_result_is_stored():
    async with results_wait() as (hub, admin), member(hub, in_handler) as (_, done):
        await publish(admin, ["first", "second"], key="a")
        await publish(admin, ["other"], key="b")
        await until(lambda: "other" in done)
        assert done == ["first", "other"]
        assert await read_results(admin, 3) == ["first", "other", "second"]


async def test_a_job_and_its_result_outlast_a_reconnect():
    async with results_wait() as (hub, admin), member(hub, in_handler) as (_, done):
        await publish(admin, [0, 1])
        await until(lambda: len(done) == 2)
        cut(hub, "worker")
        assert await read_results(admin, 2) == [0, 1]
        await idle(hub)
        assert done == [0, 1]


@pytest.mark.slow
async def test_waiting_jobs_stay_with_their_member_through_a_restart_of_the_hub(tmp_path):
    config = {"data": tmp_path, "topics": limited(results=1)}
    async with AsyncExitStack() as first, AsyncExitStack() as members:
        hub, admin = await first.enter_async_context(stage(**config))
        await publish(admin, ["fills the topic"], "results")
        events, done = await members.enter_async_context(member(hub, in_handler))
        await publish(admin, range(3))
        await until(lambda: len(done) == 3)
        await first.aclose()
        async with stage(**config) as (hub, admin):
            await events.stored(TIMEOUT)
            assert await read_results(admin, 3) == [0, 1, 2]
            await idle(hub)
            await members.aclose()
    assert done == [0, 1, 2]


async def test_a_job_that_has_timed_out_is_retried_although_it_publishes_later():
    async with stage() as (_, admin), admin.subscribe("jobs", group="w", timeout=0.05) as events:
        await publish(admin, [0])
        await anext(events)
        await until(lambda: admin.counts()["group_errors"])
        await admin.publish("results", 0)
        assert (await anext(events)).tries == 1


async def test_ack_waits_for_the_result():
    async with results_wait() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        await publish(admin, [0])
        event = await anext(events)
        await admin.publish("results", 0)
        with pytest.raises(CallTimeout, match="the job has published"):
            await event.ack(0.05)
        await events.stored(TIMEOUT)
        assert unfinished(hub) == 1
        await asyncio.gather(event.ack(), read_results(admin, 1))
        assert unfinished(hub) == 0


async def test_a_job_whose_result_never_arrives_goes_to_another_member(monkeypatch):
    monkeypatch.setattr(subscription, "LEAVE_TIMEOUT", 0.05)
    async with results_wait() as (hub, admin):
        async with working(hub, lambda event: app.publish("results", event.detail)) as app:
            await publish(admin, [0])
            await until(lambda: app.counts()["published"])
            await app.close(0.1)
        [event] = await handle(admin, 1)
        assert (event.redelivered, event.tries) == (True, 0)


async def test_a_member_that_leaves_waits_for_the_results_on_their_way(tmp_path):
    async with stage(data=tmp_path) as (hub, admin):
        async with admin.subscribe("jobs", group="w") as events:
            await publish(admin, [0])
            await anext(events)
            await admin.publish("results", 0)
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(events)
        assert unfinished(hub) == 0


async def test_a_drain_waits_for_results_for_longer_than_a_close(monkeypatch):
    monkeypatch.setattr(subscription, "LEAVE_TIMEOUT", 0)
    async with results_wait() as (hub, admin), member(hub, in_handler) as (events, done):
        await publish(admin, [0])
        await until(lambda: done)
        assert await asyncio.gather(events.drain(TIMEOUT), read_results(admin, 1)) == [0, [0]]
        await idle(hub)


async def test_a_blocking_client_has_its_result_stored_before_its_next_read():
    def work(ticket):
        with Client(ticket) as client, client.subscribe("jobs", group="w", since="start") as events:
            client.publish("jobs", 0)
            client.publish("results", events.get(TIMEOUT).detail)
            events.get(0)

    async with results_wait() as (hub, admin):
        worker = asyncio.create_task(asyncio.to_thread(work, hub.ticket))
        await until(lambda: row(hub).get("out"))
        assert await read_results(admin, 1) == [0]
        await worker
        await idle(hub)


async def test_another_tasks_waiting_events_hold_no_job():
    async def work(event):
        started.set()
        await go.wait()
        await app.publish("other", event.detail)

    started, go = asyncio.Event(), asyncio.Event()
    async with results_wait() as (hub, admin), working(hub, work) as app:
        await app.publish("results", "before the job")
        await publish(admin, range(3))
        await started.wait()
        await app.publish("results", "during the job")
        go.set()
        await idle(hub)
        assert await read_results(admin, 2) == ["before the job", "during the job"]


@pytest.mark.parametrize("way", [in_handler, in_thread, in_loop])
async def test_a_refused_result_fails_the_attempt(way, caplog):
    async with (
        stage(access=ONLY_JOBS, groups={"max_attempts": 1}) as (hub, admin),
        member(hub, way),
        admin.subscribe("hub.dead.w", since="start") as letters,
    ):
        await publish(admin, [0])
        [letter] = await take(letters, 1)
    assert "AccessDenied" in letter.meta["dead"]["why"]
    assert "the hub lacks its result" in caplog.text


async def test_ack_raises_the_refusal_of_a_result():
    async with stage(access=ONLY_JOBS) as (hub, _), connect(hub.ticket) as spoke:
        async with spoke.subscribe("jobs", group="w") as events:
            await publish(spoke, [0])
            event = await anext(events)
            await spoke.publish("results", 0)
            with pytest.raises(AccessDenied, match="results"):
                await event.ack()
            assert (await anext(events)).tries == 1
        await spoke.flush()  # the refusal is reported once


async def test_a_handler_that_has_caught_the_refusal_decides_itself():
    async def work(event):
        tries.append(event.tries)
        await app.publish("results", event.detail)
        with pytest.raises(AccessDenied):
            await app.flush()

    tries = []
    async with stage(access=ONLY_JOBS) as (hub, admin), working(hub, work) as app:
        await publish(admin, [0])
        await until(lambda: tries)
        await idle(hub)
    assert tries == [0]


@pytest.mark.parametrize("confirm", [False, True])
async def test_a_handler_publishes_to_its_own_full_topic(tmp_path, confirm):
    async def work(event):
        for _ in range(2 if event.detail else 0):
            await app.publish("jobs", event.detail - 1, confirm=confirm)
        done.append(event.detail)

    done = []
    async with stage(data=tmp_path, topics=limited(jobs=1)) as (hub, admin), working(hub, work) as app:
        await publish(admin, [3])
        await until(lambda: len(done) == 15)
        await idle(hub)


async def test_a_blocking_loop_publishes_to_its_own_full_topic():
    def work(ticket):
        with Client(ticket) as client, client.subscribe("jobs", group="w") as events:
            client.publish("jobs", 2)
            while left := events.get(TIMEOUT).detail:
                client.publish("jobs", left - 1)

    async with stage(topics=limited(jobs=1)) as (hub, _):
        await asyncio.to_thread(work, hub.ticket)


async def test_only_a_jobs_own_events_may_exceed_the_limit():
    async with stage(topics=limited(jobs=1)) as (_, admin), admin.subscribe("jobs", group="w") as events:
        await publish(admin, [0])
        await anext(events)
        await admin.publish("jobs", "of the job", confirm=True, timeout=TIMEOUT)
        other = asyncio.create_task(admin.publish("jobs", "other", confirm=True, timeout=0.1), context=Context())
        with pytest.raises(CallTimeout):
            await other
        await take(events, 2)


@pytest.mark.slow
async def test_a_result_behind_a_waiting_job_of_its_key_is_stored():
    async def work(event):
        await queued.wait()
        await app.publish("other", event.detail, key="a")

    queued = asyncio.Event()
    async with stage(topics=limited(jobs=1)) as (hub, _), working(hub, work) as app:
        for job in range(2):
            await app.publish("jobs", job, key="a")
        queued.set()
        async with app.subscribe("other", since="start") as results:
            assert details(await take(results, 2)) == [0, 1]
        await idle(hub)


@pytest.mark.slow
async def test_a_job_stores_more_in_its_own_full_topic_than_a_send_buffer_holds():
    async with stage(topics=limited(jobs=1)) as (hub, admin), admin.subscribe("jobs", group="w") as events:
        await publish(admin, ["first"])
        job = await anext(events)
        for number in range(count := 2 * MAX_UNACKED_EVENTS + 1):
            await admin.publish("jobs", number, timeout=TIMEOUT)
        await job.ack(TIMEOUT)
        assert hub.router.store.topics["jobs"].stored == 1 + count


async def test_a_publisher_that_may_join_no_group_cannot_lift_a_rules_limit():
    access = {"default": ["till"], "scopes": {"till": {"publish": ["jobs"], "subscribe": ["jobs"]}}}
    async with (
        stage(topics=limited(jobs=1), access=access) as (hub, admin),
        connect(hub.ticket, leave_timeout=0) as till,
        admin.subscribe("jobs", group="w") as events,
    ):
        await publish(admin, ["first"])
        await anext(events)
        await till.publish("jobs", "sent as a result of that job")
        await until(lambda: MetricValues(hub)("store_blocked_publishers"))
        with pytest.raises(CallTimeout):
            await till.flush(0.1)
        assert hub.router.store.topics["jobs"].next == 1


@pytest.mark.slow
@pytest.mark.parametrize("confirm", [False, True])
async def test_a_pipeline_goes_on_when_its_first_topic_has_filled_the_store(tmp_path, confirm):
    async def work(event):
        await app.publish("done", event.detail[0], confirm=confirm)

    retention = {topic: {"until_acked": True} for topic in ("jobs", "done")}
    async with stage(data=tmp_path, topics={"retention": retention}, store={"bytes": 2**20}) as (hub, admin):
        await join(admin)
        for job in range(100):
            await admin.publish("jobs", [job, "x" * 20_000])
        await until(lambda: MetricValues(hub)("store_blocked_publishers"))
        async with working(hub, work) as app, admin.subscribe("done", group="next", since="start") as results:
            assert details(await take(results, 100)) == list(range(100))
