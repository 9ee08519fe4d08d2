"""A publisher with a backlog on a slow link: the default timeouts wait while it advances, and a publisher that closes
sooner leaves a trace at the hub and its subscribers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import typer

from broker import Spoke, connect
from broker.cli.pub import pub
from broker.errors import CallTimeout
from broker.hub import Hub
from broker.protocol.timeouts import ProgressTimeout
from tests.faults.storm.proxy import Address, UdpProxy
from tests.rig import FAST, TIMEOUT, a_hub, take, until

pytestmark = pytest.mark.slow

BYTES_PER_SECOND = 30_000
DEVICE = replace(FAST, bind="127.0.0.1:0")
SHORT = ProgressTimeout(1.5)
"""A timeout that behaves like the defaults."""


class SlowProxy(UdpProxy):
    """Forwards packets to the hub at `BYTES_PER_SECOND`, and drops none."""

    free_at = 0.0

    def datagram_received(self, data: bytes, address: Address) -> None:
        loop = asyncio.get_running_loop()
        self.free_at = max(self.free_at, loop.time()) + len(data) / BYTES_PER_SECOND
        loop.call_at(self.free_at, super().datagram_received, data, address)


@asynccontextmanager
async def slow_link() -> AsyncIterator[tuple[Hub, SlowProxy, str]]:
    """Yield a hub, a slow proxy to it, and a ticket that leads through the proxy."""
    # Hub and publisher use different IP families, so that hole punching finds no way around the proxy.
    async with a_hub(bind="[::1]:0") as hub:
        proxy, ticket = await SlowProxy.to(hub.ticket)
        try:
            yield hub, proxy, ticket
        finally:
            proxy.cut = True
            proxy.close()


async def publish(spoke: Spoke, count: int, size: int = 1_000) -> None:
    for _ in range(count):
        await spoke.publish("readings", "x" * size, carrier="stream")


async def test_the_end_of_a_block_waits_while_the_backlog_advances() -> None:
    async with slow_link() as (hub, _, ticket), connect(hub.ticket) as reader, reader.subscribe("readings") as events:
        assert await events.settle() == "complete"
        async with connect(ticket, options=DEVICE) as device:
            await publish(device, 150)
        await take(events, 150)


async def test_flush_waits_while_one_large_event_advances_unless_it_is_given_a_timeout() -> None:
    async with slow_link() as (_, _, ticket), connect(ticket, options=DEVICE) as device:
        await publish(device, 1, 120_000)
        with pytest.raises(CallTimeout):
            await device.flush(1.0)
        await device.flush(SHORT)


async def test_flush_gives_up_when_the_backlog_stops_advancing() -> None:
    async with slow_link() as (_, proxy, ticket), connect(ticket, options=DEVICE, leave_timeout=0) as device:
        await publish(device, 1_000)
        asyncio.get_running_loop().call_later(0.6, setattr, proxy, "cut", True)
        with pytest.raises(CallTimeout):
            await asyncio.wait_for(device.flush(SHORT), TIMEOUT)


@pytest.mark.parametrize("ending", ["given timeout", "exception", "cancellation", "close after a cancellation"])
async def test_subscribers_learn_of_the_events_that_a_hurried_publisher_did_not_deliver(ending: str) -> None:
    async def program() -> None:
        async with connect(ticket, options=DEVICE, leave_timeout=1.5 if ending == "given timeout" else SHORT) as device:
            await publish(device, 1_000)
            if ending == "exception":
                raise ZeroDivisionError
            if "cancellation" in ending:
                task.cancel()
                try:
                    await asyncio.sleep(TIMEOUT)
                finally:
                    if ending != "cancellation":
                        await device.close(SHORT)

    async with slow_link() as (hub, _, ticket), connect(hub.ticket) as reader, reader.subscribe("readings") as events:
        assert await events.settle() == "complete"
        task = asyncio.create_task(program())
        await asyncio.gather(task, return_exceptions=True)
        await until(lambda: len(hub.router.sessions) == 1)  # sooner than the idle timeout
        assert await events.settle(0.2) in ("pending", "lost")


@pytest.mark.parametrize("arguments", [[], ["--timeout", "60"]])
def test_only_the_default_timeout_of_pub_is_extended(arguments: list[str]) -> None:
    app = typer.Typer()
    app.command()(pub)
    timeout = typer.main.get_command(app).make_context("pub", ["TICKET", "readings", *arguments]).params["timeout"]
    assert (timeout, isinstance(timeout, ProgressTimeout)) == (60, not arguments)
