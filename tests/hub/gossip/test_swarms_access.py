"""Access control for swarms, the effect of bans, and what survives a restart of the hub."""

from __future__ import annotations

import base64
import stat
import time
from pathlib import Path
from random import SystemRandom
from typing import Any

import pytest

from broker import _gossip_ext as ext
from broker.errors import ConfigError
from broker.hub.cluster_state import Cluster
from broker.hub.gossip import directory, peers
from broker.protocol.wire import CloseCode
from tests.hub.gossip.rig import (
    EPOCH,
    GOSSIP,
    GossipPeer,
    a_gossip_peer,
    allow_gossip_again,
    event,
    gossip_peers,
    out_of_stream,
    streamed_details,
)
from tests.rig import INVALID_NODE_ID, MetricValues, a_hub, a_peer, until


def scoped(**secrets: bytes) -> dict[str, Any]:
    """Scopes r (reads), w (writes) and rw."""
    scopes = {"r": {"subscribe": [">"]}, "w": {"publish": [">"]}, "rw": {"subscribe": [">"], "publish": [">"]}}
    nodes = {ext.node_id(secret): [scope] for scope, secret in secrets.items()}
    return {"access": {"scopes": scopes, "nodes": nodes}, **GOSSIP}


async def test_a_ban_cuts_the_neighbour_and_gives_the_others_a_new_swarm() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", "z", want=True) as (x, y, z):
        first = x.invitations["a"]["id"]
        await until(lambda: z.node_id in x.peers | y.peers)
        x.gossip("a", 1, 1)
        await until(lambda: y.events and z.events)
        z.follows = False
        assert hub.router.admission.ban(z.node_id)
        assert (await z.wait_closed())[0] == CloseCode.BANNED
        await until(lambda: z.node_id not in x.peers and z.node_id not in y.peers)
        await until(lambda: not z.swarms["a"].neighbours())
        await until(lambda: x.invitations["a"]["generation"] == y.invitations["a"]["generation"] == 2)
        second = x.invitations["a"]["id"]
        assert second != first
        assert second not in str(z.received)
        await until(lambda: x.has_joined() and y.has_joined())
        await until(lambda: len(hub.router.swarms.by_topic["a"].handles) == 1)
        x.gossip("a", 2, 5)
        await until(lambda: len(set(y.events)) == 5)
        assert set(z.events) == {(x.node_id, EPOCH, 1)}
        assert streamed_details(y) == []
        assert out_of_stream(hub, x)
        assert out_of_stream(hub, y)


async def test_every_neighbour_of_a_banned_spoke_disconnects_it() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", "bad", want=True) as (x, y, bad):
        await until(
            lambda: bad.node_id in x.peers & y.peers and {x.node_id, y.node_id} & {*bad.swarms["a"].neighbours()}
        )
        x.follows = y.follows = bad.follows = False  # leaving the old swarm would end the links too
        assert hub.router.admission.ban(bad.node_id)
        await until(lambda: bad.node_id not in x.peers | y.peers)
        await until(lambda: not bad.swarms["a"].neighbours())


async def test_topics_that_the_banned_never_knew_keep_their_swarm() -> None:
    async with (
        a_hub(**GOSSIP) as hub,
        gossip_peers(hub, "x", want=True) as (x,),
        gossip_peers(hub, "z", topic="b", want=True) as (z,),
    ):
        hub.router.admission.ban(z.node_id)
        await until(lambda: hub.router.swarms.cluster.generation("b") == 2)
        assert hub.router.swarms.cluster.generation("a") == 1
        assert hub.router.swarms.cluster.generation("new") == 2
        x.gossip("a", 1, 1)
        await x.receive("topic.ack", seq=1)
        assert x.invitations["a"]["generation"] == 1


