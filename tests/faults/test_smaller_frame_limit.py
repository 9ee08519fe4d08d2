"""A hub whose frame limit is below its spokes' default: spokes adopt it instead of reconnecting forever.

Oversized events that were published earlier are discarded, and both publisher and subscribers are told.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from broker import SpokeOptions
from broker.errors import CallError, EventTooLarge
from tests.faults.hub_process import hub_process
from tests.rig import FAST, TIMEOUT, a_hub, details, serving, spokes, take, until

LIMIT = 16_384
SMALL = {"max_frame_bytes": LIMIT}


async def test_a_spoke_refuses_messages_above_the_hubs_limit() -> None:
    async def echo(text: str) -> str:
        return text * 2

    async def fail(text: str) -> str:
        raise ValueError(text * 1_000)

    async with (
        a_hub(limits=SMALL) as hub,
        serving(hub.ticket, "server", t__echo=echo, t__fail=fail) as server,
        spokes(hub.ticket, "one", "two") as (one, two),
        two.subscribe("a") as events,
    ):
        await two.call("hub.topics")
        with pytest.raises(EventTooLarge, match=f"{LIMIT}") as published:
            await one.publish("a", "x" * LIMIT)
        assert (published.value.limit, published.value.size > LIMIT) == (LIMIT, True)
        with pytest.raises(EventTooLarge, match=f"{LIMIT}") as called:
            await one.call("t.echo", {"text": "x" * LIMIT})
        assert called.value.limit == LIMIT
        with pytest.raises(CallError, match=f"cannot be sent.*{LIMIT}"):
            await one.call("t.echo", {"text": "x" * (LIMIT // 2)})
        with pytest.raises(CallError, match="ValueError: éé"):
            await one.call("t.fail", {"text": "é" * 100})
        assert await one.publish("a", 1)
        await one.flush(TIMEOUT)
        assert (await anext(events)).seq == 1, "a refused event uses no sequence number"
        assert [spoke.counts()["connects"] for spoke in (one, two, server)] == [1, 1, 1]


@pytest.mark.parametrize("smallest", [4_096])
async def test_a_hub_with_the_smallest_limit_registers_and_serves_calls(smallest: int) -> None:
    async with a_hub(limits={"max_frame_bytes": smallest}) as hub, spokes(hub.ticket, "one") as (one,):
        assert (await one.call("hub.spokes"))[0]["name"] == "one"


@pytest.mark.slow
async def test_events_above_a_lowered_limit_are_reported_to_publisher_and_subscriber(tmp_path: Path) -> None:
    async with (
        hub_process(tmp_path) as (first, ready),
        spokes(ready["ticket"], "publisher", "subscriber") as (publisher, subscriber),
        subscriber.subscribe("a") as events,
    ):
        await subscriber.call("hub.topics")
        await publisher.publish("a", 1)
        assert details(await take(events, 1)) == [1]
        first.terminate()
        await first.wait()
        await until(lambda: not publisher.connected and not subscriber.connected)
        for number in (2, 3, 4, 5):
            await publisher.publish("a", number if number % 2 else [number, "x" * LIMIT])
        flushing = asyncio.create_task(publisher.flush(TIMEOUT))
        async with hub_process(tmp_path, limits__max_frame_bytes=LIMIT) as (_, again):
            assert again["ticket"] == ready["ticket"]
            with pytest.raises(EventTooLarge, match=rf"event 2 \(and 1 more\).*limit is {LIMIT}.*discarded"):
                await flushing
            assert publisher.counts()["given_up"] == 2
            await publisher.flush(TIMEOUT)  # the rest is acknowledged, and the error is raised only once
            assert details(await take(events, 2)) == [3, 5]
            assert events.verdict == "lost([2, 2], [4, 4])"
            with pytest.raises(EventTooLarge):
                await publisher.publish("a", "x" * LIMIT)
            await publisher.publish("a", 6)
            assert details(await take(events, 1)) == [6]
            assert publisher.counts()["connects"] == subscriber.counts()["connects"] == 2


async def test_a_larger_hub_does_not_raise_a_spokes_own_limit() -> None:
    own = SpokeOptions(max_frame_bytes=4_096, backoff_first=FAST.backoff_first)
    async with a_hub() as hub, spokes(hub.ticket, "one", options=own) as (one,):
        with pytest.raises(EventTooLarge, match="4096"):
            await one.publish("a", "x" * 5_000)
