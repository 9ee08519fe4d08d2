"""Swarm members report their positions to the hub, which keeps publishers from running too far ahead."""

from __future__ import annotations

import pytest

from broker.protocol.gossip.progress import REPORT_EVENTS
from tests.protocol.gossip.rig import member_positions
from tests.rig import TIMEOUT, until
from tests.spoke.gossip.rig import TOPIC, outbox_of, publish, reading, resume_receiving, stop_receiving, swarm_of

pytestmark = pytest.mark.slow

EVENTS = 20_000


async def test_members_report_progress_and_a_flood_stays_within_the_lead() -> None:
    async with swarm_of(3) as (hub, (author, one, two)), reading(one) as first, reading(two) as second:
        await publish(author, range(10))
        await first.expect(range(10))
        await second.expect(range(10))
        await until(lambda: [spoke.carrier(TOPIC) for spoke in (one, two)] == ["gossip"] * 2)
        pacing, ahead = hub.router.swarms.by_topic[TOPIC].pacing, []
        box = outbox_of(author)
        sequence = author.node_id, box.publication.epoch
        await until(lambda: len(member_positions(pacing, sequence)) == 2)  # the hub waits only for those that reported
        allowed, beyond = 0, list[int]()
        heard = type(pacing).on_report

        def hears(key: tuple[str, str], peer: int, seq: int, patience: float, now: float) -> bool:
            nonlocal allowed
            allowed = max(allowed, pacing.max_lead(key))
            ahead.append(box.gossiped - seq)
            beyond.append(ahead[-1] - allowed)
            return heard(pacing, key, peer, seq, patience, now)

        pacing.on_report = hears  # type: ignore[method-assign]
        await publish(author, range(10, EVENTS))
        await author.flush(TIMEOUT)
        await first.expect(range(EVENTS))
        await second.expect(range(EVENTS))
        assert len(ahead) >= 2 * (EVENTS // (2 * REPORT_EVENTS)), "at least every second report that is due arrives"
        assert max(beyond) <= 0, "as far as it has ever been let"
        for reader in (first, second):
            assert all(verdict.status == "complete" or verdict.lost == () for verdict in reader.events.verdicts)


async def test_a_member_that_hangs_is_waited_for_and_then_left_behind_and_gets_all_of_it_in_the_end() -> None:
    async with swarm_of(2) as (hub, (author, one)), reading(one, max_block=1.0) as reader:
        await publish(author, range(1_000))
        await reader.expect(range(1_000))
        pacing = hub.router.swarms.by_topic[TOPIC].pacing
        await until(lambda: bool(member_positions(pacing, (author.node_id, outbox_of(author).publication.epoch))))
        stop_receiving(one)
        await publish(author, range(1_000, 8_000))
        await author.flush(2 * TIMEOUT)
        assert pacing.left_behind == 1
        assert author.carrier(TOPIC) == "gossip", "flow control is not mistaken for a missing acknowledgement"
        resume_receiving(one)
        await reader.expect(range(8_000))
        assert reader.events.verdicts[0].lost == ()
