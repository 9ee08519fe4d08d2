"""Broken connections and stalled subscribers: losses are reported, nothing is duplicated, and others are unaffected."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from broker import Spoke
from broker.spoke import Subscription
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, cut, spokes, until

pytestmark = pytest.mark.slow


async def read_to(events: Subscription, last: int, got: list[int]) -> None:
    """Append the details of events to ``got`` until ``last`` has arrived."""
    while not got or got[-1] != last:
        got.append((await anext(events)).detail)


async def flood(pub: Spoke, count: int, topic: str = "a", pad: str = "") -> None:
    for number in range(1, count + 1):
        await pub.publish(topic, number if not pad else {"n": number, "pad": pad})


def accounted(events: Subscription, published: int) -> int:
    """Check that received and lost events add up to ``published``, and return the number of lost ones."""
    (verdict,) = events.verdicts
    assert verdict.missing == ()
    lost = sum(b - a + 1 for a, b in verdict.lost) - verdict.merged
    assert verdict.received + lost == published, verdict
    return lost


async def test_a_subscriber_that_is_cut_off_repeatedly_gets_everything_once() -> None:
    count, got = 20_000, list[int]()
    async with (
        a_hub(topics={"ring_events": 40_000}) as hub,
        spokes(hub.ticket, "pub", "sub", options=FAST) as (pub, sub),
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        publishing = asyncio.create_task(flood(pub, count))
        reading = asyncio.create_task(read_to(events, count, got))
        for nth, at in enumerate((1_000, 5_000, 9_000, 13_000), 2):
            await until(lambda at=at: len(got) >= at)  # type: ignore[misc]
            cut(hub, "sub")
            await until(lambda nth=nth: sub.counts()["connects"] == nth)  # type: ignore[misc]
        await publishing
        await pub.flush()
        async with asyncio.timeout(TIMEOUT):
            await reading
        assert got == list(range(1, count + 1))
        assert accounted(events, count) == 0
        await until(lambda: events.verdict != "pending")  # give the hub time to report other missed events
        assert events.verdict == "complete" or events.verdict.startswith("repaired(")
        numbers = MetricValues(hub)
        assert numbers("events_published_total", topic="a") == count
        assert numbers("events_lost_total") == 0
        assert numbers("connects_total") == 6
        assert numbers("disconnects_total", reason="internal") == 4


async def test_a_publisher_that_is_cut_off_in_a_flood_causes_no_loss_or_duplicates() -> None:
    count, got = 20_000, list[int]()
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub", "sub", options=FAST) as (pub, sub),
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        publishing = asyncio.create_task(flood(pub, count))
        reading = asyncio.create_task(read_to(events, count, got))
        for nth, at in enumerate((1_000, 5_000, 9_000, 13_000), 2):
            await until(lambda at=at: len(got) >= at)  # type: ignore[misc]
            cut(hub, "pub")
            await until(lambda nth=nth: pub.counts()["connects"] == nth)  # type: ignore[misc]
        await publishing
        await pub.flush(TIMEOUT)
        async with asyncio.timeout(TIMEOUT):
            await reading
        assert got == list(range(1, count + 1))
        assert "lost" not in events.verdict
        assert MetricValues(hub)("events_published_total", topic="a") == count


async def test_an_outage_longer_than_the_ring_reports_the_exact_lost_range() -> None:
    async with (
        a_hub(topics={"ring_events": 100}) as hub,
        spokes(hub.ticket, "pub", "sub", options=FAST) as (pub, sub),
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        for number in range(1, 11):
            await pub.publish("a", number)
        assert [(await anext(events)).detail for _ in range(10)] == list(range(1, 11))
        hub.router.endpoint.admit(open=False, allow=[pub.node_id], deny=[])
        await until(lambda: not sub.connected)
        for number in range(11, 511):
            await pub.publish("a", number)
        await pub.flush()
        assert events.verdict == "pending", "the verdict is open while disconnected"
        hub.router.endpoint.admit(open=True, allow=[], deny=[])
        async with asyncio.timeout(TIMEOUT):
            got = [(await anext(events)).detail for _ in range(100)]
        assert got == list(range(411, 511))
        assert events.verdict == "lost([11, 410])"
        assert accounted(events, 510) == 400
        assert MetricValues(hub)("events_lost_total", topic="a") == 400
        (row,) = [row for row in await sub.call("hub.spokes") if row["name"] == "sub"]
        assert row["dropped"] == 400


@pytest.mark.parametrize("policy", ["block", "drop_oldest", "disconnect"])
async def test_a_spoke_that_stops_reading_its_connection(policy: str) -> None:
    """The hub's memory stays bounded, it lists the spoke as slow, and another subscriber gets everything."""
    count, pad, got = 30_000, "x" * 700, list[int]()
    async with (
        a_hub(topics={"ring_events": 10_000}) as hub,
        spokes(hub.ticket, "pub", "sub", options=FAST) as (pub, sub),
        a_peer(hub.ticket, name="stuck", inbox_bytes=65_536) as stuck,
        sub.subscribe("a") as events,
    ):
        stuck.send("__subscribe", {"topics": ["a"], "policy": policy, "patience": 0.2})
        await until(lambda: len(hub.router.subscriptions) == 2)
        stuck.stop_reading()
        queued = 0

        async def read() -> None:
            nonlocal queued
            async for event in events:
                got.append(event.detail["n"])
                if len(got) % 100 == 0:
                    queued = max([queued, *(size for _, size in hub.router.endpoint.queued())])
                if len(got) == count:
                    return

        reading = asyncio.create_task(read())
        await flood(pub, count, pad=pad)
        await pub.flush()
        async with asyncio.timeout(TIMEOUT):
            await reading
        assert got == list(range(1, count + 1))
        await until(lambda: events.verdict == "complete")
        assert accounted(events, count) == 0
        assert queued <= 1_048_576 + 100_000
        assert len(hub.router.topics.by_name["a"].ring) <= 20_000
        if policy == "disconnect":
            await until(lambda: MetricValues(hub)("disconnects_total", reason="slow_consumer") == 1)
            stuck.resume()
            assert (await stuck.wait_closed())[0] == 38
            return
        (row,) = [row for row in await sub.call("hub.spokes") if row["name"] == "stuck"]
        assert count / 2 < row["lagging"] <= count
        assert row["slow"] >= 1
        assert row["queued_bytes"] > 0
        assert MetricValues(hub)("slow_consumers") == 1
        stuck.resume()
        await until(lambda: any(m["type"] == "a" and m["detail"]["n"] == count for m in stuck.received))
        seen = [m["detail"]["n"] for m in stuck.received if m["type"] == "a"]
        lost = [m["detail"] for m in stuck.received if m["type"] == "topic.lost"]
        reported = [number for one in lost for number in range(one["from"], one["to"] + 1)]
        assert sorted(seen + reported) == list(range(1, count + 1)), "each arrived once or is reported lost once"
        assert seen == sorted(seen)
        assert reported
        numbers = MetricValues(hub)
        assert numbers("events_lost_total", topic="a") == len(reported)
        assert numbers("events_delivered_total", topic="a") == count + len(seen)
        await until(lambda: MetricValues(hub)("slow_consumers") == 0)


