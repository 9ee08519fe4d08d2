"""Gossip topics survive a killed hub: spokes keep receiving from each other, and refill its history when it returns."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from broker import Spoke, connect
from broker.spoke.ending import SHORT_TIMEOUT
from tests.faults.hub_process import hub_process
from tests.rig import FAST, TIMEOUT, until
from tests.spoke.gossip.rig import TOPIC, Reader, publish, publisher_of, reading, set_publish_limits

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

NOTICE = 20.0
"""Seconds that a spoke may take to notice that the hub is gone; idle_timeout is 6 s."""


class Killable:
    """A hub in a process of its own, on one data directory and port."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.ticket = ""
        self._running = AsyncExitStack()

    async def start(self) -> None:
        hub = hub_process(self._folder / "data", topics__carrier="gossip")
        self._process, ready = await self._running.enter_async_context(hub)
        assert self.ticket in ("", ready["ticket"])
        self.ticket = ready["ticket"]

    def freeze(self) -> None:
        """Stop the hub without closing its port, so that it is as silent as a dead machine."""
        self._process.send_signal(signal.SIGSTOP)

    async def kill(self) -> None:
        await self._running.aclose()


@asynccontextmanager
async def swarm(tmp_path: Path, count: int) -> AsyncIterator[tuple[Killable, list[Spoke]]]:
    hub = Killable(tmp_path)
    await hub.start()
    try:
        async with AsyncExitStack() as stack:
            yield (
                hub,
                [
                    await stack.enter_async_context(
                        connect(hub.ticket, name=f"s{n}", options=FAST, timeout=TIMEOUT, leave_timeout=SHORT_TIMEOUT)
                    )
                    for n in range(count)
                ],
            )
    finally:
        await hub.kill()


async def back(spokes: list[Spoke]) -> None:
    await until(lambda: all(spoke.connected and spoke.counts()["connects"] >= 2 for spoke in spokes), 3 * NOTICE)


async def settled(reader: Reader, count: int) -> None:
    """Wait until a reader knows of all events (from heads at the latest), and each has arrived or is
    reported as lost."""

    def look() -> bool:
        (verdict,) = reader.events.verdicts
        return verdict.known == count and reader.events.verdict != "pending"

    await until(look, 2 * TIMEOUT)


async def test_the_swarm_goes_on_without_the_hub_whose_history_is_filled_from_it(tmp_path: Path) -> None:
    """This includes the events of a publisher that leaves before the hub returns."""
    async with swarm(tmp_path, 4) as (hub, [author, *subscribers]), AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(reading(one)) for one in subscribers]
        await publish(author, range(300))
        await author.flush(TIMEOUT)
        await hub.kill()
        await until(lambda: not any(one.connected for one in (author, *subscribers)), NOTICE)
        await publish(author, range(300, 1_200))
        for reader in readers:
            await reader.expect(range(1_200))
            assert reader.events.verdict == "pending", "nobody can say whether that is all while the hub is away"
        await author.close(SHORT_TIMEOUT)
        await hub.start()
        await back(subscribers)
        for reader in readers:
            await settled(reader, 1_200)
            (verdict,) = reader.events.verdicts
            assert (verdict.received, verdict.lost, verdict.missing) == (1_200, (), ())
        async with connect(hub.ticket, name="late", options=FAST, timeout=TIMEOUT) as late:
            await until_history(late, 1_200)


async def test_a_swarm_does_not_wait_for_a_silent_hub_to_time_out(tmp_path: Path) -> None:
    async with swarm(tmp_path, 3) as (hub, [author, *subscribers]), AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(reading(one)) for one in subscribers]
        await publish(author, range(100))
        await author.flush(TIMEOUT)
        hub.freeze()
        await until(lambda: not any(one.connected for one in (author, *subscribers)), NOTICE)
        await publish(author, range(100, 6_000))  # more than may be unacknowledged
        for reader in readers:
            await reader.expect(range(6_000))


