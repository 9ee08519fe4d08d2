"""An event that clears a last value reaches the readers that were away, unlike other expired events."""

import asyncio
from dataclasses import dataclass
from functools import partial

import pytest

from broker import Spoke
from tests.hub.store.retention_rig import prompt_retention, retention_has_run, start_hub
from tests.hub.store.rig import last_values, publish_all, read, retained
from tests.rig import FAST, TIMEOUT, a_hub, cut, details, not_reading, spokes, take, until

__all__ = ["prompt_retention", "start_hub"]

ONE_EVENT = {"t.short": {"events": 1}}
TOPICS = "t.long", "t.short"


@dataclass
class Offer:
    price: int


async def check_reconnect(start):
    app, seen = Spoke("display", options=FAST), asyncio.Queue()

    @app.on("t.*", since="last")
    async def show(offer: Offer | None) -> None:
        seen.put_nowait(offer)

    async with start() as hub, spokes(hub.ticket, "shop") as (shop,), app.running(hub.ticket), asyncio.timeout(TIMEOUT):
        for topic in TOPICS:
            await shop.publish(topic, {"price": 1}, confirm=True)
            assert await seen.get() == Offer(1)
        with not_reading(app):
            cut(hub, "display")
            await until(lambda: not len(hub.router.topics.by_name["t.long"].fan_out_set))
            clears = {topic: await shop.publish(topic, None, ttl=0, confirm=True) for topic in TOPICS}
            await retention_has_run(hub)
        assert [await seen.get() for _ in TOPICS] == [None, None]
        for topic, clear in clears.items():
            assert await shop.receipts(topic, clear, timeout=TIMEOUT)
        assert await last_values(hub, "t.*") == []


@pytest.mark.slow
async def test_a_handler_that_reconnects_gets_the_clear(start_hub):
    await check_reconnect(partial(start_hub, ONE_EVENT))


@pytest.mark.slow
async def test_a_handler_that_reconnects_gets_the_clear_from_memory():
    await check_reconnect(partial(a_hub, topics={"retention": ONE_EVENT}))


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_saved_positions_get_the_clear_after_a_restart(start_hub, carrier):
    async def resume(hub, since):
        async with spokes(hub.ticket, "sub") as (sub,), sub.subscribe("t.*", since=since, carrier=carrier) as events:
            assert await events.settle(TIMEOUT) == "complete"
            return details(await take(events, events.queued)), events.positions()

    async with start_hub(ONE_EVENT) as hub:
        for topic in TOPICS:
            await publish_all(hub, topic, ["old"])
        _, saved = await resume(hub, "last")
        for topic in TOPICS:
            await publish_all(hub, topic, [None], ttl=0)
    async with start_hub(ONE_EVENT) as hub:
        await retention_has_run(hub)
        assert (await resume(hub, saved))[0] == [None, None]
        assert await last_values(hub, "t.*") == []


async def test_other_expired_events_stay_undelivered_and_a_clear_does_not_delay_their_deletion(start_hub):
    async with start_hub() as hub:
        await publish_all(hub, "t", ["stale", None, {}, None], ttl=0)
        await retention_has_run(hub)
        assert await read(hub, "t") == ([None, None], "lost([1, 1], [3, 3])")
        await publish_all(hub, "t", [None], ttl=0.001)
        await until(lambda: not retained(hub, "t"))
