"""Devices that offer the same operations, and checks of which one a call reaches."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from broker.errors import CallError
from tests.rig import TIMEOUT, serving


def operations(label):
    async def who() -> str:
        return label

    async def watch() -> AsyncIterator[str]:
        yield label

    return {"who": who, "watch": watch}


def kiosk(ticket, name, label=None, **more):
    """Run a spoke whose operations ``who`` and ``watch`` answer with ``label``, by default its name."""
    return serving(ticket, name, **operations(label or name), **more)


async def outcome(caller, to, operation="who"):
    """Return a call's output, or the reason in its error."""
    try:
        return await caller.call(operation, to=to)
    except CallError as error:
        return error.details.get("reason")


async def becomes(expected, caller, to):
    async with asyncio.timeout(TIMEOUT):
        while await outcome(caller, to) != expected:  # noqa: ASYNC110 - only a call shows what the hub knows
            await asyncio.sleep(0.01)


async def assert_reaches(caller, spoke):
    for to in (spoke.name, spoke.node_id, spoke.node_id.upper()):
        assert await caller.call("who", to=to) == spoke.name
        assert [one async for one in caller.stream("watch", to=to)] == [spoke.name]
