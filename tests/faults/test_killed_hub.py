"""A hub is killed during a flood and restarted on its data: the ticket works, spokes reconnect, verdicts are true."""

from __future__ import annotations

import asyncio
import signal
import time
from pathlib import Path

import pytest

from broker.spoke import Subscription
from tests.faults.hub_process import hub_process
from tests.rig import FAST, TIMEOUT, serving, spokes, until

pytestmark = pytest.mark.slow

MAX_DETECTION_TIME = 15.0
"""Maximum seconds that a spoke may take to notice the kill and reconnect. The idle timeout is 6 s."""


class Reader:
    """Collects the details of a subscription's events in a background task."""

    def __init__(self, events: Subscription) -> None:
        self.events, self.got = events, list[int]()
        self.task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for event in self.events:
            self.got.append(event.detail)

    def settled(self, published: int) -> bool:
        """Return whether all ``published`` events have arrived or are reported lost, and the verdict is final."""
        verdicts = self.events.verdicts
        known = sum(verdict.received + sum(b - a + 1 for a, b in verdict.lost) for verdict in verdicts)
        open = any(verdict.missing for verdict in verdicts) or self.events.verdict == "pending"
        return known == published and not open


@pytest.mark.timeout(120)
@pytest.mark.parametrize("engine", ["memory", "sqlite"])
async def test_a_killed_hub_comes_back_and_the_verdicts_are_true(tmp_path: Path, engine: str) -> None:
    count = 60_000
    async with hub_process(tmp_path, store__engine=engine) as (first, ready):
        ticket = ready["ticket"]
        async with (
            spokes(ticket, "pub", "s1", "s2", "s3", options=FAST) as (pub, *subs),
            subs[0].subscribe("flood") as e1,
            subs[1].subscribe("*", since="start") as e2,
            subs[2].subscribe(">", policy="drop_oldest") as e3,
        ):
            readers = [Reader(one) for one in (e1, e2, e3)]
            for one in subs:
                await one.call("hub.topics")

            async def publish() -> None:
                for number in range(1, count + 1):
                    await pub.publish("flood", number)

            publishing = asyncio.create_task(publish())
            await until(lambda: len(readers[0].got) > count // 4)
            first.send_signal(signal.SIGKILL)
            await first.wait()
            killed = time.monotonic()
            assert not publishing.done()
            async with hub_process(tmp_path, store__engine=engine) as (_, restarted):
                assert restarted["node_id"] == ready["node_id"]
                assert restarted["ticket"] == ticket
                everybody = (pub, *subs)
                await until(
                    lambda: all(one.counts()["connects"] == 2 for one in everybody), MAX_DETECTION_TIME + TIMEOUT
                )
                assert time.monotonic() - killed < MAX_DETECTION_TIME
                async with asyncio.timeout(2 * TIMEOUT):
                    await publishing
                    await pub.flush(TIMEOUT)
                await until(lambda: all(reader.settled(count) for reader in readers), 2 * TIMEOUT)
                for reader in readers:
                    (verdict,) = reader.events.verdicts
                    await until(lambda reader=reader: reader.events.queued == 0)  # type: ignore[misc]
                    got, lost = reader.got, [n for a, b in verdict.lost for n in range(a, b + 1)]
                    assert got == sorted(set(got)), "in order, nothing twice"
                    assert sorted(got + lost) == list(range(1, count + 1)), "all arrived or are reported lost"
                    assert verdict.received == len(got)
                    assert verdict.status.partition("(")[0] in (("lost",) if lost else ("complete", "repaired"))
                    status = reader.events.verdict
                    # Without a disk, the hub cannot rule out that another publisher came and went.
                    expected = "unknown" if engine == "memory" else ("complete", "repaired")
                    assert status.startswith("lost(" if lost else expected)
                    assert not lost or engine == "memory" or reader.events is e3
                for reader in readers:
                    reader.task.cancel()


@pytest.mark.timeout(60)
async def test_calls_come_back_with_the_hub(tmp_path: Path) -> None:
    async def echo(n: int) -> int:
        return n

    async with hub_process(tmp_path) as (first, ready):
        ticket = ready["ticket"]
        async with serving(ticket, "server", t__echo=echo) as server, spokes(ticket, "caller") as (caller,):
            assert await caller.call("t.echo", {"n": 1}) == 1
            first.send_signal(signal.SIGKILL)
            await first.wait()
            async with hub_process(tmp_path):
                await until(lambda: caller.counts()["connects"] == 2 and server.counts()["connects"] == 2, TIMEOUT)
                assert await caller.call("t.echo", {"n": 2}) == 2
