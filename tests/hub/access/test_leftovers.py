"""``hub.ban`` lists the topics whose last value or newest file the NodeId published, or says why it cannot."""

from __future__ import annotations

import asyncio
import json
import threading

import pytest

from broker.hub import leftovers
from broker.hub.store import StoreError
from broker.hub.store.sqlite import SqliteStore
from broker.protocol.wire import CloseCode
from tests.hub import http_rig
from tests.hub.access.leftovers_rig import EXPECTED, at, ban, kinds, leave_some, publish, send
from tests.hub.access.rig import identity
from tests.hub.cluster.rig import UNSTORED, cluster, keep_stopped_hubs
from tests.rig import TIMEOUT, a_hub, a_peer, take, until

ADMIN, ADMIN_ID = identity()
BAD, BAD_ID = identity()
NOTHING = {"topics": [], "incomplete": [], "unanswered": []}


def hub_with(**config):
    return a_hub(admission={"admins": [ADMIN_ID]}, **config)


@pytest.mark.parametrize("store", ["none", "memory", "sqlite"])
async def test_each_ban_lists_the_last_values_and_newest_files(store, tmp_path):
    config = {"none": {}, "memory": {"topics": {"retention": {"t.>": {"events": 1000}}}}, "sqlite": {"data": tmp_path}}
    async with hub_with(**config[store]) as hub, at(hub, ADMIN) as admin:
        await leave_some(hub, BAD, tmp_path)
        found = await ban(admin, BAD_ID)
        assert (kinds(found), found["incomplete"]) == (EXPECTED, [])
        assert {row["stored"] for row in found["topics"]} == {store != "none"}
        assert await ban(admin, BAD_ID) == found
        assert await ban(admin, identity()[1]) == NOTHING


@pytest.mark.slow
async def test_the_list_outlasts_a_restart_and_a_purge_empties_it(tmp_path):
    async with hub_with(data=tmp_path) as hub:
        await leave_some(hub, BAD, tmp_path)
    async with hub_with(data=tmp_path) as hub, at(hub, ADMIN) as admin:
        assert kinds(await ban(admin, BAD_ID)) == EXPECTED
        for topic in EXPECTED:
            await admin.call("hub.purge", {"topic": topic})
        assert await ban(admin, BAD_ID) == NOTHING


async def test_a_cleared_value_is_not_listed_but_the_file_before_it_is(tmp_path):
    async with hub_with(data=tmp_path) as hub, at(hub, ADMIN) as admin:
        await send(hub, BAD, "file", tmp_path)
        await publish(hub, BAD, "value")
        await publish(hub, BAD, "file", "value", value=None, ttl=0)
        before = await admin.call("hub.receipts", {"topic": "value"})
        assert kinds(await ban(admin, BAD_ID)) == {"file": "file"}
        assert (await admin.call("hub.receipts", {"topic": "value"}))["newest"] == before["newest"] is not None


async def test_values_from_a_token_and_from_an_outbox_are_listed(tmp_path):
    admission = {"admins": [ADMIN_ID], "allow": [http_rig.NODE_ID]}
    async with a_hub(http="127.0.0.1:0", admission=admission, data=tmp_path / "hub") as hub, at(hub, ADMIN) as admin:
        assert await http_rig.status(hub, "publish/by.http") == 200
        async with at(hub, BAD) as bad, bad.outbox(tmp_path / "outbox") as outbox:
            outbox.add("by.outbox", 1)
            await outbox.flush(TIMEOUT)
        assert kinds(await ban(admin, http_rig.NODE_ID)) == {"by.http": "value"}
        assert kinds(await ban(admin, BAD_ID)) == {"by.outbox": "value"}


async def test_a_gossiped_value_is_listed():
    async with hub_with() as hub, at(hub, ADMIN) as admin, at(hub, BAD) as bad:
        async with admin.subscribe("news", carrier="gossip") as events:
            await events.settle(TIMEOUT)
            for number in range(3):
                await bad.publish("news", number, carrier="gossip", confirm=True)
        assert kinds(await ban(admin, BAD_ID)) == {"news": "value"}


