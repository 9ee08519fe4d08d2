"""Swarm members repair gaps among themselves while no hub is reachable."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any

import pytest

from broker import Spoke, connect
from broker.protocol.codec import encode
from broker.protocol.topics.sequence import Repair
from broker.spoke.ending import SHORT_TIMEOUT
from broker.spoke.gossip import peer_repair as members_module
from broker.spoke.gossip.peer_repair import membership_proof
from tests.rig import TIMEOUT, a_hub, until
from tests.spoke.gossip.rig import (
    SLOW,
    TOPIC,
    Reader,
    deaf,
    inject_control,
    link_of,
    peer_connection_ids,
    publish,
    reading,
    responder_of,
    subscriptions_of,
    swarm_of,
    swarms_of,
    until_gossiped,
)

pytestmark = pytest.mark.timeout(180)


@contextmanager
def mute(spoke: Spoke) -> Iterator[None]:
    """Prevent a spoke from requesting repairs from members."""
    ask = subscriptions_of(spoke).ask_members
    subscriptions_of(spoke).ask_members = lambda _hole: False
    try:
        yield
    finally:
        subscriptions_of(spoke).ask_members = ask


@asynccontextmanager
async def without_a_hub(count: int) -> AsyncIterator[tuple[list[Spoke], list[Reader]]]:
    """Yield a publisher and readers in a swarm whose hub has stopped after 100 events."""
    async with AsyncExitStack() as stack:
        async with a_hub(topics={"carrier": "gossip"}) as hub:
            spokes = [
                await stack.enter_async_context(
                    connect(hub.ticket, name=f"s{n}", options=SLOW, timeout=TIMEOUT, leave_timeout=SHORT_TIMEOUT)
                )
                for n in range(count)
            ]
            readers = [await stack.enter_async_context(reading(one)) for one in spokes[1:]]
            await publish(spokes[0], range(100))
            await spokes[0].flush(TIMEOUT)
            for reader in readers:
                await reader.expect(range(100))
        await until(lambda: not any(spoke.connected for spoke in spokes))
        yield spokes, readers


def known(reader: Reader) -> int:
    (verdict,) = reader.events.verdicts
    return verdict.known


@pytest.mark.slow
async def test_the_publisher_fills_a_gap_while_there_is_no_hub() -> None:
    async with without_a_hub(3) as ((author, holey, _), (reader, other)):
        with deaf(holey):
            await publish(author, range(100, 400))
            await other.expect(range(400))
            await until(lambda: known(reader) == 400)
        await reader.expect(range(400))
        (verdict,) = reader.events.verdicts
        assert (verdict.missing, verdict.lost, verdict.repaired) == ((), (), 300)
        assert reader.events.verdict == "pending", "nobody can say whether that is all while the hub is away"
        assert holey.gossip_counts()["members_asked"] >= 1
        assert author.gossip_counts()["members_let_in"] >= 1


@pytest.mark.slow
async def test_a_neighbour_fills_it_when_the_publisher_has_left() -> None:
    async with without_a_hub(3) as ((author, holey, neighbour), (reader, other)):
        with deaf(holey), mute(holey):
            await publish(author, range(100, 400))
            await other.expect(range(400))
            await until(lambda: known(reader) == 400)
            await author.close(SHORT_TIMEOUT)
        await reader.expect(range(400))
        (verdict,) = reader.events.verdicts
        assert (verdict.missing, verdict.lost) == ((), ())
        assert neighbour.gossip_counts()["repairs_answered"] >= 1


@pytest.mark.slow
async def test_events_that_no_member_has_stay_pending_and_are_not_reported_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This holds even after more requests than an unresponsive hub would get."""
    monkeypatch.setattr("broker.protocol.topics.tracker.REPAIR_WAITS", (0.02, 0.04, 0.08, 0.16, 0.28, 0.04))
    async with without_a_hub(3) as ((author, holey, other), (reader, _)):
        for spoke in (author, other):
            monkeypatch.setattr(swarms_of(spoke), "batches", lambda *_range: [])
        with deaf(holey):
            await publish(author, range(100, 200))
            await until(lambda: known(reader) == 200)
        await until(lambda: holey.gossip_counts().get("members_lacked", 0) > 12)
        (verdict,) = reader.events.verdicts
        assert (verdict.missing, verdict.lost) == (((101, 200),), ())
        assert reader.events.verdict == "pending"


