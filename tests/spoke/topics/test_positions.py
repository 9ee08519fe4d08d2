"""A consumer that resumes from saved positions gets each remaining event once, however often publishers restarted."""

from __future__ import annotations

import json
import os
import random

import pytest

from broker import connect
from broker.events import Event
from broker.protocol.topics.positions import ALL_NAMED, WATERMARKS_KEY
from tests.rig import TIMEOUT, a_hub, details, spokes, take
from tests.spoke.topics.rig import HUB, INCARNATION, A, E, FakeHub, T, read

B, F = "b" * 64, "1" * 16


def run(publisher, epoch, *numbers):
    return [Event(T, (publisher, epoch, seq), {"author": publisher, "epoch": epoch, "seq": seq}) for seq in numbers]


async def rest(positions, *runs):
    """Return what a new process receives from ``positions`` when all these runs are sent again."""
    hub = FakeHub()
    subscription = hub.subscribe(since=json.loads(json.dumps(positions)))
    for events in runs:
        hub.send(events)
    return [tuple(detail) for detail in await read(subscription)]


@pytest.mark.parametrize("seed", range(20))
async def test_positions_cover_exactly_the_events_read_despite_queued_and_missing_ones(seed):
    rng, hub = random.Random(seed), FakeHub()
    runs = [run(publisher, epoch, 1, 2, 3, 4) for publisher in (A, B) for epoch in (E, F, "2" * 16)]
    everything = [event for events in runs for event in events]
    subscription, taken = hub.subscribe(), []
    for event in rng.sample(everything, len(everything)):
        hub.send([event])
        if subscription.queued and rng.random() < 0.5:
            taken.append((await anext(subscription)).detail)
        assert sorted(taken + await rest(subscription.positions(), *runs)) == details(everything)


async def test_events_of_two_publishers_released_together_stay_in_separate_runs():
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(run(A, E, 2) + run(B, E, 2))
    while (due := subscription.next_due()) is not None:
        subscription.wanted(due + 1)
    assert subscription.positions()[T] == {A: (E, 1), B: (E, 1)}
    assert list(await anext(subscription.runs())) == run(A, E, 2)


async def test_earlier_epochs_are_left_out_once_a_watermark_covers_them():
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(run(A, E, 1, 2) + run(A, F, 1))
    await read(subscription)
    assert subscription.positions()[T] == {f"{A}/{E}": (E, 2), A: (F, 1)}
    hub.send_begin(mark=[INCARNATION, 2])
    assert subscription.positions()[T] == {A: (F, 1)}


async def test_the_hub_is_sent_one_epoch_per_publisher():
    hub = FakeHub()
    hub.subscribe(since={T: {f"{A}/{E}": (E, 2), A: (F, 1)}})
    assert hub.requested_since() == [{T: {A: (F, 1)}}]


async def consume(spoke, since, count):
    async with spoke.subscribe(T, since=since) as events:
        await events.settle(TIMEOUT)
        return details(await take(events, min(count, events.queued))), events.positions()


@pytest.mark.parametrize("marked", [False, True])
async def test_the_backlog_of_a_publisher_with_many_epochs_is_read_over_several_restarts(marked):
    secret = os.urandom(32)
    async with a_hub() as hub, spokes(hub.ticket, "reader") as (reader,):
        since = (await consume(reader, None, 0))[1] if marked else "start"
        for number in range(6):
            async with connect(hub.ticket, secret=secret) as publisher:
                await publisher.publish(T, number)
                await publisher.flush(TIMEOUT)
        for expected in ([0, 1], [2, 3], [4, 5], []):
            got, since = await consume(reader, since, 2)
            assert got == expected


