"""Clusters of hubs: what they share, who is admitted, and failover when one of them dies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from broker import Hub, connect
from broker import _gossip_ext as ext
from broker.config import HubConfig
from broker.errors import ConfigError, Refused, ValidationFailed
from broker.hub.cluster_state import Cluster
from broker.keys import admin_key_path, load
from broker.protocol.ticket import Ticket
from broker.spoke.options import SpokeOptions
from tests.hub.cluster.rig import (
    FAST,
    cluster_invite,
    dial,
    invite_ticket,
    knows_hub,
    send_control,
    subscribed,
    two_hubs,
)
from tests.redis.in_memory_rig import on_redis
from tests.rig import MetricValues, details, take, until

STREAM_ONLY = SpokeOptions(gossip=False)
GOSSIP = FAST | {"topics": {"carrier": "gossip"}}


@asynccontextmanager
async def two_hubs_again(tmp_path: Path, config=FAST) -> AsyncIterator[tuple[Hub, Hub]]:
    """Restart the hubs of `two_hubs` from their data directories."""
    async with (
        Hub(HubConfig(**on_redis(tmp_path / "one"), **config)) as one,
        Hub(HubConfig(**on_redis(tmp_path / "two"), **config)) as two,
    ):
        await until(lambda: one.router.sessions.hubs() and two.router.sessions.hubs())
        yield one, two


async def test_events_reach_the_spokes_of_either_hub(tmp_path: Path) -> None:
    async with (
        two_hubs(tmp_path) as (one, two),
        connect(one.ticket, name="a") as a,
        connect(two.ticket, name="b") as b,
        connect(two.ticket, name="c", options=STREAM_ONLY) as c,
        a.subscribe("x.>") as at_a,
        b.subscribe("x.>") as at_b,
        c.subscribe("x.>") as at_c,
    ):
        await subscribed(one, 1)
        await subscribed(two, 2)
        for number in range(50):
            await a.publish("x.one", number)
        for number in range(50):
            await c.publish("x.two", number)
        for events in (at_a, at_b, at_c):
            got = await take(events, 100)
            assert [event.detail for event in got if event.type == "x.one"] == list(range(50))
            assert [event.detail for event in got if event.type == "x.two"] == list(range(50))
            assert not any(verdict.lost or verdict.missing for verdict in events.verdicts)
        await a.flush()
        await c.flush()


async def test_a_hub_is_not_counted_as_a_spoke(tmp_path: Path) -> None:
    async with two_hubs(tmp_path) as (one, two), connect(one.ticket, name="a"):
        assert MetricValues(one)("spokes_connected") == 1
        assert MetricValues(two)("spokes_connected") == 0
        assert MetricValues(two)("quic_connections", alpn="alkhub/1") >= 1


async def test_a_hub_that_joins_late_has_earlier_events(tmp_path: Path) -> None:
    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **FAST)) as one, connect(one.ticket) as publisher:
        for number in range(200):
            await publisher.publish("x.y", number)
        await publisher.flush()
        joining = HubConfig(**on_redis(tmp_path / "two"), join=cluster_invite(one), **FAST)
        async with (
            Hub(joining) as two,
            connect(two.ticket, options=STREAM_ONLY) as reader,
            reader.subscribe("x.y", since="start") as events,
        ):
            assert details(await take(events, 200)) == list(range(200))
            assert events.verdict in ("complete", "repaired(200)") or events.verdict.startswith("repaired")


@pytest.mark.slow
async def test_a_spoke_whose_hub_dies_fails_over_to_the_other(tmp_path: Path) -> None:
    options = SpokeOptions(idle_timeout=2.0)
    async with (
        two_hubs(tmp_path) as (one, two),
        connect(one.ticket, name="reader", options=options) as reader,
        connect(two.ticket, name="author") as publisher,
        reader.subscribe("x.y") as events,
    ):
        await subscribed(one, 1)
        for number in range(20):
            await publisher.publish("x.y", number)
        assert details(await take(events, 20)) == list(range(20))
        await until(lambda: knows_hub(reader, two))
        one.router.endpoint.close()
        for number in range(20, 40):
            await publisher.publish("x.y", number)
        assert details(await take(events, 20)) == list(range(20, 40))
        await until(lambda: reader.connected and reader.hub_node_id == two.node_id)
        for number in range(40, 60):
            await publisher.publish("x.y", number)
        assert details(await take(events, 20)) == list(range(40, 60))
        assert not any(verdict.lost or verdict.missing for verdict in events.verdicts)
        assert all(verdict.received == 60 for verdict in events.verdicts)


@pytest.mark.slow
async def test_a_ticket_names_the_other_hubs(tmp_path: Path, dead_address) -> None:
    async with two_hubs(tmp_path) as (one, two):
        await until(lambda: Ticket.decode(one.ticket).others)
        ticket = Ticket.decode(one.ticket)
        assert [other.node_id for other in ticket.others] == [two.node_id]
        dead = Ticket(ext.node_id(ext.generate_secret()), (dead_address,), others=ticket.others)
        async with connect(dead, timeout=10) as spoke:
            assert spoke.hub_node_id == two.node_id


async def test_a_ban_holds_in_the_whole_cluster(tmp_path: Path) -> None:
    async with (
        two_hubs(tmp_path, GOSSIP) as (one, two),
        connect(two.ticket, name="good") as good,
        connect(two.ticket, name="bad") as bad,
        good.subscribe("x.y") as events,
        bad.subscribe("x.y") as unread,
    ):
        await subscribed(two, 2)
        await good.publish("x.y", 1)
        await take(events, 1)
        await take(unread, 1)
        before = two.router.swarms.cluster.generation("x.y")
        banned = bad.node_id
        one.router.admission.ban(banned)
        await until(lambda: banned in two.router.admission.policy.deny and banned not in two.router.sessions.by_node)
        await until(lambda: two.router.swarms.cluster.generation("x.y") > before)
        await until(lambda: same_generation(one, two, "x.y"))
        await good.publish("x.y", 2)
        async with asyncio.timeout(40):  # if lost in the move to the new swarm, it is repaired
            assert (await anext(events)).detail == 2
        await until(lambda: banned not in one.router.swarms.members.peers.node_ids())
        two.router.admission.unban(banned)
        await until(lambda: banned not in one.router.admission.policy.deny)


def same_generation(one: Hub, two: Hub, topic: str) -> bool:
    """Return whether both hubs' swarms and cluster states have the same generation for a topic."""
    generations = set()
    for hub in (one, two):
        swarm = hub.router.swarms.by_topic.get(topic)
        generations |= {hub.router.swarms.cluster.generation(topic), swarm and swarm.overlay.generation}
    return len(generations) == 1


