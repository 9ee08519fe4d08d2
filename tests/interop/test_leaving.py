"""A hub by the base specification sends no acknowledgements, yet it has all published events once a spoke
has closed."""

from __future__ import annotations

import asyncio

import pytest

from broker import connect
from broker.protocol.ticket import Ticket
from tests.interop.foreign import TIMEOUT, foreign_hub

pytestmark = pytest.mark.slow

BURST = 3_000


async def test_events_published_just_before_closing_are_delivered() -> None:
    async with foreign_hub({}) as hub, asyncio.timeout(TIMEOUT):
        async with connect(Ticket(hub.node_id, tuple(hub.addrs)).encode()) as spoke:
            peer = await hub.spoke()
            for n in range(BURST):
                await spoke.publish("notes", {"n": n, "text": "x" * 500})
        received = await peer.wait_for_type("notes", BURST)
        assert [message["detail"]["n"] for message in received] == list(range(BURST))
