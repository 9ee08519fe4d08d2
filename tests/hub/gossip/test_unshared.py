"""A subscriber's verdict is never ``complete`` while events of its topics stay at a hub that shares topics only by
gossip, as earlier releases do."""

import pytest

from broker import connect
from tests.hub.gossip.rig import NO_GOSSIP, joined, publish, verdict
from tests.rig import TIMEOUT, a_hub, a_peer, details, take, until

pytestmark = pytest.mark.usefixtures("only_by_gossip")


@pytest.fixture
def one_swarm(monkeypatch):
    monkeypatch.setattr("broker.hub.gossip.swarms.MAX_SWARMS", 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "configs",
    [(NO_GOSSIP, NO_GOSSIP), (NO_GOSSIP, {}), ({}, NO_GOSSIP), ({}, {"gossip": {"message_bytes": 8192}})],
    ids=["both-off", "first-off", "second-off", "sizes-differ"],
)
async def test_hubs_that_cannot_gossip_with_each_other_say_unknown(tmp_path, caplog, configs):
    async with (
        a_hub(data=tmp_path / "first", **configs[0]) as first,
        connect(first.ticket) as spoke,
        spoke.subscribe("orders.>") as early,
    ):
        assert await early.settle(TIMEOUT) == "complete"
        async with joined(first, tmp_path, **configs[1]) as second:
            await publish(second, "orders.1")
            await until(lambda: early.verdict == "unknown")
            assert "gossip" in early.why
            for hub in (first, second):
                assert await verdict(hub, "orders.>") == "unknown"
                assert await verdict(hub, "hub.presence.*") == "complete"
                assert f"events at hub {hub.node_id[:10]} do not reach this hub" in caplog.text


@pytest.mark.slow
async def test_a_topic_beyond_the_swarm_limit_is_unknown_at_the_other_hub_only(tmp_path, caplog, one_swarm):
    async with (
        a_hub(data=tmp_path / "first") as first,
        joined(first, tmp_path) as second,
        connect(second.ticket) as spoke,
        spoke.subscribe("shared") as shared,
        spoke.subscribe("late.>") as late,
    ):
        assert await late.settle(TIMEOUT) == "complete"
        await publish(first, "shared", "late.1")
        await until(lambda: late.verdict == "unknown")
        assert "swarm" in late.why
        assert details(await take(shared, 1)) == ["shared"]
        assert (await shared.settle(TIMEOUT) != "unknown", shared.why) == (True, "")
        assert [await verdict(second, one) for one in ("late.1", ">", "late.2")] == ["unknown", "unknown", "complete"]
        assert await verdict(first, "late.>", since="start") == "complete"
        assert f"events of late.1 do not reach hub {second.node_id[:10]}" in caplog.text
        assert "is delivered by stream" not in caplog.text


async def test_a_hub_that_joins_later_learns_which_topics_it_lacks(tmp_path, one_swarm):
    async with a_hub(data=tmp_path / "first") as first:
        await publish(first, "shared", "late.1")
        async with (
            joined(first, tmp_path) as second,
            connect(second.ticket) as spoke,
            spoke.subscribe("late.*", since="start") as events,
        ):
            await until(lambda: events.verdict == "unknown")


@pytest.mark.slow
async def test_a_hub_that_cannot_join_a_swarm_says_unknown_until_it_has_joined(tmp_path, monkeypatch):
    async with a_hub(data=tmp_path / "first") as first, joined(first, tmp_path) as second:
        with monkeypatch.context() as patch:
            patch.setattr(second.router.swarms, "open", lambda *_, **__: None)  # as at the limit
            async with connect(second.ticket) as spoke, spoke.subscribe("late.*") as events:
                assert await events.settle(TIMEOUT) == "complete"
                await publish(first, "late.1")
                await until(lambda: events.verdict == "unknown")
        (link, *_) = first.router.sessions.hubs()
        first.router.close(link.peer, 2, "cut by a test")
        async with connect(second.ticket) as spoke, spoke.subscribe("late.*", since="start") as events:
            assert details(await take(events, 1)) == ["late.1"]
        assert await verdict(second, "late.*") == "complete"


@pytest.mark.slow
async def test_beyond_the_bound_all_topics_count_as_missing(tmp_path, monkeypatch, one_swarm):
    monkeypatch.setattr("broker.hub.topics.missing.MAX_MISSING_TOPICS", 1)
    async with (
        a_hub(data=tmp_path / "first") as first,
        joined(first, tmp_path) as second,
        connect(second.ticket) as spoke,
        spoke.subscribe("other") as events,
    ):
        assert await events.settle(TIMEOUT) == "complete"
        await publish(first, "shared", "late.1", "late.2")
        await until(lambda: events.verdict == "unknown")


async def test_a_single_hub_stays_complete_and_takes_no_report_from_a_spoke(one_swarm):
    for config in (NO_GOSSIP, {"topics": {"carrier": "gossip"}}):
        async with a_hub(**config) as hub, a_peer(hub.ticket) as peer:
            peer.send("hub.unshared", {"topics": ["b"]})
            await peer.receive("hub.error", code="ACCESS_DENIED")
            await publish(hub, "a", "b")
            assert await verdict(hub, ">", since="start") == "complete"