async def test_the_older_of_two_programs_with_one_key_publishes_while_the_consumer_is_disconnected():
    secret = os.urandom(32)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "reader") as (reader,),
        connect(hub.ticket, secret=secret) as older,
        connect(hub.ticket, secret=secret) as newer,
    ):
        for number, publisher in enumerate((older, newer, newer)):
            await publisher.publish(T, number)
            await publisher.flush(TIMEOUT)
        got, since = await consume(reader, "start", 2)
        assert got == [0, 1]
        assert since[WATERMARKS_KEY] == ALL_NAMED
        await older.publish(T, 3)
        await older.flush(TIMEOUT)
        assert (await consume(reader, since, 9))[0] == [2, 3]


@pytest.mark.parametrize("is_omitted", [False, True])
async def test_a_resumed_subscription_tells_the_hub_the_newest_epoch(is_omitted):
    hub = FakeHub()
    subscription = hub.subscribe(since={T: {A: (F, 9)}, WATERMARKS_KEY: {HUB: (INCARNATION, 1)}}, replied=False)
    if is_omitted:
        hub.reply([T, A, F, 10, 9])
        hub.send_start(subscription, 2)
    else:
        hub.reply([T, A, E, 2, 1], [T, A, F, 10, 9])
    assert subscription.handshake.subscribe_position(exact=True)[0][T] == {A: (F, 9)}


async def test_events_that_overtake_the_start_of_an_omitted_sequence_bring_no_older_ones():
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(run(A, E, 5, 6))
    hub.send_start(subscription, 5)
    assert ([event.meta["seq"] for event in await take(subscription, 2)], subscription.verdict) == ([5, 6], "complete")


async def test_a_start_for_a_later_request_does_not_close_an_earlier_gap():
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(run(A, E, 5, 6))
    hub.connect()
    hub.send_start(subscription, 7)
    hub.reply()
    assert (await read(subscription), subscription.verdict) == ([], "pending")


async def run_once(hub, secret, value):
    async with connect(hub.ticket, secret=secret) as publisher:
        await publisher.publish(T, value, confirm=True)


async def resume(data, since, count):
    """Return the ``count`` events that a subscriber gets from a restarted hub, and whether it has missed none."""
    async with (
        a_hub(data=data) as hub,
        connect(hub.ticket) as reader,
        reader.subscribe(T, since=json.loads(json.dumps(since))) as events,
    ):
        got = details(await take(events, count))
        verdict = await events.settle(TIMEOUT)
        assert not events.queued
        return sorted(got), verdict.startswith(("complete", "repaired"))


@pytest.mark.slow
@pytest.mark.parametrize("resumes_meanwhile", [False, True])
async def test_a_second_program_with_the_same_key_comes_and_goes_before_the_hub_restarts(tmp_path, resumes_meanwhile):
    secret = os.urandom(32)
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as reader, connect(hub.ticket, secret=secret) as first:
        await run_once(hub, secret, "a")
        for value in "bc":
            await first.publish(T, value, confirm=True)
        got, since = await consume(reader, "start", 2)
        assert got == ["a", "b"]
        if resumes_meanwhile:
            since = FakeHub().subscribe(since=since, replied=False).positions()
        await run_once(hub, secret, "d")
        await first.publish(T, "e", confirm=True)
    assert await resume(tmp_path, since, 3) == (["c", "d", "e"], True)


@pytest.mark.parametrize("saved_by", ["this release", "a release that named one epoch"])
async def test_a_publisher_that_restarts_causes_no_doubt_at_a_resume(tmp_path, saved_by):
    secret = os.urandom(32)
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as reader:
        for value in "abc":
            await run_once(hub, secret, value)
        _, since = await consume(reader, "start", 2)
        await run_once(hub, secret, "d")
    if saved_by != "this release":
        since = {T: {name: at for name, at in since[T].items() if "/" not in name}}
    assert await resume(tmp_path, since, 2) == (["c", "d"], True)


async def test_a_log_reader_takes_over_positions_that_have_no_watermark(tmp_path):
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as spoke:
        for value in "ab":
            await spoke.publish(T, value, confirm=True)
        _, since = await consume(spoke, "start", 1)
        async with spoke.subscribe(T, since=since, carrier="log") as events:
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == (["b"], "complete")
