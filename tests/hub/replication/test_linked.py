"""Events cross between hubs over their link."""

from contextlib import AsyncExitStack

import pytest

from broker import SpokeOptions, connect
from tests.hub.cluster.rig import invite_ticket, only
from tests.hub.gossip.rig import NO_GOSSIP, joined, publish, verdict
from tests.rig import TIMEOUT, a_hub, details, take, until

pytestmark = pytest.mark.slow


def drop_events(patch, hub, to):
    """Make ``hub`` find its link to another hub full whenever it forwards events."""
    lagging, try_send = hub.router.lagging, hub.router.lagging.try_send

    def unless_forwarded(peer, frames):
        is_event = hub.router.sessions[peer].node_id == to.node_id and frames and b'"meta"' in frames[0]
        return not is_event and try_send(peer, frames)

    patch.setattr(lagging, "try_send", unless_forwarded)


@pytest.mark.parametrize(
    "configs",
    [(NO_GOSSIP, NO_GOSSIP), (NO_GOSSIP, {}), ({}, NO_GOSSIP), ({}, {"gossip": {"message_bytes": 8192}})],
    ids=["both-off", "first-off", "second-off", "sizes-differ"],
)
async def test_hubs_that_cannot_gossip_with_each_other_exchange_events(tmp_path, configs):
    async with a_hub(data=tmp_path / "first", **configs[0]) as first:
        await publish(first, "orders.before")
        async with (
            joined(first, tmp_path, **configs[1]) as second,
            connect(first.ticket) as one,
            connect(second.ticket) as two,
            one.subscribe("orders.>", since="start") as at_first,
            two.subscribe("orders.>", since="start") as at_second,
        ):
            await publish(first, "orders.1")
            await publish(second, "orders.2", "orders.1")
            for events in (at_first, at_second):
                assert sorted(details(await take(events, 4))) == ["orders.1", "orders.1", "orders.2", "orders.before"]
                assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))


async def test_light_topics_cross_in_order_without_a_swarm(tmp_path):
    async with (
        a_hub(data=tmp_path / "first") as first,
        joined(first, tmp_path) as second,
        connect(first.ticket) as publisher,
        connect(second.ticket) as spoke,
        spoke.subscribe("user.*") as events,
    ):
        await events.settle(TIMEOUT)
        for number in range(200):
            await publisher.publish(f"user.{number % 20}", number)
        got = await take(events, 200)
        for user in range(20):
            assert [one.detail for one in got if one.type == f"user.{user}"] == list(range(user, 200, 20))
        assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))
        assert await verdict(second, "user.*", since="start") == "complete"
        assert first.router.swarms.by_topic == second.router.swarms.by_topic == {}


async def test_a_hub_with_a_swarm_and_one_without_exchange_events(tmp_path, monkeypatch):
    async with a_hub(data=tmp_path / "first") as first, joined(first, tmp_path) as second:
        monkeypatch.setattr(second.router.swarms, "open", lambda *_, **__: None)  # as at the limit
        async with (
            connect(first.ticket) as member,
            connect(first.ticket) as publisher,
            connect(second.ticket) as spoke,
            member.subscribe("news") as by_gossip,
            spoke.subscribe("news") as by_link,
        ):
            assert await by_gossip.settle(TIMEOUT) == await by_link.settle(TIMEOUT) == "complete"
            for number in range(6):
                await (
                    spoke.publish("news", number) if number % 2 else publisher.publish("news", number, carrier="gossip")
                )
                assert details(await take(by_gossip, 1)) == details(await take(by_link, 1)) == [number]
                await until(lambda: first.router.topics.by_name["news"].gossip_subscribers)


async def test_the_last_event_that_a_full_link_dropped_is_fetched(tmp_path, monkeypatch):
    async with (
        a_hub(data=tmp_path / "first") as first,
        joined(first, tmp_path) as second,
        connect(second.ticket) as spoke,
        spoke.subscribe("news") as events,
    ):
        await events.settle(TIMEOUT)
        with monkeypatch.context() as patch:
            drop_events(patch, first, second)
            await publish(first, "news")
            await until(lambda: first.router.swarms.linked.counts.dropped)
        assert details(await take(events, 1)) == ["news"]


