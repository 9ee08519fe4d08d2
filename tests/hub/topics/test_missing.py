"""A subscriber's verdict is never ``complete`` while events of its topics stay at another hub.

The tests tell the hub of such topics themselves, because only a shared Redis reveals them."""

from broker import connect
from tests.hub.gossip.rig import verdict
from tests.rig import TIMEOUT, MetricValues, a_hub, until


def unshared(hub):
    values = MetricValues(hub)
    return values("topics_unshared", reason="not_copied"), values("hubs_unshared", reason="not_copied")


async def test_only_the_subscribers_of_a_missing_topic_get_unknown(caplog):
    async with a_hub() as hub, connect(hub.ticket) as spoke, spoke.subscribe("late.*") as events:
        assert await events.settle(TIMEOUT) == "complete"
        hub.router.missing.add("late.1")
        await until(lambda: events.verdict == "unknown")
        assert "retention rules" in events.why
        assert [await verdict(hub, one) for one in ("late.1", ">", "late.2")] == ["unknown", "unknown", "complete"]
        assert "events of late.1 at other hubs may not reach this hub" in caplog.text
        assert unshared(hub) == (1, 0)


async def test_beyond_the_bound_all_topics_count_as_missing(monkeypatch):
    monkeypatch.setattr("broker.hub.topics.missing.MAX_MISSING_TOPICS", 1)
    async with a_hub() as hub, connect(hub.ticket) as spoke, spoke.subscribe("other") as events:
        assert await events.settle(TIMEOUT) == "complete"
        for topic in ("late.1", "late.1"):
            hub.router.missing.add(topic)
        assert unshared(hub) == (1, 0)
        hub.router.missing.add("late.2")
        await until(lambda: events.verdict == "unknown")
        assert [await verdict(hub, one) for one in ("another", "hub.presence.*")] == ["unknown", "complete"]
        assert unshared(hub) == (1, 1)
