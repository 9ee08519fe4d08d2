"""A moved store gives every reader the events and the verdict that its file would have given.

tests/hub/store/test_released_*.py also move the stores of all releases.
"""

import shutil
import sqlite3
from contextlib import closing

import orjson
import pytest

from broker import Will, connect
from broker.hub.groups import presence
from broker.hub.restoring import mark_directory_restored
from broker.hub.store import log_history
from broker.protocol.log import incarnations
from tests.groups.rig import store_announcement
from tests.hub.cluster.rig import add_former_member
from tests.hub.http_rig import NODE_ID
from tests.hub.scrape_rig import device, id_of, listed, until_listed
from tests.hub.stepped import event
from tests.hub.store.rig import store_set_aside
from tests.redis.moved_history_rig import History, move, read, running
from tests.rig import TIMEOUT, a_hub, details, take

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]


def execute(data, statement, *values):
    with closing(sqlite3.connect(data / "topics.db")) as db, db:
        assert db.execute(statement, values).rowcount


async def restarted(history, monkeypatch):
    await history.run("later")
    return {"complete"}


async def purged(history, monkeypatch):
    await history.run("later")
    async with running(history.data) as admin:
        await admin.call("hub.purge", {"topic": "a.y"})
        await read(admin, "a.*", "start", "log")  # raises the tokens' version without an event
    await history.run("after")
    return {"complete", "lost"}


async def damaged(history, monkeypatch):
    await history.run("later")
    execute(history.data, "UPDATE run SET frames = zeroblob(length(frames)) WHERE topic = 'a.y' AND next = 2")
    await history.run("after")
    return {"complete", "lost"}


async def restored(history, monkeypatch):
    backup = (history.data / "topics.db").read_bytes()
    await history.run("beyond the backup")
    (history.data / "topics.db").write_bytes(backup)
    mark_directory_restored(history.data)
    return {"unknown"}


async def restored_and_used(history, monkeypatch):
    await restored(history, monkeypatch)
    await history.run("after")
    return {"complete", "unknown"}


async def restored_and_accepted(history, monkeypatch):
    await restored_and_used(history, monkeypatch)
    async with running(history.data) as admin:
        await admin.call("hub.name", {"acceptLoss": True})
    return {"complete", "unknown"}


async def bypassed(history, monkeypatch):
    with store_set_aside(history.data):
        await history.run("in memory", engine="memory")
    return {"unknown"}


async def excluded(history, monkeypatch):
    await history.run("while excluded", retention={"a.y": False})
    await history.run("after")
    return {"complete", "unknown"}


async def excluded_long_ago(history, monkeypatch):
    monkeypatch.setattr(incarnations, "MAX_INCARNATIONS", 1)
    await excluded(history, monkeypatch)
    await history.run("later")
    monkeypatch.undo()
    return {"complete", "unknown"}


async def evicted(history, monkeypatch):
    await history.run("later", *(f"filler.{number}" for number in range(9)), max_topics=8)
    async with running(history.data, topics={"max_topics": 100}) as admin:
        await admin.call("hub.purge", {"topic": "b.x"})  # waives its last value
    return {"complete", "unknown"}


async def evicted_long_ago(history, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 1)
    return await evicted(history, monkeypatch)


async def with_an_early_event(history, monkeypatch):
    record = ["a.x", f"{7:064x}", "0" * 16, 5, event(7, 5, 99, "a.x").decode(), 0]
    execute(history.data, "INSERT INTO record VALUES ('early', 'one', ?)", orjson.dumps(record))
    return {"complete"}


@pytest.mark.parametrize(
    "story",
    [
        *(purged, restored_and_accepted, bypassed, excluded, evicted, with_an_early_event),
        *(
            pytest.param(one, marks=pytest.mark.extended)
            for one in (restarted, damaged, restored, restored_and_used, excluded_long_ago, evicted_long_ago)
        ),
    ],
)
async def test_every_reader_gets_what_the_file_would_give(server, tmp_path, monkeypatch, story):
    history = History(tmp_path / "data")
    await history.run("first")
    verdicts = await story(history, monkeypatch)
    async with running(shutil.copytree(history.data, tmp_path / "control")) as admin:
        expected = await history.results(admin)
    assert verdicts <= {verdict.partition("(")[0] for _, verdict in expected.values()}

    assert (await move(history.data, server.url)).damaged == (story is damaged)
    async with running(history.data, server.url) as admin:
        assert await history.results(admin) == expected