@pytest.mark.slow
@pytest.mark.parametrize("banning", [0, 1])
async def test_a_ban_at_either_hub_moves_both_to_a_new_swarm(tmp_path: Path, banning: int) -> None:
    async with (
        two_hubs(tmp_path, GOSSIP) as hubs,
        connect(hubs[0].ticket, name="bad") as bad,
        connect(hubs[0].ticket, name="one") as one,
        connect(hubs[1].ticket, name="two") as two,
        bad.subscribe("x.y"),
        one.subscribe("x.y") as at_one,
        two.subscribe("x.y") as at_two,
    ):
        await subscribed(hubs[0], 2)
        await subscribed(hubs[1], 1)
        await one.publish("x.y", 1)
        await take(at_two, 1)
        await take(at_one, 1)
        await until(lambda: same_generation(*hubs, "x.y"))
        swarms = [hub.router.swarms.by_topic["x.y"] for hub in hubs]
        await until(lambda: swarms[0].overlay.may_know_id(bad.node_id))
        before = swarms[0].overlay.generation
        hubs[banning].router.admission.ban(bad.node_id)
        await until(lambda: same_generation(*hubs, "x.y") and swarms[0].overlay.generation > before)
        await one.publish("x.y", 2)
        await two.publish("x.y", 3)
        async with asyncio.timeout(40):
            assert {(await anext(at_one)).detail for _ in range(2)} == {2, 3}
            assert {(await anext(at_two)).detail for _ in range(2)} == {2, 3}


async def test_a_spoke_invited_by_one_hub_is_admitted_at_the_other(tmp_path: Path) -> None:
    async with two_hubs(tmp_path, open=False) as (one, two), connect(invite_ticket(one)) as guest:
        await until(lambda: two.router.admission.policy.admitted(guest.node_id))