async def test_a_ban_accounts_for_the_known_id_of_an_ended_swarm() -> None:
    async with a_hub(topics={"carrier": "auto"}) as hub, gossip_peers(hub, "x", "y", "z", want=True) as (x, y, z):
        known, swarms = x.invitations["a"]["id"], hub.router.swarms
        assert z.invitations["a"]["id"] == known
        swarms.disable_gossip(swarms.by_topic["a"], "the test has it end", time.monotonic())
        await until(lambda: "a" not in swarms.by_topic)
        allow_gossip_again(swarms)
        z.send("__unsubscribe", {"topics": ["a"]})
        for one in (x, y):
            one.request_swarm()
        await until(lambda: x.invitations["a"]["id"] == y.invitations["a"]["id"] == known)
        hub.router.admission.ban(z.node_id)
        await until(
            lambda: x.invitations["a"]["id"] not in (known, None) and y.invitations["a"]["id"] not in (known, None)
        )


async def test_a_kicked_spoke_is_no_peer_until_it_reconnects() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        await until(lambda: y.node_id in x.peers and y.node_id in x.swarms["a"].neighbours())
        x.follows = y.follows = False  # a new place would end the link too
        hub.router.kick(y.node_id, "by a test")
        await until(lambda: y.node_id not in x.peers)
        await until(lambda: y.node_id not in x.swarms["a"].neighbours())
        await y.wait_closed()
        await y.hello(hub.ticket, name="y")
        await until(lambda: y.node_id in x.peers)


async def test_a_spoke_that_may_not_subscribe_is_not_invited() -> None:
    secrets = {scope: ext.generate_secret() for scope in ("r", "w")}
    async with (
        a_hub(**scoped(**secrets)) as hub,
        a_gossip_peer(hub, "w", secret=secrets["w"]) as writer,
        gossip_peers(hub, "r", want=True, secret=secrets["r"]) as (reader,),
    ):
        writer.publish("a", 1)
        await writer.receive("topic.ack", seq=1)
        writer.send("topic.swarm", {"topic": "a", "generation": 0, "joined": False, "want": True})
        assert (await writer.receive("hub.error"))["code"] == "ACCESS_DENIED"
        await until(lambda: reader.invitations["a"]["authors"] == [writer.node_id])
        writer.publish("a", 2, 3)
        await until(lambda: (writer.node_id, EPOCH, 3) in reader.events)
        assert "a" not in writer.invitations
        assert writer.node_id not in reader.peers


async def test_gossip_from_a_spoke_that_may_not_publish_is_rejected() -> None:
    secrets = {scope: ext.generate_secret() for scope in ("r", "rw")}
    async with (
        a_hub(**scoped(**secrets)) as hub,
        a_gossip_peer(hub, "rw", secret=secrets["rw"]) as author,
        gossip_peers(hub, "r", want=True, secret=secrets["r"]) as (reader,),
    ):
        author.subscribe("a")
        author.publish("a", 1)
        await author.until_joined(hub)
        await until(
            lambda: reader.invitations["a"]["authors"] == [author.node_id] == author.invitations["a"]["authors"]
        )
        await until(lambda: author.node_id in reader.swarms["a"].neighbours())
        reader.gossip("a", 1, 1)
        await until(lambda: MetricValues(hub)("swarm_bad_batches_total", reason="not_allowed") >= 1)
        await until(lambda: author.swarms["a"].counters()["not_allowed"])
        author.gossip("a", 2, 3)
        await until(lambda: (author.node_id, EPOCH, 3) in reader.events)
        await author.receive("topic.ack", seq=3)
        assert not [one for one in author.events if one[0] == reader.node_id]
        assert hub.router.topics.by_name["a"].published == 3


