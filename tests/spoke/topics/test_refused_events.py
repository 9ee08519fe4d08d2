"""An event that the hub refuses is reported once, to the caller that published it."""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker import Spoke, connect
from broker.errors import AccessDenied, EventTooLarge
from broker.spoke.topics import refusals
from tests.rig import FAST, a_hub, cut, details, spokes, take, until
from tests.spoke.topics.rig import ACCESS, grant_all, restricted


async def publish_allowed(spoke):
    """Publish and flush an allowed event. The hub has then answered all earlier ones."""
    await spoke.publish("ok.a", 0)
    await spoke.flush()


async def test_a_refusal_is_raised_once():
    async with restricted() as (_, spoke):
        await spoke.publish("no.a", 1)
        await spoke.publish("no.a", 2)
        await spoke.publish("no.b", 3)
        with pytest.raises(AccessDenied, match=r"2 events of no\.a .*\n1 event of no\.b"):
            await spoke.flush()
        await spoke.flush()
        await publish_allowed(spoke)


async def test_a_refusal_that_publish_reported_is_not_raised_again():
    async with restricted() as (_, spoke):
        await spoke.publish("no.a", 1)
        with pytest.raises(AccessDenied, match=r"earlier, \d+ events? of no\.a"):  # noqa: PT012
            while True:
                await spoke.call("hub.topics")
                await spoke.publish("no.a", 2)
        await spoke.flush()


async def test_publishing_works_once_it_is_permitted_and_reported_events_stay_dropped():
    async with restricted() as (hub, spoke), spokes(hub.ticket, "sub") as (sub,), sub.subscribe("no.a") as events:
        await events.settle()
        await spoke.publish("no.a", "refused")
        with pytest.raises(AccessDenied):
            await spoke.flush()
        with pytest.raises(AccessDenied):
            await spoke.publish("no.a", "refused too")
        grant_all(hub, spoke)
        await spoke.publish("no.a", "permitted")
        await spoke.flush()
        assert spoke.counts()["connects"] == 1
        cut(hub, "pub")
        await until(lambda: spoke.counts()["connects"] == 2)
        await spoke.publish("no.a", "last")
        assert details(await take(events, 2)) == ["permitted", "last"]
        assert await events.settle() == "complete"


async def test_an_unreported_event_is_tried_again_on_the_next_connection():
    async with restricted() as (hub, spoke), spokes(hub.ticket, "sub") as (sub,), sub.subscribe("no.a") as events:
        await events.settle()
        await spoke.publish("no.a", 1)
        await asyncio.create_task(publish_allowed(spoke))
        grant_all(hub, spoke)
        cut(hub, "pub")
        assert details(await take(events, 1)) == [1]
        await spoke.flush()


async def test_each_task_is_told_of_its_own_events_only():
    async with restricted() as (_, spoke):
        published, go = asyncio.Barrier(3), asyncio.Event()

        async def refused(count):
            for number in range(count):
                await spoke.publish("no.a", number)
            await published.wait()
            await go.wait()
            with pytest.raises(AccessDenied, match=f"^{count} events? "):
                await spoke.flush()
            await spoke.flush()

        tasks = [asyncio.create_task(refused(count)) for count in (2, 3)]
        await published.wait()
        await publish_allowed(spoke)
        go.set()
        await asyncio.gather(*tasks)


async def test_a_thread_is_told_of_its_own_events_across_event_loops():
    async with restricted() as (_, spoke):
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:

            def on(thread, coroutine):
                return asyncio.wrap_future(thread.submit(asyncio.run, coroutine))

            await on(first, spoke.publish("no.a", 1))
            await on(second, publish_allowed(spoke))
            await publish_allowed(spoke)
            with pytest.raises(AccessDenied):
                await on(first, spoke.flush())
            await on(first, spoke.flush())


async def test_events_of_ended_tasks_are_reported_to_the_flushes_that_wait_for_them():
    async with restricted() as (_, spoke):

        async def publish_in_a_subtask():
            await spoke.publish("ok.a", 0)
            await asyncio.create_task(spoke.publish("no.a", 1))
            with pytest.raises(AccessDenied):
                await spoke.flush()

        await asyncio.gather(publish_in_a_subtask(), publish_in_a_subtask())
        await spoke.flush()


