"""A value that cannot be sent is refused at the call that passes it, and costs neither the connection nor
other events."""

from __future__ import annotations

import math
from typing import Any

import pytest

from broker.errors import ExecutionFailed
from tests.protocol.rig import nested
from tests.rig import a_hub, details, serving, spokes, take

UNSENDABLE = [
    pytest.param(nested(249), "nested deeper", id="nested as deep as a frame, and one more"),
    pytest.param(nested(252), "nested deeper", id="nested as deep as orjson writes"),
    pytest.param({"sum": 2**64}, "sum is a whole number over 64 bits", id="large"),
    pytest.param({"mean": math.nan}, "mean is nan", id="NaN"),
]


@pytest.mark.parametrize(("value", "message"), UNSENDABLE)
async def test_as_an_event_or_input(value: Any, message: str) -> None:
    async def echo(value: Any) -> Any:
        return value

    async with (
        a_hub() as hub,
        serving(hub.ticket, "s", t__echo=echo),
        spokes(hub.ticket, "a", "b") as (publisher, reader),
    ):
        async with reader.subscribe("t.events") as events:
            assert await events.settle() == "complete"
            for carrier in ("auto", "datagram"):
                with pytest.raises(ValueError, match=message):
                    await publisher.publish("t.events", [value, value], carrier=carrier)
            with pytest.raises(ValueError, match=message):
                await publisher.call("t.echo", {"value": value})
            await publisher.publish("t.events", "next")
            await publisher.flush()
            assert details(await take(events, 1)) == ["next"]
        assert publisher.counts()["connects"] == 1


@pytest.mark.parametrize(("value", "message"), UNSENDABLE)
async def test_as_an_output(value: Any, message: str) -> None:
    async def give() -> Any:
        return value

    async with a_hub() as hub, serving(hub.ticket, "s", t__give=give) as server, spokes(hub.ticket, "c") as (caller,):
        for _ in range(2):
            with pytest.raises(ExecutionFailed, match=f"the output cannot be sent.*{message}"):
                await caller.call("t.give")
        assert server.counts()["connects"] == 1
