"""A subscription's queue is bounded in bytes, under every policy and however its events arrive."""

import asyncio
from dataclasses import replace

import pytest

from broker import Spoke
from broker.errors import SlowConsumer
from broker.protocol.topics.sequence import Sequences
from broker.spoke.topics.subscription import MIN_SPARE_BYTES
from tests.rig import FAST, TIMEOUT, a_hub, spokes, take, until

MIB = 1024 * 1024
SIZE = MIB // 2
PAYLOAD = "x" * SIZE
SMALL_QUEUE = replace(FAST, subscription_bytes=4 * MIB)
MAX_PAUSED = (4 * MIB + MIN_SPARE_BYTES) // SIZE + 1
"""Events in a paused queue whose sender does not stop."""


async def publish(spoke, count, **options):
    for _ in range(count):
        await spoke.publish("a", PAYLOAD, timeout=TIMEOUT, **options)
    await spoke.flush(TIMEOUT)


def numbers(events):
    return [event.seq for event in events]


@pytest.mark.slow
async def test_by_default_a_backlog_of_large_events_stays_at_the_hub(tmp_path):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "one") as (spoke,):
        await publish(spoke, 170)
        async with spoke.subscribe("a", since="start") as events:
            await until(lambda: events.paused or events.queued == 170)
            assert events.queued < 160
            assert numbers(await take(events, 170)) == list(range(1, 171))
            assert await events.settle(TIMEOUT) == "complete"


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_block_leaves_out_what_exceeds_the_limit_and_delivers_it_later(carrier):
    """The hub does not pause, because a second subscription to the topic keeps up."""
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "publisher", "subscriber", options=SMALL_QUEUE) as (publisher, subscriber),
        subscriber.subscribe("a", carrier=carrier) as slow,
        subscriber.subscribe("a", carrier=carrier) as fast,
    ):
        await asyncio.gather(slow.settle(TIMEOUT), fast.settle(TIMEOUT))
        for _ in range(60):  # one at a time: events that overtake another wait in a buffer with a limit of its own
            await asyncio.gather(publish(publisher, 1, carrier=carrier), take(fast, 1))
        assert subscriber.carrier("a") == carrier
        assert slow.queued <= MAX_PAUSED
        assert slow.verdict == "pending"
        assert numbers(await take(slow, 60)) == list(range(1, 61))


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["stream", "gossip"])
async def test_drop_oldest_keeps_the_newest_events_that_fit(carrier):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "publisher", "subscriber", options=SMALL_QUEUE) as (publisher, subscriber),
        subscriber.subscribe("a", policy="drop_oldest", carrier=carrier) as events,
    ):
        await events.settle(TIMEOUT)
        await publish(publisher, 12, carrier=carrier)
        assert await events.settle(TIMEOUT) == "lost([1, 5])"
        assert (events.dropped, numbers(await take(events, 7))) == (5, list(range(6, 13)))


async def test_disconnect_ends_the_subscription_at_the_limit():
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "one", options=SMALL_QUEUE) as (spoke,),
        spoke.subscribe("a", policy="disconnect") as events,
        spoke.subscribe("a", policy="drop_oldest") as other,
    ):
        await events.settle(TIMEOUT)
        await publish(spoke, 12)
        await other.settle(TIMEOUT)
        assert numbers(await take(events, 8)) == list(range(1, 9))
        with pytest.raises(SlowConsumer, match="8 events behind"):
            await take(events, 1)


@pytest.mark.parametrize("policy", ["block", "drop_oldest", "disconnect"])
async def test_an_event_larger_than_the_limit_is_delivered(policy):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "one", options=replace(FAST, subscription_bytes=1_000)) as (spoke,),
        spoke.subscribe("a", policy=policy) as events,
    ):
        await events.settle(TIMEOUT)
        for seq in (1, 2):
            await publish(spoke, 1)
            assert numbers(await take(events, 1)) == [seq]
        assert await events.settle(TIMEOUT) == "complete"


@pytest.mark.slow
async def test_a_slow_listener_pauses_the_hub():
    app, seen, go_on = Spoke("app", options=SMALL_QUEUE), [], asyncio.Event()

    @app.on("a")
    async def listener(event):
        await go_on.wait()
        seen.append(event.seq)

    async with a_hub() as hub, spokes(hub.ticket, "publisher") as (publisher,):
        app.start(hub.ticket)
        try:
            await until(lambda: hub.router.subscriptions.match("a"))
            await publish(publisher, 60)
            await until(lambda: hub.router.topics.by_name["a"].paused)
            assert app.counts()["received"] < 60
            go_on.set()
            await until(lambda: len(seen) == 60)
            assert seen == list(range(1, 61))
        finally:
            await app.close()


def test_events_behind_a_gap_are_bounded_in_bytes_and_the_rest_is_requested_again():
    sequences = Sequences("start", max_held_bytes=30, size_of=len)
    for first in (1, 11):  # the second round needs the capacity that the first has freed
        for seq in range(first + 1, first + 10):
            assert sequences.on_event("a", "p", "e", seq, "ten bytes.", 0.0) == []
        assert len(sequences.on_event("a", "p", "e", first, "ten bytes.", 0.0)) == 4
        assert [(repair.first, repair.last) for repair in sequences.due_repairs(0.0)] == [(first + 4, first + 9)]
        assert len(sequences.on_run("a", "p", "e", first + 4, ["ten bytes."] * 6, 0.0)) == 6