@pytest.mark.slow
async def test_the_swarm_outlives_the_hub_and_fills_it_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "RECONNECT_GRACE", 0.5)
    config = {"data": tmp_path, "store": {"engine": "memory"}, **GOSSIP}
    gone = GossipPeer()
    async with a_hub(**config) as hub:
        x, y = GossipPeer(reports=False), GossipPeer()
        for one, name in ((x, "x"), (y, "y"), (gone, "gone")):
            await one.hello(hub.ticket, name=name)
            one.subscribe("a")
            one.request_swarm()
        for one in (x, y, gone):
            await one.until_joined(hub)
        gone.gossip("a", 1, 30)
        await until(lambda: len(x.events) >= 30 and len(y.events) >= 30)
        before = x.invitations["a"]["id"]
    try:
        await until(lambda: x.ended and y.ended and {*x.swarms["a"].neighbours()} - {hub.node_id})
        x.gossip("a", 1, 10)  # while there is no hub
        await until(lambda: (x.node_id, EPOCH, 10) in y.events)
        gone.close()
        async with a_hub(**config) as hub:
            for one, name in ((x, "x"), (y, "y")):
                one.invitations.clear()
                await one.hello(hub.ticket, name=name)
            await until(lambda: x.invitations)
            assert x.invitations["a"]["id"] == before
            question = await y.receive("topic.repair", author=gone.node_id)
            assert (question["from"], question["to"]) == (1, 30)
            y.answer("a", gone.node_id, EPOCH, 1, 30)
            x.send("topic.head", {"topic": "a", "epoch": EPOCH, "seq": 10, "first": 1, "acked": 0, "gossip": 10})
            assert (await x.receive("topic.ack"))["seq"] == 0
            x.publish("a", *range(1, 11))
            await x.receive("topic.ack", seq=10)
            async with a_peer(hub.ticket) as late:
                await until(lambda: hub.router.topics.by_name["a"].published == 40)
                late.send("__subscribe", {"topics": ["a"], "since": "start"})
                await until(lambda: len(streamed_details(late)) >= 40)
                assert sorted(streamed_details(late)) == sorted([*range(1, 31), *range(1, 11)])
    finally:
        x.close()
        y.close()


async def test_members_are_not_asked_while_the_publisher_may_reconnect() -> None:
    """The first events may have gone by stream, so no member has a signed batch of them, but the publisher has all."""
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "y", want=True) as (y,):
        author = GossipPeer()
        try:
            swarm = hub.router.swarms.by_topic["a"]
            y.send("topic.head", {"topic": "a", "author": author.node_id, "epoch": EPOCH, "seq": 30})
            await until(lambda: swarm.repairs.refilling() == [(author.node_id, EPOCH)])
            await author.hello(hub.ticket, name="author")
            author.send("topic.head", {"topic": "a", "epoch": EPOCH, "seq": 30, "first": 1, "acked": 0, "gossip": 30})
            author.publish("a", *range(1, 31))
            await author.receive("topic.ack", seq=30)
            await until(lambda: not swarm.repairs.refilling())
            assert not [message for message in y.received if message["type"] == "topic.repair"]
            assert MetricValues(hub)("swarm_sequences", verdict="complete") == 1
        finally:
            author.close()


async def test_an_unsigned_member_report_is_not_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "RECONNECT_GRACE", 0.0)
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 3)
        await x.receive("topic.ack", seq=3)
        y.send("topic.head", {"topic": "a", "author": "f" * 64, "epoch": EPOCH, "seq": 2**50})
        assert (await y.receive("topic.repair"))["to"] == 4_096
        y.send("topic.lost", {"topic": "a", "author": "f" * 64, "epoch": EPOCH, "from": 1, "to": 2**50})
        y.send("topic.lost", {"topic": "a", "author": x.node_id, "epoch": EPOCH, "from": 4, "to": 9})
        y.send("topic.batch", {"topic": "a", "data": "bm9uc2Vuc2U="})
        assert (await y.receive("hub.error"))["message"].startswith("topic.batch: malformed")
        x.gossip("a", 4, 5)
        await x.receive("topic.ack", seq=5)
        assert MetricValues(hub)("swarm_sequences", verdict="lost") == 0
        assert {author for author, _, _ in hub.router.topics.by_name["a"].ring.heads()} == {x.node_id}


async def test_a_members_loss_report_is_ignored_while_the_publisher_is_connected() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "x", "y", want=True) as (x, y):
        x.gossip("a", 1, 5)
        await x.receive("topic.ack", seq=5)
        x.gossip("a", 8, 10)
        hole = await x.receive("topic.repair")
        y.send("topic.lost", hole)
        y.send("topic.pause", {"topics": ["b"]})
        y.send("call.requested", {"requestId": "1", "operationId": "hub.topics", "input": None})
        await y.receive("call.responded")
        x.publish("a", 6, 7)
        await x.receive("topic.ack", seq=10)
        assert MetricValues(hub)("swarm_sequences", verdict="repaired") == 1


