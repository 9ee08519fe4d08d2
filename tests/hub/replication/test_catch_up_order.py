"""What readers get at a hub that joined after retention had removed events."""

import pytest

from broker import connect
from tests.hub.gossip.rig import joined
from tests.rig import TIMEOUT, a_hub, details, take, until


@pytest.mark.slow
async def test_a_replay_reports_at_once_what_was_removed_before_its_hub_joined(tmp_path):
    topics = {"retention": {"t": {"events": 3}}}

    async def check(hub):
        async with connect(hub.ticket) as spoke, spoke.subscribe("t", since="start") as events:
            assert details(await take(events, 3)) == [3, 4, 5]
            assert (await events.settle(TIMEOUT)).startswith("lost")
        assert not hub.router.swarms.totals.repairs_served

    async with a_hub(data=tmp_path / "first", topics=topics) as first:
        for numbers in ((0, 1), (2, 3), (4, 5)):
            async with connect(first.ticket) as spoke:
                for number in numbers:
                    await spoke.publish("t", number, confirm=True)
        await until(lambda: first.router.store.topics["t"].first == 3)
        async with joined(first, tmp_path, topics=topics) as second:
            await until(lambda: (topic := second.router.store.topics.get("t")) and topic.stored == 3)
            await check(second)
    async with a_hub(data=tmp_path / "second", topics=topics) as second:
        await check(second)


@pytest.mark.slow
async def test_a_log_that_lacks_the_start_of_a_sequence_is_not_complete(tmp_path):
    topics = {"retention": {"t": {"events": 3}}}
    async with a_hub(data=tmp_path / "first", topics=topics) as first:
        async with connect(first.ticket) as spoke:
            for number in range(6):
                await spoke.publish("t", number, confirm=True)
        await until(lambda: first.router.store.topics["t"].first == 3)
        async with joined(first, tmp_path, topics=topics) as second, connect(second.ticket) as spoke:
            await until(lambda: (topic := second.router.store.topics.get("t")) and topic.stored == 3)
            async with spoke.subscribe("t", since="start", carrier="log") as events:
                assert details(await take(events, 3)) == [3, 4, 5]
                assert await events.settle(TIMEOUT) == "unknown"
