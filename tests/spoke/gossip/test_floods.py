"""The hub feeds a flood into a swarm no faster than the members take it."""

import pytest

from broker.protocol.gossip.progress import WINDOW_BYTES
from tests.hub.gossip.rig import tolerate_lag
from tests.rig import TIMEOUT, MetricValues, until
from tests.spoke.gossip.rig import TOPIC, publish, reading, resume_receiving, sent, stop_receiving, swarm_of

pytestmark = pytest.mark.slow

TEXT = "x" * 10_000
FLOOD = [[number, TEXT] for number in range(3 * WINDOW_BYTES // len(TEXT))]


async def until_members(hub, count):
    await until(lambda: len(hub.router.topics.by_name[TOPIC].gossip_subscribers) == count)


async def test_only_the_hub_feeds_the_swarm_and_it_compresses():
    async with swarm_of(3) as (hub, (author, one, two)), reading(one) as first, reading(two) as second:
        await until_members(hub, 2)
        await publish(author, FLOOD)
        for reader in (first, second):
            await reader.expect(FLOOD)
        assert sent(author) == 0
        counts = two.gossip_counts()
        assert counts["events_in"] == len(FLOOD)
        assert counts["bytes_in"] < len(FLOOD) * len(TEXT) / 10


async def test_a_member_that_hangs_is_waited_for_until_its_max_block_and_gets_all_in_the_end(monkeypatch):
    tolerate_lag(monkeypatch)  # so that only max_block can end the wait
    async with (
        swarm_of(3, limits={"idle_timeout": 600}) as (hub, (author, one, two)),
        reading(one, max_block=1.0) as hanging,
        reading(two) as other,
    ):
        await until_members(hub, 2)
        stop_receiving(one)
        await publish(author, FLOOD)
        await author.flush(TIMEOUT)
        await other.expect(FLOOD)
        assert MetricValues(hub)("swarm_left_behind_total") == 1
        resume_receiving(one)
        await hanging.expect(FLOOD)