async def test_a_members_loss_report_counts_once_the_publisher_is_presumed_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "y", want=True) as (y,):
        async with gossip_peers(hub, "x") as (x,):
            x.gossip("a", 1, 5)
            await x.receive("topic.ack", seq=5)
            x.gossip("a", 8, 10)
            await x.receive("topic.repair")
        hole = await y.receive("topic.repair")
        y.send("topic.lost", hole)
        y.send("call.requested", {"requestId": "1", "operationId": "hub.topics", "input": None})
        await y.receive("call.responded")
        assert MetricValues(hub)("swarm_sequences", verdict="lost") == 0, "it may come back, and has it"
        monkeypatch.setattr(directory, "DISCONNECT_GRACE", 0.0)
        hub.router.swarms.members.peers.tick(time.monotonic() + peers.DISCONNECT_GRACE)
        y.send("topic.lost", hole)
        await until(lambda: MetricValues(hub)("swarm_sequences", verdict="lost") == 1)


async def test_unrequested_batches_are_ignored() -> None:
    lone = ext.Endpoint.bind(ext.generate_secret(), gossip_message_bytes=4_096)
    try:
        swarm = lone.join("a", b"1" * 32)
        swarm.publish(EPOCH, 1, [event(lone.node_id, 1)])
        await until(lambda: swarm.batches(lone.node_id, EPOCH, 1, 1))
        (data,) = swarm.batches(lone.node_id, EPOCH, 1, 1)
        async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "y", want=True) as (y,):
            y.send("topic.batch", {"topic": "a", "data": base64.b64encode(data).decode()})
            y.gossip("a", 1, 1)
            await y.receive("topic.ack", seq=1)
            assert {author for author, _, _ in hub.router.topics.by_name["a"].ring.heads()} == {y.node_id}
    finally:
        lone.close()


async def test_in_flight_events_of_a_banned_publisher_are_rejected() -> None:
    async with a_hub(**GOSSIP) as hub, gossip_peers(hub, "y", want=True) as (y,):
        banned = ext.node_id(ext.generate_secret())
        hub.router.admission.ban(banned)
        (handle,) = hub.router.swarms.by_topic["a"].handles.values()
        hub.router.swarms.gossiped(handle.id, banned, EPOCH, 1, [event(banned, 1)])
        hub.router.swarms.headed(handle.id, banned, EPOCH, 5)
        y.gossip("a", 1, 1)
        await y.receive("topic.ack", seq=1)
        assert MetricValues(hub)("swarm_sequences") == 1


def test_a_cluster_keeps_its_secret_and_its_generations(tmp_path: Path) -> None:
    one = Cluster.load(tmp_path, "hub", SystemRandom())
    assert one.generation("a") == 1
    assert not one.is_old(1)
    assert one.rekey({"b": 1}) == 2
    again = Cluster.load(tmp_path, "hub", SystemRandom())
    assert again.swarm_id("a", 2) == one.swarm_id("a", 2)
    assert (again.generation("a"), again.generation("b")) == (2, 1)
    assert again.is_old(2)
    assert not again.is_old(again.rekey({}))
    assert again.generation("b") == 3
    for name in ("realm.key", "realm.json"):
        assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o600
    assert Cluster.load(None, "hub", SystemRandom()).swarm_id("a", 1) != one.swarm_id("a", 1)


@pytest.mark.parametrize(
    "content",
    [
        *("", "[]", '{"base": 0, "kept": {}}', '{"base": 1, "kept": {"a": "x"}}'),
        f'{{"base": {2**64 - 1}, "kept": {{}}}}',
        f'{{"base": 1, "kept": {{}}, "hubs": [{{"id": "{INVALID_NODE_ID}"}}]}}',
    ],
)
def test_generations_that_cannot_be_read_are_not_forgotten(tmp_path: Path, content: str) -> None:
    (tmp_path / "realm.json").write_text(content)
    with pytest.raises(ConfigError, match=r"realm\.json: (.|\n)*banned NodeIds"):
        Cluster.load(tmp_path, "hub", SystemRandom())