async def test_a_task_that_only_flushes_is_told_of_the_events_of_others():
    published = asyncio.Event()

    async def flush_twice():
        await published.wait()
        with pytest.raises(AccessDenied):
            await spoke.flush()
        await spoke.flush()

    async with restricted() as (_, spoke):
        flusher = asyncio.create_task(flush_twice())
        await spoke.publish("no.a", 1)
        published.set()
        await flusher
        with pytest.raises(AccessDenied):
            await spoke.flush()


async def test_leaving_the_block_raises_an_unreported_refusal():
    with pytest.raises(AccessDenied, match=r"1 event of no\.a"):
        async with restricted() as (_, spoke):
            await spoke.publish("no.a", 1)


async def test_an_unreported_refusal_is_logged_and_hides_no_other_exception(caplog):
    with pytest.raises(KeyError):  # noqa: PT012
        async with restricted() as (_, spoke):
            await spoke.publish("no.a", 1)
            raise KeyError
    assert "no flush has reported these refused events: 1 event of no.a" in caplog.text


async def test_refusals_beyond_the_bound_are_still_counted(monkeypatch):
    monkeypatch.setattr(refusals, "MAX_REFUSALS", 3)
    async with restricted() as (_, spoke):
        for number in range(10):
            await spoke.publish(f"no.{number}", 1)
        with pytest.raises(AccessDenied, match="8 events of other topics"):
            await spoke.flush()


async def test_an_event_too_large_for_the_hub_is_reported_to_its_publisher():
    async with a_hub(limits={"max_frame_bytes": 65_536}) as hub:
        spoke = Spoke(options=FAST)
        spoke.start(hub.ticket)
        try:
            await spoke.publish("ok.a", "x" * 100_000)
            await asyncio.create_task(publish_allowed(spoke))
            with pytest.raises(EventTooLarge):
                await spoke.flush()
            await spoke.flush()
        finally:
            await spoke.close()


@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_a_topic_continues_after_its_permission_was_withdrawn_and_granted_again(carrier):
    async with (
        restricted() as (hub, spoke),
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe("no.a", carrier="stream") as events,
    ):
        await events.settle()
        grant_all(hub, spoke)
        await spoke.publish("no.a", "before", carrier=carrier)
        await spoke.flush()
        secret, _ = hub.router.admission.create_invite(("app",), 60)
        assert hub.router.admission.redeem(spoke.node_id, secret)
        await spoke.publish("no.a", "refused", carrier="stream")
        with pytest.raises(AccessDenied):
            await spoke.flush()
        grant_all(hub, spoke)
        await spoke.publish("no.a", "after")
        await spoke.flush()
        assert details(await take(events, 2)) == ["before", "after"]
        assert await events.settle() == "complete"


@pytest.mark.parametrize("on_another_loop", [False, True])
async def test_a_flush_in_a_child_task_acts_for_the_task_that_published(on_another_loop):
    """Up to Python 3.11, ``asyncio.wait_for`` runs its argument in such a task."""

    async def request(topic):
        await spoke.publish(topic, 1)
        await asyncio.create_task(spoke.flush())

    async def requests():
        return await asyncio.gather(request("ok.a"), request("no.a"), return_exceptions=True)

    async with restricted() as (_, spoke):
        permitted, refused = await (asyncio.to_thread(asyncio.run, requests()) if on_another_loop else requests())
    assert permitted is None
    assert isinstance(refused, AccessDenied)


@pytest.mark.parametrize(("status", "raised"), [(0, AccessDenied), (None, AccessDenied), (3, SystemExit)])
async def test_a_successful_exit_inside_the_block_raises_an_unreported_refusal(status, raised):
    with pytest.raises(raised):  # noqa: PT012
        async with a_hub(access=ACCESS) as hub, connect(hub.ticket) as spoke:
            await spoke.publish("no.a", 1)
            sys.exit(status)
