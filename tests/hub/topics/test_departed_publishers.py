"""A new subscription is not told of departed publishers, and still gets exactly the events that are due to it."""

import json
from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.hub.topics import replies
from broker.protocol.wire import STARTS
from broker.spoke import runtime
from tests.groups.rig import replace_store
from tests.hub.topics.rig import back_up, unread
from tests.rig import TIMEOUT, a_hub, cut, details, spokes, take, until

TOPICS = [f"t.{number}" for number in range(70)]
"""More topics than `MAX_LISTED_DEPARTED`, so that one departed publisher is too many to list."""


async def publish(spoke, topics, detail):
    for topic in topics:
        await spoke.publish(topic, detail)
    await spoke.flush(TIMEOUT)


async def publish_and_leave(hub, topics=TOPICS):
    async with connect(hub.ticket, name="brief") as spoke:
        await publish(spoke, topics, "old")
    await until(lambda: all(session.registration.name != "brief" for session in hub.router.sessions.values()))


def depart(hub):
    """Make the hub regard all publishers as departed, as a broken connection does, although they can go on."""
    for state in hub.router.topics.by_name.values():
        state.publishers.clear()


async def test_only_connected_publishers_are_listed(tmp_path):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "pub", "sub") as (publisher, spoke):
        await publish_and_leave(hub)
        await publish(publisher, ["t.0"], "old")
        async with spoke.subscribe("t.*") as events:
            assert await unread(events) == []
            assert [verdict.author for verdict in events.verdicts] == [publisher.node_id]
            saved = json.loads(json.dumps(events.positions()))
        assert saved.keys() == {"", "t.0"}
        await publish(publisher, ["t.0", "t.1"], "new")
        async with spoke.subscribe("t.*", since=saved) as events:
            assert await unread(events) == ["new", "new"]
            assert len(events.verdicts) == 2


@pytest.mark.parametrize("case", ["few", "not durable", "no capability"])
async def test_departed_publishers_are_listed(tmp_path, monkeypatch, case):
    topics = TOPICS[: replies.MAX_LISTED_DEPARTED] if case == "few" else TOPICS
    if case == "no capability":
        monkeypatch.setattr(runtime, "CAPABILITIES", tuple(one for one in runtime.CAPABILITIES if one != STARTS))
    async with a_hub(data=tmp_path, topics={"retention": {"t.*": False} if case == "not durable" else {}}) as hub:
        await publish_and_leave(hub, topics)
        async with connect(hub.ticket) as spoke, spoke.subscribe("t.*") as events:
            assert await unread(events) == []
            assert len(events.verdicts) == len(topics)


@pytest.mark.parametrize("reconnects", [False, True])
async def test_a_returning_publisher_continues_without_its_old_events(tmp_path, reconnects):
    async with (
        a_hub(data=tmp_path, topics={"ring_events": 16}) as hub,
        spokes(hub.ticket, "pub", "sub") as (publisher, spoke),
    ):
        await publish(publisher, TOPICS, "old")
        depart(hub)
        async with spoke.subscribe("t.*") as events:
            assert (await unread(events), events.verdicts) == ([], [])
            if reconnects:
                cut(hub, "sub")
            await publish(publisher, ["t.0"] * 40, "new")
            assert details(await take(events, 40)) == ["new"] * 40
            depart(hub)
            await publish(publisher, ["t.1"], "later")
            assert await unread(events) == ["later"]


async def test_the_replay_of_another_subscription_is_not_taken_for_new_events(tmp_path):
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as spoke:
        await publish_and_leave(hub)
        async with spoke.subscribe("t.*") as new:
            assert (await unread(new), new.verdicts) == ([], [])
            async with spoke.subscribe("t.*", since="start") as old:
                assert await unread(old) == ["old"] * len(TOPICS)
            assert await unread(new) == []


@pytest.mark.slow
async def test_a_running_subscription_gets_no_departed_publishers_events_after_a_restore(tmp_path):
    data, copy = tmp_path / "hub", tmp_path / "copy.db"
    async with AsyncExitStack() as stack:
        async with a_hub(data=data) as hub:
            await publish_and_leave(hub)
            (spoke,) = await stack.enter_async_context(spokes(hub.ticket, "sub"))
            events = await stack.enter_async_context(spoke.subscribe("t.*"))
            assert (await unread(events), events.verdicts) == ([], [])
            await back_up(data, copy)
        replace_store(data, copy)
        async with a_hub(data=data) as hub, connect(hub.ticket) as publisher:
            await publish(publisher, ["t.0"], "new")
            assert details(await take(events, 1)) == ["new"]
            assert (await events.settle(TIMEOUT), events.queued) == ("unknown", 0)
