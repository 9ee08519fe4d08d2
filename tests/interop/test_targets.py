"""Runs the event target contract over connections of PyPI's ``iroh``, on either side and on both."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import pytest

from broker.targets import Event, IrohEndpoint
from tests.interop import foreign
from tests.targets.contract import RemoteEventTargetContract
from tests.targets.rig import EventRecorder, RemoteMaker, RemoteTargetPair, dispatch, join


@asynccontextmanager
async def foreign_spoke_link() -> AsyncIterator[RemoteTargetPair]:
    hub = await IrohEndpoint.bind(accept=True, open=True)
    async with hub, foreign.endpoint() as spoke:
        dialled = await foreign.dial(spoke, hub.node_id, hub.addrs())
        async with join(dialled, hub.accept) as link:
            yield link


@asynccontextmanager
async def foreign_hub_link() -> AsyncIterator[RemoteTargetPair]:
    async with foreign.endpoint() as hub, await IrohEndpoint.bind() as spoke:
        accepting = asyncio.create_task(foreign.accept(hub))  # the dial completes only when it is accepted
        dialled = await spoke.connect(str(hub.id()), foreign.addrs(hub))
        async with join(dialled, lambda: accepting) as link:
            yield link


@asynccontextmanager
async def foreign_link() -> AsyncIterator[RemoteTargetPair]:
    async with foreign.endpoint() as hub, foreign.endpoint() as spoke:
        accepting = asyncio.create_task(foreign.accept(hub))
        dialled = await foreign.dial(spoke, str(hub.id()), foreign.addrs(hub))
        async with join(dialled, lambda: accepting) as link:
            yield link


class TestForeignSpoke(RemoteEventTargetContract):
    def make(self) -> AbstractAsyncContextManager[RemoteTargetPair]:
        return foreign_spoke_link()


class TestForeignHub(RemoteEventTargetContract):
    def make(self) -> AbstractAsyncContextManager[RemoteTargetPair]:
        return foreign_hub_link()


class TestForeignBoth(RemoteEventTargetContract):
    def make(self) -> AbstractAsyncContextManager[RemoteTargetPair]:
        return foreign_link()


BURST = 20_000
"""Several times the number of unread small writes (about 2,050) at which a reader of PyPI's ``iroh`` 1.2.0 fails."""


@pytest.mark.slow
@pytest.mark.parametrize("make", [foreign_spoke_link, foreign_hub_link, foreign_link])
async def test_a_burst_of_small_events_survives(make: RemoteMaker) -> None:
    async with make() as link:
        for sender, receiver in ((link.spoke, link.hub), (link.hub, link.spoke)):
            recorder = EventRecorder(receiver, "t")
            for i in range(BURST):
                await dispatch(sender, Event("t", i))
            await recorder.wait_for(BURST)
            assert recorder.details == list(range(BURST))


def block_event_loop() -> None:
    """Stall the event loop and its reader, while the extension writes the dispatched event separately."""
    time.sleep(1e-5)


@pytest.mark.slow
async def test_small_writes_to_a_reader_that_lags_survive() -> None:
    async with foreign_hub_link() as link:
        recorder = EventRecorder(link.hub, "t")
        for i in range(BURST // 4):
            await dispatch(link.spoke, Event("t", [i, "x" * 50]))
            block_event_loop()
        await recorder.wait_for(BURST // 4)
        assert [number for number, _ in recorder.details] == list(range(BURST // 4))
