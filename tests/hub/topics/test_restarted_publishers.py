"""Saved positions name one epoch of a publisher with a key, and a resume repeats nothing of the others."""

import json
import os
from contextlib import asynccontextmanager

import pytest

from broker import connect
from tests.hub.store.retention_rig import prompt_retention, start_hub
from tests.hub.store.rig import publish_all, retained
from tests.rig import TIMEOUT, a_hub, details, take, until

__all__ = ["prompt_retention", "start_hub"]


@asynccontextmanager
async def second_run(ticket):
    """Yield a restarted publisher that has published three events, and the position at the end of its first run."""
    secret = os.urandom(32)
    async with connect(ticket, secret=secret) as shop:
        first = await shop.publish("t", "first run", confirm=True)
    async with connect(ticket, secret=secret) as shop:
        for number in range(3):
            await shop.publish("t", number, confirm=True)
        yield shop, {shop.node_id: [first.epoch, 1]}


async def resume(ticket, since):
    """Return the payloads after ``since``, the number of lost events, and the positions at the end."""
    async with connect(ticket) as spoke, spoke.subscribe("t", since=since) as events:
        assert await events.settle(TIMEOUT) not in ("pending", "unknown")
        got = details(await take(events, events.queued))
        await until(lambda: "" in events.positions())
        return got, events.summary.lost, json.loads(json.dumps(events.positions()))


async def test_a_resume_while_the_publisher_is_quiet_keeps_its_running_epoch():
    async with a_hub(topics={"ring_events": 16}) as hub, second_run(hub.ticket) as (shop, _):
        *_, saved = await resume(hub.ticket, "start")
        saved["t"] = {shop.node_id: saved["t"][shop.node_id]}  # as after the next watermark
        *_, saved = await resume(hub.ticket, saved)
        for number in range(16):
            await shop.publish("t", number, confirm=True)
        assert (await resume(hub.ticket, saved))[:2] == ([*range(16)], 0)


@pytest.mark.parametrize(("others", "kept"), [(0, 5), (0, 1), (9, 14), (9, 10)])
async def test_positions_that_name_only_the_earlier_epoch_resume_exactly_after_a_restart(start_hub, others, kept):
    async with start_hub() as hub, second_run(hub.ticket) as (shop, first_run):
        if others:  # then no event of the shop lies near the watermark
            await publish_all(hub, "t", range(others))
        *_, saved = await resume(hub.ticket, "start")
        await shop.publish("t", "new", confirm=True)
    async with start_hub({"t": {"events": kept}}) as hub:
        await until(lambda: retained(hub, "t") == kept)
        assert (await resume(hub.ticket, saved | {"t": first_run}))[:2] == (["new"], 0)


async def test_removed_events_of_epochs_that_began_after_the_save_are_counted(start_hub):
    rules = {"t": {"events": 1}}
    async with start_hub(rules) as hub, connect(hub.ticket) as other:
        await other.publish("t", "read", confirm=True)
        *_, saved = await resume(hub.ticket, "start")
        async with second_run(hub.ticket):
            await until(lambda: retained(hub, "t") == 1)
        await other.publish("other", "commits the removals", confirm=True)
    async with start_hub(rules) as hub:
        assert (await resume(hub.ticket, saved))[:2] == ([2], 3)