async def test_publishers_wait_for_a_blocking_subscriber_within_its_budget() -> None:
    """The subscriber resumes within ``max_block`` and loses nothing, although the flood exceeds the ring."""
    count, pad = 20_000, "x" * 1_000
    async with (
        a_hub(topics={"ring_events": 10_000}) as hub,
        spokes(hub.ticket, "pub", options=FAST) as (pub,),
        a_peer(hub.ticket, name="slow", inbox_bytes=65_536) as slow,
    ):
        slow.send("__subscribe", {"topics": ["a"], "policy": "block", "patience": 60})
        await until(lambda: len(hub.router.subscriptions) == 1)
        slow.stop_reading()
        publishing = asyncio.create_task(flood(pub, count, pad=pad))
        await until(lambda: hub.router.topics.by_name.get("a") and hub.router.topics.by_name["a"].ring.blocked)
        slow.resume()
        await publishing
        await pub.flush(TIMEOUT)
        await until(lambda: sum(m["type"] == "a" for m in slow.received) == count)
        assert [m["detail"]["n"] for m in slow.received if m["type"] == "a"] == list(range(1, count + 1))
        assert MetricValues(hub)("events_lost_total") == 0


class RefusingOnce:
    """Wraps a fan-out set so that its first send finds every member's queue full."""

    def __init__(self, inner: Any) -> None:
        self._inner, self.refused = inner, list[int]()

    def send(self, frames: list[bytes]) -> list[int]:
        if self.refused:
            return list(self._inner.send(frames))
        self.refused = self._inner.members()
        for member in self.refused:
            self._inner.remove(member)
        return self.refused

    def __len__(self) -> int:
        return len(self._inner)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


