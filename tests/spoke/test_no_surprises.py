"""Ordinary uses of the API that would otherwise go wrong without a word."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, Literal, Protocol, TypedDict, TypeVar

import pytest

from broker import Event, Spoke, connect
from broker.spoke.topics import listeners
from broker.testing import in_memory
from tests.rig import a_hub, until


class Flags(TypedDict):
    on: bool


class HasTopic(Protocol):
    topic: str


WRONG = bool, dict, list[str], int | None, tuple[int, int], Sequence[str], Literal["on"], Flags
RIGHT = Event, Event | dict, Any, object, tuple, Sequence[Any], HasTopic, TypeVar("T")


@pytest.mark.parametrize("hint", WRONG + RIGHT, ids=str)
def test_an_annotation_that_an_event_does_not_satisfy_is_warned_of(hint, caplog):
    async def handler(value: hint): ...

    Spoke().on("a")(handler)
    assert ("value gets the Event" in caplog.text) == (hint in WRONG)


@pytest.mark.slow
@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_a_spoke_is_ready_once_its_handler_has_had_the_initial_values(carrier, tmp_path, monkeypatch):
    monkeypatch.setattr(listeners, "START_WAIT", 600)
    app, seen = Spoke(), []
    app.on("flags.*", since="last", carrier=carrier)(lambda event: seen.append(event.topic))
    app.on("empty", since="last", carrier=carrier)(lambda event: None)
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as admin:
        for number in range(50):
            await admin.publish(f"flags.f{number}", "x" * 100_000)
        await admin.flush()
        async with app.running(hub.ticket):
            await until(lambda: app.ready)
            assert len(seen) == 50


@pytest.mark.slow
async def test_a_handler_that_hangs_delays_ready_no_longer_than_running_waits():
    app, release = Spoke(), asyncio.Event()

    @app.on("flag", since="last")
    async def hang(event):
        await release.wait()

    async with a_hub() as hub, connect(hub.ticket) as admin:
        await admin.publish("flag", 1, confirm=True)
        async with app.running(hub.ticket):
            release.set()
            assert app.ready


async def test_entering_an_ended_subscription_is_warned_of(caplog):
    async with in_memory() as client:
        events, blocking = client.subscribe("a"), await asyncio.to_thread(client.sync.subscribe, "b")

        def enter():
            with blocking:
                pass

        for warnings in (0, 2):
            async with events:
                await asyncio.to_thread(enter)
            assert caplog.text.count("call subscribe() again") == warnings


async def test_a_ttl_may_be_a_timedelta():
    async with in_memory() as client, client.subscribe("a") as events:
        await client.publish("a", 1, ttl=timedelta(minutes=2))
        assert (await anext(events)).meta["ttl"] == 120