async def test_only_proven_members_are_accepted_and_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async with swarm_of(2) as (_, (a, b)), reading(a), reading(b):
        door, (id,) = link_of(a).peer_connections, swarms_of(a).ids(TOPIC)

        def member(proof: Any, topic: Any = TOPIC) -> Any:
            return door.admit(b.node_id, {"member": {"topic": topic, "proof": proof}})

        right = membership_proof(id, b.node_id, a.node_id)
        assert member(right) is not None
        wrong = [right[:-1], "", 7, None, "\ud800", membership_proof(id, a.node_id, b.node_id)]
        wrong += [membership_proof("0" * 64, b.node_id, a.node_id), membership_proof(id, b.node_id, "1" * 64)]
        assert [member(proof) for proof in wrong] == [None] * len(wrong)
        assert member(right, "other") is None
        assert member(right, None) is None
        assert door.admit(b.node_id, {"member": right}) is None
        assert "members_refused" not in a.gossip_counts()
        monkeypatch.setattr(members_module, "MAX_INCOMING", 0)
        assert member(right) is not None, "it is told that there is no room"
        assert a.gossip_counts()["members_refused"] == 1


@pytest.mark.slow
async def test_outgoing_connections_are_bounded_and_each_request_needs_a_proof(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c):
        await publish(a, range(50))
        await rb.expect(range(50))
        hole = Repair(TOPIC, a.node_id, rb.events.verdicts[0].epoch, 1, 50)
        assert subscriptions_of(b).ask_members(hole)
        await until(lambda: a.gossip_counts().get("members_let_in") == 1)  # the author first
        await until(lambda: a.gossip_counts().get("repairs_answered", 0) >= 1)
        (conn,) = peer_connection_ids(b)
        link_of(b).peer_connections.send(conn, [encode("topic.repair", hole.to_json() | {"proof": "0" * 40})])
        await until(lambda: a.gossip_counts().get("members_unproved") == 1)
        await until(lambda: not peer_connection_ids(b))
        monkeypatch.setattr(members_module, "MAX_OUTGOING", 0)
        assert not subscriptions_of(b).ask_members(hole)
        assert b.gossip_counts()["members_full"] == 1
        assert c.gossip_counts().get("members_let_in", 0) == 0


async def test_a_members_batch_is_trusted_only_for_its_signature() -> None:
    async with swarm_of(2) as (_, (a, b)), reading(b) as rb:
        await publish(a, range(20))
        await until_gossiped(a, b, 20)
        await rb.expect(range(20))
        epoch = rb.events.verdicts[0].epoch
        (batch, *_) = swarms_of(b).batches(TOPIC, a.node_id, epoch, 1, 20, 100_000)
        forged = bytearray(batch)
        forged[-1] ^= 1
        assert responder_of(b).accept_batch({"topic": TOPIC, "data": b64encode(forged).decode()}) is None
        assert responder_of(b).accept_batch({"topic": TOPIC, "data": b64encode(batch).decode()}) == (
            TOPIC,
            a.node_id,
            epoch,
        )


async def test_a_removed_peer_may_not_request_repairs() -> None:
    async with swarm_of(3) as (hub, (a, b, c)), reading(b) as rb, reading(c):
        await publish(a, range(50))
        await rb.expect(range(50))
        assert subscriptions_of(b).ask_members(Repair(TOPIC, a.node_id, rb.events.verdicts[0].epoch, 1, 50))
        await until(lambda: bool(peer_connection_ids(a)))
        inject_control(a, "hub.peers", {"remove": [b.node_id]})
        await until(lambda: not peer_connection_ids(a) and not peer_connection_ids(b))
        assert hub.node_id
