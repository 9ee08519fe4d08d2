"""Events that `publish` accepted reach the hub although the program exits immediately, and closing does not wait long
for an unresponsive hub."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from broker import SpokeOptions, connect
from broker.errors import BrokerError, Closed
from broker.spoke.draining import LEAVE_TIMEOUT
from tests.faults.hub_process import hub_process
from tests.rig import FAST, TIMEOUT, a_hub, details, serving, spokes, take
from tests.spoke.gossip.rig import NO_GOSSIP, TOPIC, publish, reading, swarm_of
from tests.spoke.link.rig import hub_link

COUNT = 25
DATAGRAMS = 150
"""More events than QUIC sends before the first is acknowledged."""
LATE = 1.0
"""Extra seconds that a busy machine may take to close a spoke."""


@pytest.mark.slow
@pytest.mark.parametrize("options", [FAST, NO_GOSSIP], ids=["gossip", "stream"])
async def test_events_published_just_before_closing_are_delivered(options: SpokeOptions) -> None:
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe("notes") as events:
        await sub.call("hub.topics")
        async with connect(hub.ticket, options=options) as spoke:
            for n in range(COUNT):
                await spoke.publish("notes", n)
        for n in range(COUNT, 2 * COUNT):
            async with connect(hub.ticket, options=options) as spoke:
                await spoke.publish("notes", n)
        assert sorted(details(await take(events, 2 * COUNT))) == list(range(2 * COUNT))


async def test_events_published_to_a_swarm_just_before_closing_are_delivered() -> None:
    async with swarm_of(1) as (hub, (sub,)), reading(sub) as reader:
        async with connect(hub.ticket, options=FAST) as spoke:
            await publish(spoke, range(COUNT))
        await reader.expect(range(COUNT))


async def test_datagrams_are_out_before_the_connection_ends() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe("notes") as events:
        await sub.call("hub.topics")
        async with connect(hub.ticket) as spoke:
            for n in range(DATAGRAMS):
                await spoke.publish("notes", [n, "x" * 1_000], carrier="datagram")
            assert spoke.counts()["datagrams_unsent"] == 0
        await take(events, DATAGRAMS // 2)  # a busy machine may lose some


async def fail(ticket: str) -> None:
    async with connect(ticket) as spoke:
        await spoke.publish(TOPIC, 7)
        raise ZeroDivisionError


async def test_an_exception_in_the_block_loses_nothing_and_comes_out_as_it_is() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe(TOPIC) as events:
        await sub.call("hub.topics")
        with pytest.raises(ZeroDivisionError):
            await fail(hub.ticket)
        assert details(await take(events, 1)) == [7]


async def test_a_handlers_last_event_is_sent_and_none_is_accepted_after_it() -> None:
    begun = asyncio.Event()

    async def wait() -> None:
        begun.set()
        try:
            await asyncio.sleep(TIMEOUT)
        finally:
            await app.publish("last", "word")

    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe("last") as events:
        async with serving(hub.ticket, "app", wait=wait) as app:
            call = asyncio.create_task(sub.call("wait"))
            await begun.wait()
        assert details(await take(events, 1)) == ["word"]
        with pytest.raises(Closed):
            await app.publish("last", "too late")
        with pytest.raises(BrokerError):
            await call


@pytest.mark.slow
async def test_an_unresponsive_hub_is_waited_for_only_until_the_timeout(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    now = asyncio.get_running_loop().time
    async with hub_process(tmp_path) as (process, ready), connect(ready["ticket"], timeout=TIMEOUT) as spoke:
        await spoke.publish("orders", 0)
        await spoke.flush()
        async with connect(ready["ticket"], timeout=TIMEOUT, leave_timeout=0.1) as hurried:
            process.send_signal(signal.SIGSTOP)
            await hurried.publish("hurried", 0)
            began = now()
        assert now() - began < LATE
        for n in range(COUNT):
            await spoke.publish("orders", n)
        await spoke.publish("bills", 0)
        began = now()
        await spoke.close(LEAVE_TIMEOUT)
        assert LEAVE_TIMEOUT / 2 < now() - began < LEAVE_TIMEOUT + LATE
    before, said = [one.getMessage() for one in caplog.records if "closing with" in one.getMessage()]
    assert before == "closing with 1 unacknowledged event, which may be lost (topic 'hurried', seq 1 to 1)"
    assert said == (
        f"closing with {COUNT + 1} unacknowledged events, which may be lost "
        f"(topic 'orders', seq 2 to {COUNT + 1}; topic 'bills', seq 1 to 1)"
    )


@pytest.mark.slow
async def test_a_second_cancellation_closes_immediately(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A second cancellation, as from a second Ctrl-C, skips the wait."""
    inside, now = asyncio.Event(), asyncio.get_running_loop().time

    async def program(ticket: str) -> None:
        async with connect(ticket, timeout=TIMEOUT) as spoke:
            process.send_signal(signal.SIGSTOP)
            await spoke.publish("orders", 0)
            inside.set()
            await asyncio.sleep(TIMEOUT)

    async with hub_process(tmp_path) as (process, ready):
        running = asyncio.create_task(program(ready["ticket"]))
        await inside.wait()
        running.cancel()
        done, _ = await asyncio.wait((running,), timeout=0.2)
        assert not done, "it has an event that the hub may still take"
        began = now()
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert now() - began < LATE
    assert "topic 'orders', seq 1 to 1" in caplog.text


async def test_a_hub_that_returns_in_time_gets_the_remaining_events() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "sub", "pub") as (sub, pub), sub.subscribe("notes") as events:
        await sub.call("hub.topics")
        hub_link(pub).disconnect("cut by a test")
        for n in range(COUNT):
            await pub.publish("notes", n)
        await pub.close()
        assert details(await take(events, COUNT)) == list(range(COUNT))