async def test_a_hub_rejoins_its_cluster_without_a_new_invite(tmp_path: Path) -> None:
    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **FAST)) as one:
        ticket = cluster_invite(one)
        async with Hub(HubConfig(**on_redis(tmp_path / "two"), join=ticket, **FAST)) as two:
            topic_id = two.router.swarms.cluster.swarm_id("x", 1)
        async with Hub(HubConfig(**on_redis(tmp_path / "two"), join=ticket, **FAST)) as two:
            assert two.router.swarms.cluster.swarm_id("x", 1) == topic_id == one.router.swarms.cluster.swarm_id("x", 1)
            await until(lambda: two.router.sessions.hubs() and one.router.sessions.hubs())


async def test_a_hub_that_has_run_alone_joins(tmp_path: Path) -> None:
    async with Hub(HubConfig(**on_redis(tmp_path / "two"), **FAST)) as two:
        two.router.swarms.cluster.rekey({"x": 1})
    async with two_hubs(tmp_path) as (one, two):
        assert two.router.swarms.cluster.swarm_id("x", 1) == one.router.swarms.cluster.swarm_id("x", 1)
        assert two.router.swarms.cluster.generation("y") == one.router.swarms.cluster.generation("y")


async def test_a_hub_that_was_killed_while_it_joined_joins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub dies after it has stored the cluster's secret and before the list of hubs. The invite is
    spent by then."""

    def dies(*_: Any, **__: Any) -> None:
        raise RuntimeError("killed")

    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **FAST)) as one:
        joining = HubConfig(**on_redis(tmp_path / "two"), join=cluster_invite(one), **FAST)
        with monkeypatch.context() as patch:
            patch.setattr(Cluster, "merge", dies)
            with pytest.raises(RuntimeError, match="killed"):
                await Hub(joining).__aenter__()
        async with Hub(joining) as two:
            await until(lambda: one.router.sessions.hubs() and two.router.sessions.hubs())


async def test_a_hub_of_one_cluster_does_not_join_another(tmp_path: Path) -> None:
    """The first hub's data directory is a new one, the second's is not."""
    async with two_hubs(tmp_path) as (one, _):
        pass
    async with Hub(HubConfig(**on_redis(tmp_path / "anew", server="another"), **FAST)) as anew:
        with pytest.raises(
            ConfigError,
            match=rf"a different cluster than the hub {anew.node_id[:10]}.*: its hubs are {one.node_id[:10]}",
        ):
            async with Hub(HubConfig(**on_redis(tmp_path / "two"), join=cluster_invite(anew), **FAST)):
                pass


async def test_without_an_invite_nobody_joins(tmp_path: Path) -> None:
    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **FAST)) as one:
        with pytest.raises(
            Refused, match=r"(?s)^(?!(.*--scopes realm){2}).*broker invite TICKET --scopes realm"
        ):  # once
            async with Hub(HubConfig(**on_redis(tmp_path / "two"), join=one.ticket, **FAST)):
                pass
        assert not one.router.swarms.cluster.others
        async with connect(one.ticket) as spoke:
            send_control(spoke, "hub.realm", {"base": 99, "kept": {}, "hubs": [], "admitted": {}, "banned": []})
            await spoke.publish("x", "follows that message", confirm=True)
        assert one.router.swarms.cluster.generation("x") == 1


async def test_two_hubs_keep_one_connection(tmp_path: Path) -> None:
    async with two_hubs(tmp_path) as (one, two):
        dial(one, two)
        dial(two, one)
        await until(lambda: len(one.router.sessions.hubs()) == 1 == len(two.router.sessions.hubs()))
        async with (
            connect(one.ticket) as a,
            connect(two.ticket) as b,
            b.subscribe("x.y") as events,
        ):
            await subscribed(two, 1)
            await a.publish("x.y", 1)
            assert details(await take(events, 1)) == [1]
            await asyncio.wait_for(a.flush(), 10)


@pytest.mark.slow
async def test_a_lifted_ban_does_not_come_back(tmp_path: Path) -> None:
    """A lifted ban returns neither with the other hub's next decision, nor from a hub that was down and
    still has it."""
    stranger, another = (ext.node_id(ext.generate_secret()) for _ in range(2))
    async with two_hubs(tmp_path) as (one, two):
        one.router.admission.ban(stranger)
        await until(lambda: stranger in two.router.admission.policy.deny)
        one.router.admission.unban(stranger)
        await until(lambda: stranger not in two.router.admission.policy.deny)
        two.router.admission.ban(another)
        await until(lambda: another in one.router.admission.policy.deny)
        assert stranger not in one.router.admission.policy.deny
        two.router.admission.unban(another)
        await until(lambda: another not in one.router.admission.policy.deny)
        one.router.admission.ban(stranger)
        await until(lambda: stranger in two.router.admission.policy.deny)
    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **FAST)) as one:
        one.router.admission.unban(stranger)
    async with two_hubs_again(tmp_path) as (one, two):
        assert stranger not in one.router.admission.policy.deny | two.router.admission.policy.deny


SCOPED = FAST | {"access": {"scopes": {"narrow": {}, "wide": {}}}}


def invited(hub: Hub, node_id: str, *scopes: str) -> None:
    """Redeem an invite with these scopes for a NodeId."""
    secret, _ = hub.router.admission.create_invite(scopes, 60)
    assert hub.router.admission.redeem(node_id, secret)


async def agreed(hubs: tuple[Hub, Hub], node_id: str, scope: str) -> None:
    await until(lambda: {hub.router.admission.permissions_of(node_id).scopes for hub in hubs} == {(scope,)})


@pytest.mark.slow
async def test_the_scopes_of_the_latest_invite_hold_in_the_whole_cluster(tmp_path: Path) -> None:
    """This holds for narrower and wider scopes, from either hub, and also while the other hub is down."""
    spoke = ext.node_id(ext.generate_secret())
    async with two_hubs(tmp_path, both=SCOPED) as (one, two):
        for hub, scope in ((one, "wide"), (one, "narrow"), (two, "wide")):
            invited(hub, spoke, scope)
            await agreed((one, two), spoke, scope)
    async with Hub(HubConfig(**on_redis(tmp_path / "one"), **SCOPED)) as one:
        invited(one, spoke, "narrow")
    async with two_hubs_again(tmp_path, SCOPED) as hubs:
        await agreed(hubs, spoke, "narrow")


async def test_hubs_that_granted_scopes_concurrently_agree_on_one_grant() -> None:
    spoke = ext.node_id(ext.generate_secret())
    async with Hub(HubConfig(**SCOPED)) as one, Hub(HubConfig(**SCOPED)) as two:
        invited(one, spoke, "narrow")
        invited(two, spoke, "wide")
        states = [hub.router.admission.shared_state() for hub in (one, two)]
        assert [one.router.admission.merge(states[1]), two.router.admission.merge(states[0])].count(True) == 1
        assert one.router.admission.permissions_of(spoke).scopes == two.router.admission.permissions_of(spoke).scopes


async def test_unversioned_scopes_replace_no_others() -> None:
    """Of two admissions that were stored without a version, it is unknown which is newer."""
    known, new = (ext.node_id(ext.generate_secret()) for _ in range(2))
    async with Hub(HubConfig(**SCOPED)) as hub:
        admission = hub.router.admission
        empty = admission.shared_state()
        assert admission.merge(empty | {"admitted": {known: ["narrow"]}})
        assert admission.merge(empty | {"admitted": {known: ["wide"], new: ["wide"]}})
        assert (admission.permissions_of(known).scopes, admission.permissions_of(new).scopes) == (
            ("narrow",),
            ("wide",),
        )


async def test_a_hub_of_the_cluster_cannot_be_banned(tmp_path: Path) -> None:
    """A hub knows the cluster's secret, so the error explains what to do instead."""
    async with (
        two_hubs(tmp_path) as (one, two),
        connect(one.ticket, secret=load(admin_key_path(tmp_path / "one"))) as admin,
    ):
        with pytest.raises(ValidationFailed, match="a hub of the cluster"):
            await admin.call("hub.ban", {"node_id": two.node_id})
        assert two.node_id not in one.router.admission.policy.deny