async def test_a_head_that_finds_a_full_queue_does_not_stop_delivery() -> None:
    epoch = "0123456789abcdef"
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "sub", options=FAST) as (sub,),
        a_peer(hub.ticket, name="author") as publisher,
        sub.subscribe("a") as events,
    ):
        await sub.call("hub.topics")
        meta = {"author": publisher.endpoint.node_id, "epoch": epoch}
        publisher.send("a", 1, meta={**meta, "seq": 1})
        assert (await anext(events)).detail == 1
        state = hub.router.topics.by_name["a"]
        group = RefusingOnce(state.fan_out_set)
        state.fan_out_set = group  # type: ignore[assignment]
        publisher.send("topic.head", {"topic": "a", "epoch": epoch, "seq": 3, "acked": 1})
        assert (await publisher.receive("topic.ack", seq=1))["epoch"] == epoch
        await until(lambda: group.refused)
        for seq in (2, 3, 4):
            publisher.send("a", seq, meta={**meta, "seq": seq})
        async with asyncio.timeout(TIMEOUT):
            assert [(await anext(events)).detail for _ in range(3)] == [2, 3, 4]
        assert "lost" not in events.verdict


async def test_random_cuts_with_several_publishers_and_subscribers() -> None:
    """Whichever spoke is cut off, each subscriber gets each publisher's events once and in order."""
    count, rng = 3_000, random.Random(7)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "p1", "p2", "s1", "s2", "s3", options=FAST) as (p1, p2, *subs),
        subs[0].subscribe("a.*") as e1,
        subs[1].subscribe(">") as e2,
        subs[2].subscribe("a.x", "a.*") as e3,
    ):
        for one in subs:
            await one.call("hub.topics")
        got: list[dict[str, list[int]]] = [{}, {}, {}]

        async def read(events: Subscription, into: dict[str, list[int]]) -> None:
            while sum(map(len, into.values())) < 2 * count:
                event = await anext(events)
                into.setdefault(event.author, []).append(event.detail)

        reading = [asyncio.create_task(read(e, g)) for e, g in zip((e1, e2, e3), got, strict=True)]
        publishing = [asyncio.create_task(flood(one, count, "a.x")) for one in (p1, p2)]
        while not all(task.done() for task in publishing):
            names = [session.name for session in hub.router.sessions.values() if session.registered]
            if names:
                cut(hub, rng.choice(names))
            before = sum(sum(map(len, one.values())) for one in got)
            await until(
                lambda before=before: (
                    sum(sum(map(len, one.values())) for one in got) > before + 200  # type: ignore[misc]
                    or all(task.done() for task in publishing)
                )
            )
        await p1.flush(TIMEOUT)
        await p2.flush(TIMEOUT)
        async with asyncio.timeout(TIMEOUT):
            await asyncio.gather(*reading)
        for events, into in zip((e1, e2, e3), got, strict=True):
            assert into == {one.node_id: list(range(1, count + 1)) for one in (p1, p2)}
            assert "lost" not in events.verdict
