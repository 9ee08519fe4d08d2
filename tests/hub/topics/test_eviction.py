"""Eviction from the hub's event cache at ``topics.log_bytes_total``."""

import pytest

from broker.protocol.topics.ring import Ring
from tests.rig import TIMEOUT, MetricValues, a_hub, spokes

TOTAL = 1024 * 1024
DETAIL = "x" * 4_000


async def fill(spoke, topics):
    for topic in topics:
        await spoke.publish(topic, DETAIL)
    await spoke.flush(TIMEOUT)


@pytest.mark.slow
async def test_a_publish_at_the_limit_visits_only_the_topics_that_give_up_events(monkeypatch):
    async with a_hub(topics={"log_bytes_total": TOTAL}) as hub, spokes(hub.ticket, "one") as (spoke,):
        await fill(spoke, [f"t.{number}" for number in range(600)])
        before, visited, tick = MetricValues(hub)("limited_total", limit="log_bytes"), set(), Ring.tick
        monkeypatch.setattr(Ring, "tick", lambda ring, now: visited.add(ring) or tick(ring, now))
        await fill(spoke, ["t.599"] * 3)
        assert MetricValues(hub)("limited_total", limit="log_bytes") > before
        assert len(visited) < 10
        assert TOTAL - 2 * len(DETAIL) < hub.router.topics.ring_bytes <= TOTAL


async def test_the_quietest_topics_give_up_events_first_and_deleted_topics_do_not_count():
    config = {"log_bytes_total": TOTAL, "max_topics": 100}
    async with a_hub(topics=config) as hub, spokes(hub.ticket, "one") as (spoke,):
        await fill(spoke, [f"deleted.{number}" for number in range(100)])
        await fill(spoke, [f"t.{number}" for number in range(100)])
        await fill(spoke, ["t.0"] * 200)
        states = hub.router.topics.by_name
        assert [len(states[topic].ring) for topic in ("t.0", "t.1", "t.99")] == [201, 0, 1]
        assert hub.router.topics.ring_bytes == sum(state.ring.bytes for state in states.values()) <= TOTAL