@pytest.mark.slow
async def test_a_will_is_listed_from_the_buffer_and_from_the_store(tmp_path):
    async with hub_with(data=tmp_path) as hub, at(hub, ADMIN) as admin, admin.subscribe("will.*") as wills:
        await wills.settle(TIMEOUT)
        for name, secret in (("bad", BAD), ("other", None)):
            async with a_peer(hub.ticket, secret=secret) as peer:
                peer.send("hub.presence", {"will": json.dumps({"type": f"will.{name}", "detail": BAD_ID}), "after": 0})
                peer.send("hub.ping", {"n": 1})
                await peer.receive("hub.pong", n=1)
            await take(wills, 1)
        assert kinds(await ban(admin, BAD_ID)) == {"will.bad": "value"}
    async with hub_with(data=tmp_path) as hub, at(hub, ADMIN) as admin:
        assert kinds(await ban(admin, BAD_ID)) == {"will.bad": "value"}


@pytest.mark.parametrize(("count", "frame_bytes"), [(leftovers.MAX_ROWS + 1, 1 << 20), (100, 4096)])
async def test_a_long_list_is_cut_and_says_so(count, frame_bytes):
    async with hub_with(limits={"max_frame_bytes": frame_bytes}) as hub, at(hub, ADMIN) as admin:
        await publish(hub, BAD, *(f"t.{number}" for number in range(count)))
        found = await ban(admin, BAD_ID)
        assert (0 < len(found["topics"]) < count, found["incomplete"]) == (True, ["limit"])


@pytest.mark.slow
async def test_a_hanging_read_delays_no_ban_and_hides_no_value(tmp_path, monkeypatch):
    monkeypatch.setattr(leftovers, "SEARCH_TIMEOUT", 0.5)
    released = threading.Event()
    async with hub_with(data=tmp_path) as hub, at(hub, ADMIN) as admin, a_peer(hub.ticket, secret=BAD) as bad:
        await publish(hub, BAD, "value")
        monkeypatch.setattr(SqliteStore, "find", lambda *_: released.wait(TIMEOUT) and [])
        try:
            banning = asyncio.create_task(ban(admin, BAD_ID))
            assert (await bad.wait_closed())[0] == CloseCode.BANNED
            found = await banning
        finally:
            released.set()
        assert (kinds(found), found["incomplete"]) == ({"value": "value"}, ["timeout"])


async def test_a_failing_store_makes_the_list_incomplete(tmp_path, monkeypatch):
    def fail(*_):
        raise StoreError("the disk is gone")

    async with hub_with(data=tmp_path) as hub, at(hub, ADMIN) as admin:
        await publish(hub, BAD, "value")
        with monkeypatch.context() as patch:
            patch.setattr(SqliteStore, "write", fail)
            hub.router.store.when_stored(lambda: None)
            await until(lambda: hub.router.store.failure)
            found = await ban(admin, BAD_ID)
        assert (kinds(found), found["incomplete"]) == ({"value": "value"}, ["store"])


async def test_a_ban_succeeds_although_its_search_fails(monkeypatch):
    async with hub_with() as hub, at(hub, ADMIN) as admin:
        await publish(hub, BAD, "value")
        monkeypatch.setattr("broker.hub.files.FileSearch.search", None)
        answer = await admin.call("hub.ban", {"node_id": BAD_ID})
        assert (answer["changed"], answer["leftovers"]["incomplete"]) == (True, ["failed"])


@pytest.mark.slow
async def test_an_unstored_topic_is_listed_once_and_a_missing_hub_is_named(tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    config = {"admission": {"admins": [ADMIN_ID]}} | UNSTORED
    async with cluster(tmp_path, config, config) as (one, two), at(one, ADMIN) as admin:
        await leave_some(two, BAD, tmp_path)
        async with at(one) as reader, reader.subscribe("t.other", since="last") as events:
            await take(events, 1)
        found = await ban(admin, BAD_ID)
        assert found["incomplete"] == []
        assert kinds(found) == EXPECTED
        await two.__aexit__(None, None, None)
        found = await ban(admin, BAD_ID)
        assert (found["incomplete"], [hub["name"] for hub in found["unanswered"]]) == (["cluster"], ["hub1"])
