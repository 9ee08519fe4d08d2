"""``publish(confirm=True)`` waits for the outcome of its own event, and of no other."""

import asyncio

import pytest

from broker import Spoke
from broker.errors import AccessDenied, CallTimeout, Closed, EventTooLarge
from tests.rig import FAST, TIMEOUT, a_hub, cut, details, not_reading, spokes, take, until
from tests.spoke.topics.rig import grant_all, restricted


@pytest.mark.parametrize("carrier", ["auto", "stream", "gossip"])
async def test_confirmations_are_pending_together_and_end_with_the_acknowledgement(carrier):
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (spoke,):
        await spoke.publish("a", "first", carrier=carrier, confirm=True)
        assert spoke.carrier("a") == ("gossip" if carrier == "gossip" else "stream")
        with not_reading(spoke):
            waiting = [asyncio.create_task(spoke.publish("a", n, carrier=carrier, confirm=True)) for n in range(50)]
            await until(lambda: spoke.counts()["published"] == 51)
            assert not any(task.done() for task in waiting)
        assert [event.seq for event in await asyncio.gather(*waiting)] == list(range(2, 52))


async def test_a_confirmed_refusal_is_raised_once_to_its_caller():
    async with restricted() as (hub, spoke), spokes(hub.ticket, "sub") as (sub,), sub.subscribe("no.a") as events:
        await events.settle()
        topics = ["no.a", "ok.a", "no.a", "ok.b"]
        outcomes = await asyncio.gather(*(spoke.publish(one, confirm=True) for one in topics), return_exceptions=True)
        assert [isinstance(one, AccessDenied) for one in outcomes] == [True, False, True, False]
        await spoke.flush()
        grant_all(hub, spoke)
        cut(hub, "pub")
        await until(lambda: spoke.counts()["connects"] == 2)
        await spoke.publish("no.a", "permitted", confirm=True)
        assert details(await take(events, 1)) == ["permitted"]


async def test_the_refusals_of_other_events_are_left_for_flush():
    async with restricted() as (_, spoke):
        await spoke.publish("no.a", "unconfirmed")
        for _ in range(2):  # the first is sent, and the second finds the topic refused
            with pytest.raises(AccessDenied) as refusal:
                await spoke.publish("no.a", confirm=True)
            assert "not accepted" not in str(refusal.value)
        await spoke.publish("ok.a", confirm=True)
        with pytest.raises(AccessDenied, match=r"^1 event of no\.a"):
            await spoke.flush()


async def test_a_timed_out_event_is_still_sent_and_flush_reports_its_refusal():
    async with restricted() as (_, spoke):
        with not_reading(spoke), pytest.raises(CallTimeout, match="may still arrive"):
            await spoke.publish("no.a", confirm=True, timeout=0.01)
        with pytest.raises(AccessDenied, match=r"1 event of no\.a"):
            await spoke.flush()


async def test_a_confirmation_outlasts_a_reconnect_and_works_from_another_thread():
    async with a_hub() as hub, spokes(hub.ticket, "pub", "sub") as (spoke, sub), sub.subscribe("a") as events:
        await events.settle()
        cut(hub, "pub")
        published = await asyncio.to_thread(asyncio.run, spoke.publish("a", 1, confirm=True, timeout=TIMEOUT))
        assert (published.seq, spoke.counts()["connects"]) == (1, 2)
        assert details(await take(events, 1)) == [1]


async def test_an_event_that_is_too_large_for_the_hub_fails_alone():
    async with a_hub(limits={"max_frame_bytes": 65_536}) as hub:
        spoke = Spoke(options=FAST)
        spoke.start(hub.ticket)
        try:
            sent = (spoke.publish("a", detail, confirm=True) for detail in ("x" * 100_000, "small"))
            large, small = await asyncio.gather(*sent, return_exceptions=True)
            assert (type(large), small.seq) == (EventTooLarge, 2)
            await spoke.flush()
        finally:
            await spoke.close()


async def test_closing_ends_a_confirmation_and_datagrams_have_none():
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (spoke,):
        with pytest.raises(ValueError, match="does not acknowledge datagrams"):
            await spoke.publish("a", carrier="datagram", confirm=True)
        cut(hub, "pub")
        waiting = asyncio.create_task(spoke.publish("a", confirm=True))
        await asyncio.sleep(0)
        await spoke.close(0)
        with pytest.raises(Closed, match="may have arrived"):
            await waiting