async def test_a_hub_that_was_stopped_catches_up(tmp_path):
    async with a_hub(data=tmp_path / "first") as first:
        async with joined(first, tmp_path):
            await publish(first, "t.0")
        topics = [f"t.{number}" for number in range(300)]
        await publish(first, *topics)
        async with (
            a_hub(data=tmp_path / "second") as second,
            connect(second.ticket) as spoke,
            spoke.subscribe("t.*", since="start") as events,
        ):
            assert sorted(details(await take(events, 301))) == sorted(["t.0", *topics])


async def test_what_only_one_hub_got_from_a_stopped_hub_reaches_the_others(tmp_path, monkeypatch):
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(a_hub(data=tmp_path / "first"))
        second = await stack.enter_async_context(joined(first, tmp_path))
        spoke = await stack.enter_async_context(connect(second.ticket))
        events = await stack.enter_async_context(spoke.subscribe("news"))
        await events.settle(TIMEOUT)
        async with a_hub(data=tmp_path / "third", join=invite_ticket(first, "realm").encode()) as third:
            await until(lambda: len(third.router.sessions.hubs()) == len(first.router.sessions.hubs()) == 2)
            drop_events(monkeypatch, third, second)
            monkeypatch.setattr(third.router.lagging, "heads_for", lambda *_: [])
            async with connect(third.ticket) as publisher:
                await publisher.publish("news", 1)
            await until(lambda: "news" in first.router.topics.by_name)
        assert details(await take(events, 1)) == [1]


async def test_events_go_around_a_cut_between_two_of_three_hubs(tmp_path, monkeypatch):
    async with (
        a_hub(data=tmp_path / "first") as middle,
        joined(middle, tmp_path) as left,
        a_hub(data=tmp_path / "third", join=invite_ticket(middle, "realm").encode()) as right,
        connect(only(left)) as publisher,
        connect(only(right)) as spoke,
        spoke.subscribe("news") as events,
    ):
        await until(lambda: all(len(hub.router.sessions.hubs()) == 2 for hub in (left, middle, right)))
        await events.settle(TIMEOUT)
        await publisher.publish("news", 0)
        assert details(await take(events, 1)) == [0]
        monkeypatch.setattr(left.router.lagging, "heads_for", lambda *_: [])
        drop_events(monkeypatch, left, right)
        await publisher.publish("news", 1)  # before the hubs notice the cut
        await until(lambda: len(middle.router.topics.by_name["news"].ring) == 2)
        for hub, other in ((left, right), (right, left)):
            hub.router.dialling.remove_target(other.node_id)
        for peer in list(left.router.sessions.by_node.get(right.node_id, ())):
            left.router.close(peer, 2, "cut by a test")
        assert details(await take(events, 1)) == [1]
        await publisher.publish("news", 2)
        assert details(await take(events, 1)) == [2]
        assert len(right.router.sessions.hubs()) == 1


@pytest.mark.parametrize("gossip", [True, False])
async def test_a_publisher_keeps_its_order_when_it_moves_to_another_hub(tmp_path, gossip):
    options = SpokeOptions(backoff_first=0.01, gossip=gossip)
    async with AsyncExitStack() as stack, AsyncExitStack() as leaving:
        first = await stack.enter_async_context(a_hub(data=tmp_path / "first"))
        second = await leaving.enter_async_context(joined(first, tmp_path))
        spoke = await stack.enter_async_context(connect(first.ticket))
        events = await stack.enter_async_context(spoke.subscribe("news"))
        await events.settle(TIMEOUT)
        publisher = await stack.enter_async_context(connect(second.ticket, options=options))
        for number in range(200):
            await publisher.publish("news", number)
            if number == 100:
                await publisher.flush()
                await leaving.aclose()
        await publisher.flush()
        assert details(await take(events, 200)) == list(range(200))
        assert (await events.settle(TIMEOUT)).startswith(("complete", "repaired"))
