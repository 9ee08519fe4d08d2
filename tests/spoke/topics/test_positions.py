"""A consumer that goes on from its positions gets the rest, each event once, however often its authors began anew."""

from __future__ import annotations

import json
import os
import random

import pytest

from broker import connect
from broker.events import Event
from broker.protocol.topics.positions import WATERMARKS_KEY
from tests.rig import PATIENCE, a_hub, details, spokes, take
from tests.spoke.topics.rig import INCARNATION, A, E, FakeHub, T, read

B, F = "b" * 64, "1" * 16


def run(author, epoch, *numbers):
    return [Event(T, (author, epoch, seq), {"author": author, "epoch": epoch, "seq": seq}) for seq in numbers]


async def rest(positions, *runs):
    """What the next process gets when all of these are sent again."""
    hub = FakeHub()
    one = hub.subscribe(since=json.loads(json.dumps(positions)))
    for events in runs:
        hub.send(events)
    return [tuple(detail) for detail in await read(one)]


@pytest.mark.parametrize("seed", range(20))
async def test_whatever_waits_and_whatever_is_missing_they_name_what_was_read(seed):
    rng, hub = random.Random(seed), FakeHub()
    runs = [run(author, epoch, 1, 2, 3, 4) for author in (A, B) for epoch in (E, F, "2" * 16)]
    everything = [event for events in runs for event in events]
    one, taken = hub.subscribe(), []
    for event in rng.sample(everything, len(everything)):
        hub.send([event])
        if one.queued and rng.random() < 0.5:
            taken.append((await anext(one)).detail)
        assert sorted(taken + await rest(one.positions(), *runs)) == details(everything)


async def test_events_of_two_authors_whose_holes_are_given_up_together_wait_apart():
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(run(A, E, 2) + run(B, E, 2))
    while (due := one.next_due()) is not None:
        one.wanted(due + 1)
    assert one.positions()[T] == {A: (E, 1), B: (E, 1)}
    assert list(await anext(one.runs())) == run(A, E, 2)


async def test_former_epochs_are_left_out_once_a_mark_covers_them():
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(run(A, E, 1, 2) + run(A, F, 1))
    await read(one)
    assert one.positions()[T] == {f"{A}/{E}": (E, 2), A: (F, 1)}
    hub.send_begin(mark=[INCARNATION, 2])
    assert one.positions()[T] == {A: (F, 1)}


async def test_a_hub_is_told_of_one_epoch_of_each_author():
    hub = FakeHub()
    hub.subscribe(since={T: {f"{A}/{E}": (E, 2), A: (F, 1)}})
    assert hub.requested_since() == [{T: {A: (F, 1)}}]


async def consume(spoke, since, count):
    async with spoke.subscribe(T, since=since) as events:
        await events.settle(PATIENCE)
        return details(await take(events, min(count, events.queued))), events.positions()


@pytest.mark.parametrize("marked", [False, True])
async def test_a_backlog_of_a_program_that_ran_many_times_is_read_in_parts(marked):
    secret = os.urandom(32)
    async with a_hub() as hub, spokes(hub.ticket, "reader") as (reader,):
        since = (await consume(reader, None, 0))[1] if marked else "start"
        for number in range(6):
            async with connect(hub.ticket, secret=secret) as author:
                await author.publish(T, number)
                await author.flush(PATIENCE)
        for expected in ([0, 1], [2, 3], [4, 5], []):
            got, since = await consume(reader, since, 2)
            assert got == expected


async def test_the_older_of_two_programs_with_one_key_goes_on_while_the_consumer_is_away():
    secret = os.urandom(32)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "reader") as (reader,),
        connect(hub.ticket, secret=secret) as older,
        connect(hub.ticket, secret=secret) as newer,
    ):
        for number, author in enumerate((older, newer, newer)):
            await author.publish(T, number)
            await author.flush(PATIENCE)
        got, since = await consume(reader, "start", 2)
        assert got == [0, 1]
        assert WATERMARKS_KEY not in since
        await older.publish(T, 3)
        await older.flush(PATIENCE)
        assert (await consume(reader, since, 9))[0] == [2, 3]
