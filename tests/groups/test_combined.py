"""Consumer groups and wills combined with WebSocket, gossip, and nearly valid arguments."""

import asyncio
from fractions import Fraction

import pytest

from broker import Spoke, Will, connect
from tests.groups.rig import handle, publish, row, stage
from tests.rig import FAST, TIMEOUT, details, spokes, take


@pytest.mark.slow
async def test_over_websocket_with_large_events_a_dead_letter_and_a_last_value(tmp_path):
    values = [f'{number}"\U0001f980' * 100_000 for number in range(6)]
    async with (
        stage({"max_attempts": 1}, data=tmp_path, http="127.0.0.1:0") as (hub, _),
        connect(hub.url, options=FAST, presence=True) as spoke,
    ):
        await publish(spoke, values, key="k", ttl=3_600)
        async with spoke.subscribe("jobs", group="w", since="start") as events:
            taken = await take(events, len(values))
            taken[-1].retry()
            assert (details(taken), await events.settle(TIMEOUT)) == (values, "complete")
        async with spoke.subscribe("jobs", "hub.dead.w", "hub.presence.*", since="last") as events:
            last = {event.type: event.detail for event in await take(events, 3)}
        assert last["jobs"] == last["hub.dead.w"] == values[-1]
        assert last[f"hub.presence.{spoke.node_id}"]["online"]


@pytest.mark.slow
async def test_on_a_topic_that_goes_by_gossip(tmp_path):
    values = [*range(50), "large" * 50_000, *range(50)]
    async with (
        stage(data=tmp_path) as (hub, admin),
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe("jobs", carrier="gossip") as heard,
    ):
        await handle(sub, 0)
        await publish(admin, values, key="k", ttl=3_600, carrier="gossip")
        assert details(await take(heard, len(values))) == values
        assert hub.router.swarms.by_topic.keys() == {"jobs"}
    async with stage(data=tmp_path) as (_, admin):
        assert details(await handle(admin, len(values))) == values


async def test_seconds_are_any_real_number():
    async with (
        stage() as (hub, admin),
        connect(hub.ticket, options=FAST, will=Will("gone", after=Fraction(1, 2))) as spoke,
        spoke.subscribe("jobs", group="w") as events,
    ):
        await publish(admin, [1])
        (await take(events, 1))[0].retry(Fraction(1, 100))
        assert (await take(events, 1))[0].tries == 1


async def forgot_the_event(): ...


def test_a_listener_that_takes_no_event_is_refused_when_it_is_declared():
    with pytest.raises(TypeError, match="takes an event"):
        Spoke().on("jobs", group="w")(forgot_the_event)


@pytest.mark.parametrize("function", [None, forgot_the_event])
async def test_an_invalid_handler_costs_events_no_attempt(function):
    async with stage() as (hub, admin), admin.subscribe("jobs", group="w") as events:
        await publish(admin, [1])
        with pytest.raises(TypeError, match="function that takes an event"):
            await asyncio.wait_for(events.handle(function), TIMEOUT)
        assert (row(hub)["failed"], row(hub)["dead"], details(await handle(admin, 1))) == (0, 0, [1])