@pytest.mark.parametrize("story", [restarted, restored])
async def test_a_new_hub_that_starts_first_has_true_verdicts_and_partial_receipts(server, tmp_path, monkeypatch, story):
    history = History(tmp_path / "data")
    await history.run("first")
    verdicts = await story(history, monkeypatch)
    await move(history.data, server.url)
    async with running(tmp_path / "new", server.url) as admin:
        assert {verdict for _, verdict in (await history.results(admin)).values()} == verdicts
        sent = await admin.publish("a.x", confirm=True)
        assert (await admin.receipts("a.x", sent, timeout=0)).partial


async def test_a_second_move_of_one_file_counts_as_a_restore(server, tmp_path):
    history = History(tmp_path / "data")
    await history.run("first")
    assert not (await move(history.data, server.url)).loss
    assert (await move(history.data, f"{server.url}/1")).loss
    for url in (f"{server.url}/1", server.url):  # each lacks what the hub has stored in the other
        (history.data / "redis.commit").unlink(missing_ok=True)  # which gives up the store that the hub had before
        async with running(history.data, url) as admin:
            assert {verdict for _, verdict in (await history.results(admin)).values()} == {"unknown"}


async def test_the_store_of_one_of_several_hubs_may_lack_their_events(server, tmp_path):
    async with running(tmp_path / "data"):
        pass
    add_former_member(tmp_path / "data")
    assert "several hubs" in (await move(tmp_path / "data", server.url)).loss


@pytest.mark.extended
async def test_a_hub_goes_back_to_its_file_from_a_cluster_and_can_move_again(server, tmp_path):
    history = History(data := tmp_path / "data")
    await history.run("first")
    await move(data, server.url)
    cluster = {"secret": (data / "realm.key").read_text().strip()}
    async with running(data, server.url, cluster=cluster), running(None, server.url, cluster=cluster) as other:
        await history.publish(other, "a.x")
    for path in data.glob("realm.*"):
        path.unlink()
    async with running(data) as admin:
        assert {verdict for _, verdict in (await history.results(admin)).values()} == {"unknown"}
        await admin.call("hub.name", {"acceptLoss": True})
    assert not (await move(data, f"{server.url}/1")).loss
    async with running(data, f"{server.url}/1") as admin:
        assert (await read(admin, "a.*", "start", "log"))[:2] == ([0, 2, 3], "complete")


async def test_a_will_is_published_once(server, tmp_path, monkeypatch):
    data = tmp_path / "data"
    will = Will("state.door", "gone", after=0)
    async with a_hub(data=tmp_path / "live") as hub, connect(hub.ticket, name="door", will=will) as door:
        await door.publish("state.door", "open", confirm=True)
        shutil.copytree(tmp_path / "live", data)  # as a power cut would leave it
    await move(data, server.url)
    monkeypatch.setattr(presence, "RECONNECT_TIME", 0)
    for _ in range(2):
        async with running(data, server.url) as admin, admin.subscribe("state.door", since="start") as events:
            assert details(await take(events, 2)) == ["open", "gone"]
            await admin.publish("other", confirm=True)
            assert (await events.settle(TIMEOUT), events.queued) == ("complete", 0)


@pytest.mark.parametrize("was_in_cluster", [False, True])
async def test_a_will_that_was_stored_as_an_announcement_is_published_once(
    server, tmp_path, monkeypatch, was_in_cluster
):
    will = '{"type":"state","detail":"gone"}'
    await store_announcement(data := tmp_path / "data", NODE_ID, will, was_in_cluster=was_in_cluster)
    await move(data, server.url)
    monkeypatch.setattr(presence, "RECONNECT_TIME", 0)
    for name in "other", "data":
        async with running(tmp_path / name, server.url) as admin, admin.subscribe("state", since="start") as events:
            assert details(await take(events, 1)) == ["gone"]
            await admin.publish("other", confirm=True)
            assert (await events.settle(TIMEOUT), events.queued) == ("complete", 0)


async def test_an_offline_device_stays_a_scrape_target(server, tmp_path):
    config = {"data": tmp_path / "data", "http": "127.0.0.1:0", "admission": {"allow": [NODE_ID]}}
    async with a_hub(**config) as hub, device(hub.ticket):
        await until_listed(hub, id_of("kiosk"))
    await move(tmp_path / "data", server.url)
    async with a_hub(**config, store={"engine": server.url}) as hub:
        assert await listed(hub) == [id_of("kiosk")]
