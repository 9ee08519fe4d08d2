"""A program's request for gossip ends when nothing needs it, so that hub and spoke do not collect swarms."""

from __future__ import annotations

import asyncio

import pytest

from broker.hub.gossip.swarms import SwarmManager
from broker.spoke.gossip.swarms import JOIN_TIMEOUT
from tests.rig import TIMEOUT, a_hub, skip_time, spokes, until
from tests.spoke.gossip.rig import TOPIC, known_topics, publish, reading


@pytest.fixture(autouse=True)
def quick_endings(monkeypatch):
    monkeypatch.setattr("broker.protocol.gossip.mode.RETURN_DELAY", 0.0)
    monkeypatch.setattr("broker.hub.gossip.swarms.EVALUATION_INTERVAL", 0.02)
    monkeypatch.setattr("broker.hub.gossip.membership.CLOSE_DELAY", 0.0)
    monkeypatch.setattr("broker.protocol.gossip.membership.BOOTSTRAP_REQUEST_INTERVAL", 0.05)


async def evaluations(monkeypatch, count=3):
    """Wait until the hub has decided on the delivery modes ``count`` more times."""
    tick, seen = SwarmManager.tick, set()
    with monkeypatch.context() as patch:
        patch.setattr(SwarmManager, "tick", lambda self, now: seen.add(int(now / 0.02)) or tick(self, now))
        await until(lambda: len(seen) > 2 * count)


async def test_a_swarm_ends_with_the_last_subscription_that_asked_for_it(monkeypatch):
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,):
        async with reading(spoke):
            swarm = hub.router.swarms.by_topic[TOPIC]
            async with reading(spoke):
                pass
            await evaluations(monkeypatch)
            assert hub.router.swarms.totals.switches == {"gossip": 1, "stream": 0}
            assert swarm.selector.gossip
        await until(lambda: not hub.router.swarms.by_topic and not known_topics(spoke))


async def test_a_spoke_that_still_subscribes_returns_to_the_stream():
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,), reading(spoke, carrier="auto") as reader:
        async with reading(spoke):
            await publish(spoke, [1], carrier="auto")
        await until(lambda: not hub.router.swarms.by_topic and not known_topics(spoke))
        await publish(spoke, [2], carrier="auto")
        await reader.expect([1, 2])


async def test_a_request_counts_although_the_spoke_had_joined_for_another(monkeypatch):
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,):
        async with reading(spoke):
            swarm = hub.router.swarms.by_topic[TOPIC]
            await publish(spoke, [1])
            await spoke.flush(TIMEOUT)
        await evaluations(monkeypatch)
        assert hub.router.swarms.totals.switches == {"gossip": 1, "stream": 0}
        assert swarm.selector.gossip


async def test_a_publisher_does_not_reopen_an_evicted_topic_before_its_next_event():
    async with a_hub(topics={"max_topics": 1}) as hub, spokes(hub.ticket, "one") as (spoke,):
        await publish(spoke, [1])
        await spoke.flush(TIMEOUT)
        await spoke.publish("other", 1, confirm=True)
        await until(lambda: not known_topics(spoke))
        await publish(spoke, [2])
        assert list(hub.router.swarms.by_topic) == [TOPIC]


async def test_a_publisher_keeps_only_its_newest_idle_requests(monkeypatch):
    monkeypatch.setattr("broker.spoke.gossip.swarms.MAX_IDLE_REQUESTS", 2)
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,):
        for topic in "abca":
            await publish(spoke, [1], topic)
        await evaluations(monkeypatch)
        assert set(hub.router.swarms.by_topic) == set("abc")
        monkeypatch.setattr("broker.spoke.gossip.swarms.REQUEST_IDLE_TIME", 0.0)
        await publish(spoke, [1], "d")
        await until(lambda: set(hub.router.swarms.by_topic) == known_topics(spoke) == set("ad"))


async def test_an_empty_topic_without_a_swarm_is_evicted_before_one_with_a_swarm(tmp_path):
    async with a_hub(data=tmp_path, topics={"max_topics": 3}) as hub, spokes(hub.ticket, "one") as (spoke,):
        topics = hub.router.topics
        async with reading(spoke):
            await until(lambda: topics.by_name[TOPIC].gossip_subscribers)
            for name in "abc":
                topics.open(name)
            assert set(topics.by_name) == {TOPIC, "b", "c"}


async def test_a_subscriber_uses_the_stream_if_the_hub_keeps_evicting_the_swarm(monkeypatch):
    async with a_hub() as hub, spokes(hub.ticket, "one") as (spoke,):
        swarms = hub.router.swarms
        flush = swarms.flush
        evicted = asyncio.Event()

        def evict_and_flush(now):
            if TOPIC in swarms.by_topic:
                hub.router.swarms.on_topic_closed(hub.router.topics.by_name[TOPIC])
                evicted.set()
            return flush(now)

        async def end_the_wait_for_a_swarm():
            await evicted.wait()
            await spoke.call("hub.topics")  # the spoke has had the hub's answer
            skip_time(monkeypatch, JOIN_TIMEOUT)

        monkeypatch.setattr(swarms, "flush", evict_and_flush)
        ending = asyncio.create_task(end_the_wait_for_a_swarm())
        async with reading(spoke) as reader:
            await ending
            await publish(spoke, [1], carrier="auto")
            await reader.expect([1])