async def test_events_published_just_before_closing_reach_the_swarm(tmp_path: Path) -> None:
    async with swarm(tmp_path, 3) as (hub, [author, *subscribers]), AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(reading(one)) for one in subscribers]
        await publish(author, range(100))
        await author.flush(TIMEOUT)
        await hub.kill()
        await until(lambda: not any(one.connected for one in (author, *subscribers)), NOTICE)
        await publish(author, range(100, 2_000))
        await author.close(SHORT_TIMEOUT)
        for reader in readers:
            await reader.expect(range(2_000))


async def until_history(late: Spoke, count: int) -> None:
    """Wait until a late subscriber gets all the events with which the hub was refilled."""
    async with reading(late, carrier="auto", since="start") as reader:
        await reader.expect(range(count))
        assert reader.events.verdicts[0].lost == ()


async def test_a_publisher_continues_beyond_its_buffer_and_verdicts_stay_correct(tmp_path: Path) -> None:
    """It publishes more than it can buffer while the hub is down, and the swarm carries all of it."""
    async with swarm(tmp_path, 3) as (hub, [author, *subscribers]), AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(reading(one)) for one in subscribers]
        set_publish_limits(author, retained_events=10_000)
        await publish(author, range(100))
        await author.flush(TIMEOUT)
        await hub.kill()
        await until(lambda: not author.connected, NOTICE)
        await publish(author, range(100, 14_000))
        held = publisher_of(author).publication_of(TOPIC, readers[0].events.verdicts[0].epoch)
        assert held is not None
        assert held.first > 3_900, "what it keeps is bounded"
        for reader in readers:
            await until(lambda reader=reader: len(reader.details) > 13_000, 2 * TIMEOUT)  # type: ignore[misc]
        await hub.start()
        await back([author, *subscribers])
        await author.flush(2 * TIMEOUT)
        for reader in readers:
            await settled(reader, 14_000)
            (verdict,) = reader.events.verdicts
            lost = [n for a, b in verdict.lost for n in range(a - 1, b)]
            assert sorted([*reader.details, *lost]) == list(range(14_000)), "it arrived or is reported as lost"
            assert reader.details == sorted(set(reader.details))


async def test_a_publisher_that_is_faster_than_its_swarm_throws_nothing_away(tmp_path: Path) -> None:
    count = 300
    async with swarm(tmp_path, 2) as (hub, [author, subscriber]), reading(subscriber) as reader:
        set_publish_limits(author, unacked_bytes=250_000, retained_bytes=500_000)
        await author.publish(TOPIC, 0)
        await author.flush(TIMEOUT)
        await hub.kill()
        await until(lambda: not author.connected, NOTICE)
        for number in range(1, count):
            await author.publish(TOPIC, [number, "x" * 10_000], timeout=TIMEOUT)
        await until(lambda: len(reader.details) == count, 2 * TIMEOUT)
        assert [one[0] for one in reader.details[1:]] == list(range(1, count))


async def test_after_a_hub_kill_in_mid_flood_every_missing_event_is_reported(tmp_path: Path) -> None:
    count = 20_000
    async with swarm(tmp_path, 3) as (hub, [author, *subscribers]), AsyncExitStack() as stack:
        readers = [await stack.enter_async_context(reading(one)) for one in subscribers]
        await publish(author, range(200))
        flood = asyncio.create_task(publish(author, range(200, count)))
        await until(lambda: len(readers[0].details) > 2_000)
        await hub.kill()
        await hub.start()
        await flood
        await back([author, *subscribers])
        await author.flush(2 * TIMEOUT)
        for reader in readers:
            await settled(reader, count)
            await until(lambda reader=reader: reader.events.queued == 0)  # type: ignore[misc]
            (verdict,) = reader.events.verdicts
            lost = [n for a, b in verdict.lost for n in range(a - 1, b)]
            assert sorted([*reader.details, *lost]) == list(range(count))
            assert reader.details == sorted(set(reader.details))
