"""Listings, kicks, receipts and the console's lists cover all hubs of a cluster, and name those that did not answer."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.errors import AccessDenied, ValidationFailed
from broker.hub import cluster_queries
from broker.hub.console import watch
from broker.protocol.wire import CLUSTER_CAPABILITY, CloseCode
from tests.cli.processes import broker
from tests.hub.cluster.administration_rig import admin_of, only, reasons
from tests.hub.cluster.rig import invite_ticket, keep_stopped_hubs
from tests.hub.console.rig import ask, item
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, until


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(cluster_queries, "QUERY_TIMEOUT", TIMEOUT)


@asynccontextmanager
async def east_and_west(tmp_path, **config):
    async with a_hub(**on_redis(tmp_path / "east"), name="east", **config) as east:
        invite = invite_ticket(east, "realm").encode()
        async with a_hub(**on_redis(tmp_path / "west"), name="west", join=invite, **config) as west:
            await until(lambda: MetricValues(east)("cluster_peer_up", peer="west"))
            await until(lambda: MetricValues(west)("cluster_peer_up", peer="east"))
            yield east, west


async def test_listings_merge_the_rows_of_all_hubs(tmp_path):
    schema = {"type": "object"}
    async with (
        east_and_west(tmp_path) as (east, west),
        connect(only(east), name="a") as a,
        connect(only(west), name="b") as b,
        a.subscribe("news") as at_a,
        b.subscribe("news") as at_b,
    ):
        a.offer("stock.get", lambda *_: 1)
        b.offer("stock.get", lambda *_: 2)
        b.offer("stock.put", lambda *_: 3, input_schema=schema)
        await asyncio.gather(at_a.settle(), at_b.settle())
        await b.call("hub.topics")

        hubs = {row["name"]: (row["hub"], row["hub_name"]) for row in await a.call("hub.spokes")}
        here, there = (east.node_id, "east"), (west.node_id, "west")
        assert hubs == {"a": here, "b": there, "west": here}
        assert {row["name"] for row in (await a.call("hub.spokes", {"cluster": False}))["rows"]} == {"a", "west"}

        page = await a.call("hub.operations", {})
        assert (page["next"], page["unanswered"]) == (None, [])
        rows = {row["operation"]: row for row in page["rows"]}
        assert len(rows) == len(page["rows"])
        providers = {name: [(one["name"], one["hub"]) for one in row["spokes"]] for name, row in rows.items()}
        assert providers["stock.get"] == [("a", east.node_id), ("b", west.node_id)]
        assert providers["stock.put"] == [("b", west.node_id)]
        assert providers["hub.spokes"] == [("hub", east.node_id)]
        assert rows["stock.put"]["input_schema"] == schema

        for input, expected in [({}, 1), ({"cluster": True}, 2)]:
            rows = (await a.call("hub.topics", input))["rows"]
            assert [row["subscribers"] for row in rows if row["topic"] == "news"] == [expected]
        with pytest.raises(ValidationFailed, match="cluster must be true"):
            await a.call("hub.spokes", {"cluster": "yes"})


@pytest.mark.parametrize("limit", [7, 1000])
async def test_pages_list_each_row_of_the_cluster_once(tmp_path, limit, caplog):
    names = [f"op.n{number:03}" for number in range(120)]
    async with (
        east_and_west(tmp_path, limits={"max_frame_bytes": 16_384}) as (east, west),
        connect(only(east)) as a,
        connect(only(west)) as b,
    ):
        for spoke, own in ((a, names[::10]), (b, names[:-1])):
            for name in own:
                spoke.offer(name, lambda *_: None, description="d")
            await spoke.call("hub.topics")
        listed, after = [], ""
        while after is not None:
            page = await a.call("hub.operations", {"after": after, "limit": limit})
            assert (len(page["rows"]) <= limit, page["unanswered"]) == (True, [])
            listed, after = listed + page["rows"], page["next"]
        counts = [(row["operation"], len(row["spokes"])) for row in listed if row["operation"].startswith("op.")]
        assert counts == [(name, 1 + (name in names[::10])) for name in names[:-1]]
        assert await a.call("hub.operations")
        assert "returned only this hub's rows" in caplog.text


async def test_kick_and_ban_reach_other_hubs_and_need_an_administrator(tmp_path):
    async with east_and_west(tmp_path) as (east, west), admin_of(east, tmp_path) as admin, connect(only(east)) as other:
        for verb, code in (("kick", CloseCode.KICKED), ("ban", CloseCode.BANNED)):
            async with a_peer(only(west)) as victim:
                with pytest.raises(AccessDenied):
                    await other.call(f"hub.{verb}", {"node_id": victim.endpoint.node_id})
                output = await admin.call(f"hub.{verb}", {"node_id": victim.endpoint.node_id})
                assert (output["connections"], output["unanswered"]) == (1, [])
                assert (await victim.wait_closed())[0] == code
        assert output["changed"]


@pytest.mark.slow
async def test_listings_and_kicks_cover_three_hubs_and_name_the_one_that_has_stopped(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    key = ext.generate_secret()
    async with east_and_west(tmp_path) as (east, west), AsyncExitStack() as third, AsyncExitStack() as stack:
        invite = invite_ticket(east, "realm").encode()
        north = await third.enter_async_context(a_hub(**on_redis(tmp_path / "north"), name="north", join=invite))
        hubs = (east, west, north)
        await until(lambda: all(MetricValues(hub)("cluster_peer_up") == 2 for hub in hubs))
        admin = await stack.enter_async_context(admin_of(west, tmp_path))
        victims = [await stack.enter_async_context(a_peer(only(hub), name="victim", secret=key)) for hub in hubs]

        listing = await admin.call("hub.spokes", {})
        found = sorted(row["hub_name"] for row in listing["rows"] if row["name"] == "victim")
        assert (found, listing["unanswered"]) == (["east", "north", "west"], [])
        kicked = await admin.call("hub.kick", {"node_id": ext.node_id(key)})
        assert (kicked["connections"], kicked["unanswered"]) == (3, [])
        assert [(await victim.wait_closed())[0] for victim in victims] == [CloseCode.KICKED] * 3

        await third.aclose()
        assert list(reasons(await admin.call("hub.spokes", {}))) == ["north"]


async def test_a_spoke_cannot_query_or_answer_as_a_hub(tmp_path):
    async with east_and_west(tmp_path) as (east, _), a_peer(only(east)) as peer:
        query = {"id": 0, "kind": "kick", "input": {"node_id": peer.endpoint.node_id}, "after": "", "limit": 0}
        for type in ("hub.query", "hub.answer"):
            peer.send(type, query)
            assert (await peer.receive("hub.error"))["code"] == "ACCESS_DENIED"


@pytest.mark.slow
async def test_receipts_cover_the_cluster_and_are_not_complete_without_a_hub(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    async with (
        east_and_west(tmp_path) as (east, west),
        admin_of(east, tmp_path) as admin,
        connect(only(east), name="a") as a,
        connect(only(west), name="b") as b,
        a.subscribe("news") as at_a,
        b.subscribe("news") as at_b,
    ):
        await asyncio.gather(at_a.settle(), at_b.settle())
        event = await admin.publish("news", 1)
        receipts = await admin.receipts("news", event, timeout=TIMEOUT)
        assert (receipts.complete, sorted(one.name for one in receipts.received)) == (True, ["a", "b"])

        await b.close()
        await west.__aexit__(None, None, None)
        await until(lambda: not MetricValues(east)("cluster_peer_up"))
        receipts = await admin.receipts("news", event, timeout=0.1)
        assert [one.name for one in receipts.received] == ["a"]
        assert (receipts.complete, receipts.partial, receipts.unanswered) == (False, "cluster", ("west",))
        for verb in ("kick", "ban"):
            assert reasons(await admin.call(f"hub.{verb}", {"node_id": "0" * 64})) == {"west": "unreachable"}
        listed = await asyncio.to_thread(broker, "ls", only(east))
        assert (listed.returncode, listed.stderr.count("hub west is unreachable")) == (0, 1)


async def test_receipts_for_a_range_need_its_last_event_at_another_hub_too(tmp_path):
    async with east_and_west(tmp_path) as (east, west), connect(only(east)) as publisher:
        async with connect(only(west), secret=ext.generate_secret()) as device, device.subscribe("news") as events:
            await events.settle()
            first = await publisher.publish("news", 1)
            assert await publisher.receipts("news", first, timeout=TIMEOUT)
        last = await publisher.publish("news", 2, confirm=True)
        assert len((await publisher.receipts("news", first)).received) == 1
        receipts = await publisher.receipts("news", first, last)
        assert (len(receipts.subscribers), len(receipts.received), receipts.complete) == (1, 0, False)


@pytest.mark.slow
async def test_a_subscriber_that_was_offline_is_not_late_at_its_next_hub(tmp_path):
    secret = ext.generate_secret()
    async with east_and_west(tmp_path) as (east, west), connect(only(east)) as publisher:
        async with connect(only(west), secret=secret) as device, device.subscribe("news") as events:
            await events.settle()
        first = await publisher.publish("news", 1)
        await publisher.flush()
        async with connect(only(east), secret=secret) as device, device.subscribe("news") as events:
            await events.settle()
            second = await publisher.publish("news", 2)
            assert await publisher.receipts("news", second, timeout=TIMEOUT)
            for max_offline in (None, 0):
                receipts = await publisher.receipts("news", first, max_offline=max_offline)
                assert [(one.status, one.offline_for) for one in receipts.subscribers] == [("missed", None)]


async def test_receipts_fetch_all_pages_of_another_hub_up_to_a_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_queries, "MAX_ANSWER_BYTES", 1)
    async with east_and_west(tmp_path) as (east, west), connect(only(east)) as publisher, AsyncExitStack() as stack:
        for _ in range(3):
            spoke = await stack.enter_async_context(connect(only(west)))
            await (await stack.enter_async_context(spoke.subscribe("news"))).settle()
        event = await publisher.publish("news", 1)
        assert len((await publisher.receipts("news", event, timeout=TIMEOUT)).received) == 3
        for bound, value in (("MAX_HELD_BYTES", 400), ("MAX_QUERIES", 0)):
            with monkeypatch.context() as patch:
                patch.setattr(cluster_queries, bound, value)
                output = await publisher.call("hub.receipts", {"topic": "news", "epoch": event.epoch, "seq": 1})
            assert (reasons(output), output["partial"], output["rows"]) == ({"west": "busy"}, "cluster", [])
        assert MetricValues(east)("limited_total", limit="cluster_queries") == 2


@pytest.mark.slow
async def test_a_hub_that_hangs_or_disconnects_is_named(tmp_path, monkeypatch):
    async with (
        a_hub(**on_redis(tmp_path)) as hub,
        connect(hub.ticket) as spoke,
        a_peer(hub.ticket, hello=False) as hung,
    ):
        hung.send("hub.register", {
            "name": "hung", "operations": [], "capabilities": [CLUSTER_CAPABILITY, hub.router.store.capability],
            "gossip": {"addrs": hung.endpoint.addrs()},
            "invite": invite_ticket(hub, "realm").secret,
        })  # fmt: skip
        await until(lambda: MetricValues(hub)("cluster_peer_up"))
        with monkeypatch.context() as patch:
            patch.setattr(cluster_queries, "QUERY_TIMEOUT", 0.05)
            page = await spoke.call("hub.spokes", {})
        assert reasons(page) == {"hung": "timeout"}
        assert spoke.node_id in [row["node_id"] for row in page["rows"]]
        hung.send("hub.answer", {"id": (await hung.receive("hub.query"))["id"]})  # too late, and ignored

        listing = asyncio.ensure_future(spoke.call("hub.spokes", {}))
        await hung.receive("hub.query")
        assert "unanswered" not in await spoke.call("hub.topics", {"limit": 1})  # a client's probe does not wait
        hung.send("hub.answer", {"id": "not a number"})
        assert (await hung.wait_closed())[0] == CloseCode.BAD_MESSAGE
        assert reasons(await listing) == {"hung": "unreachable"}


@pytest.mark.slow
async def test_the_console_follows_all_hubs(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "REFRESH_INTERVAL", 0.05)
    monkeypatch.setattr(watch, "IDLE_FACTOR", 0)

    async def shown(list, **fields):
        while True:
            for row in (await item(console, list))["rows"].values():
                if fields.items() <= row.items():
                    return row

    async with east_and_west(tmp_path) as (east, west), a_peer(only(east)) as console:
        for list in watch.CLUSTER_LISTS:
            ask(console, list, list)
        async with connect(only(west), name="b") as b, b.subscribe("news"):
            b.offer("stock.get", lambda *_: 1, input_schema={"type": "null"})
            await shown("spokes", name="b", hub_name="west")
            await shown("topics", topic="news", subscribers=1)
            await shown("operations", operation="stock.get", input_schema={"type": "null"})
        await shown("departures", name="b", hub_name="west")
        await west.__aexit__(None, None, None)
        while "unanswered" not in (update := await item(console, "spokes")):
            pass
        assert reasons(update) == {"west": "unreachable"}
