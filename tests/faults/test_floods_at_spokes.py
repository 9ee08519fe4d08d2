"""Floods each queue of a spoke: it must stay within its limit and tell the application (hubs: test_floods.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from broker import Event, SpokeOptions
from broker.errors import CallTimeout, ExecutionFailed
from broker.protocol.topics.publication import MAX_UNACKED_EVENTS
from broker.spoke.gossip import swarms
from broker.spoke.topics import send_buffer, subscription
from broker.spoke.topics.subscription import Subscription
from tests.faults.rig import inject_head, open_send_buffers, swarm_sequences
from tests.rig import FAST, TIMEOUT, a_hub, details, serving, spokes, take, until
from tests.spoke.gossip.rig import TOPIC, publish, reading, swarm_of

KIB = 1024


class PauseIgnoringOwner:
    """A subscription owner that records requests to pause and resume, like a hub that ignores them."""

    @property
    def connected(self) -> bool:
        return True

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.swarm: Callable[[str], Awaitable[None]] = lambda _topic: asyncio.sleep(0)

    def begin(self, subscription: Subscription) -> None: ...
    def end(self, subscription: Subscription) -> None: ...
    def pause(self, subscription: Subscription) -> None:
        self.asked.append("pause")

    def resume(self, subscription: Subscription, *, again: bool) -> None:
        self.asked.append("again" if again else "resume")


async def test_a_subscription_whose_hub_ignores_its_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription, "MAX_IN_TRANSIT_EVENTS", 100)
    bound, count = 10, 500
    owner = PauseIgnoringOwner()
    events = Subscription(("a",), since=None, policy="block", patience=2.0, bound=bound, owner=owner, gap_patience={})
    events.on_plain_hub()
    for seq in range(1, count + 1):
        events.receive("a", "x", "e", seq, [Event("a", seq, {"author": "x", "epoch": "e", "seq": seq})], 0.0)
    assert events.queued == bound + 100
    assert events.dropped == count - bound - 100
    assert (owner.asked, events.verdict) == (["pause"], "pending")
    got = [(await anext(events)).seq for _ in range(bound + 100)]
    assert got == list(range(1, bound + 101))
    assert owner.asked == ["pause", "again"], "the dropped events are requested again"
    assert events.verdict == "pending"
    events.receive("a", "y", "e", 1, [Event("a", "new", {"author": "y", "epoch": "e", "seq": 1})], 0.0)
    assert events.queued == 1, "new events do not wait for a hub that never rewinds"


@pytest.mark.slow
async def test_events_that_the_hub_has_not_acknowledged() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "pub", options=SpokeOptions(backoff_first=5)) as (pub,):
        await pub.publish("a", 0)
        await pub.flush()
        hub.router.endpoint.admit(open=False, allow=[], deny=[])
        await until(lambda: not pub.connected)
        for _ in range(MAX_UNACKED_EVENTS):
            await pub.publish("a", 1, timeout=0.1)
        with pytest.raises(
            CallTimeout,
            match=f"{MAX_UNACKED_EVENTS} events wait for the hub's acknowledgement; the hub is disconnected",
        ):
            await pub.publish("a", 1, timeout=0.1)
        with pytest.raises(CallTimeout, match=f"has not acknowledged {MAX_UNACKED_EVENTS} events"):
            await pub.flush(0.1)


async def test_topics_of_one_publisher(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fully acknowledged topic is evicted for a new one. If there is none, the new topic waits."""
    monkeypatch.setattr(send_buffer, "MAX_TOPICS", 3)
    async with a_hub() as hub, spokes(hub.ticket, "pub", "sub", options=FAST) as (pub, sub):
        async with sub.subscribe("t.*") as events:
            await sub.call("hub.topics")
            epochs = [(await pub.publish(f"t.{number % 50}", number)).epoch for number in range(100)]
            assert sorted(details(await take(events, 100))) == list(range(100))
            assert len(set(epochs)) == 100
            await pub.flush()
            assert open_send_buffers(pub) == 3
            assert {verdict.status for verdict in events.verdicts} == {"complete"}

        hub.router.endpoint.admit(open=False, allow=[], deny=[])
        await until(lambda: not pub.connected)
        for number in range(3):
            await pub.publish(f"away.{number}", number)
        with pytest.raises(
            CallTimeout,
            match=r"the send buffer has no capacity for another topic, away.3, within 0.1 s: 3 events wait for",
        ):
            await pub.publish("away.3", 3, timeout=0.1)
        waiting = [asyncio.create_task(pub.publish("away.3", number)) for number in range(2)]
        await asyncio.sleep(0)
        hub.router.endpoint.admit(open=True, allow=[], deny=[])
        async with asyncio.timeout(TIMEOUT):
            results = await asyncio.gather(*waiting)
        assert [place.seq for place in results] == [1, 2], "both have waited for one topic"
        await pub.flush()


async def test_sequences_of_one_swarm(monkeypatch: pytest.MonkeyPatch) -> None:
    """The most recently active sequences are remembered, and a forgotten one resumes without skipping events."""
    monkeypatch.setattr(swarms, "MAX_SEQUENCES", 4)
    async with swarm_of(2) as (_, (a, b)), reading(b) as rb:
        await publish(a, range(5))
        await rb.expect(range(5))
        for number in range(50):
            inject_head(b, f"{number:064x}", "0" * 16, 1)
        assert swarm_sequences(b, TOPIC) == 4
        assert b.gossip_counts()["sources_forgotten"] >= 46
        await publish(a, range(5, 200))
        await rb.expect(range(200))
        (verdict,) = [one for one in rb.events.verdicts if one.author == a.node_id]
        assert (verdict.missing, verdict.lost, verdict.received) == ((), (), 200)


async def test_calls_that_find_the_queue_to_the_hub_full() -> None:
    """All calls start in one iteration of the event loop, before anything is sent."""
    big, queued = "x" * 900_000, list[int]()

    async with (
        a_hub() as hub,
        serving(hub.ticket, "s", t__size=size_of),
        spokes(hub.ticket, "asks") as (caller,),
    ):

        async def ask() -> Any:
            try:
                return await caller.call("t.size", {"text": big}, timeout=TIMEOUT)
            except ExecutionFailed as error:
                stats = caller.stats()
                queued.append(stats.queued_bytes if stats else 0)
                return error

        ends = await asyncio.gather(*(ask() for _ in range(40)))
        refused = [end for end in ends if isinstance(end, ExecutionFailed)]
        assert refused
        assert all(one.retryable for one in refused)
        expected = "t.size was not sent: the queue to the hub is full, or the connection is closing"
        assert expected in {one.message for one in refused}
        answered = [end for end in ends if end not in refused]
        assert answered == [len(big)] * (40 - len(refused))
        assert 4_096 * KIB < max(queued) <= 8_192 * KIB
        assert caller.counts()["connects"] == 1


async def size_of(text: str) -> int:
    return len(text)
