"""A hub goes on past a damaged page of its SQLite file, and acknowledges nothing that a restart would not find."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

from broker.cli.app import main
from broker.errors import CallTimeout
from broker.hub.store import StoreError, TopicRow, WriteBatch
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ALL, ANN, EPOCH, batch_of, run
from tests.hub.store.rig import PAGE, publish_all, read, zero_page
from tests.rig import TIMEOUT, MetricValues, a_hub, details, spokes, take, until


@pytest.mark.slow
async def test_a_group_reports_an_unreadable_page_as_lost_and_goes_on(tmp_path, capsys, caplog):
    jobs = [f"job-{number:02}-" + "x" * 500 for number in range(30)]
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "worker") as (worker,):
        async with worker.subscribe("jobs.*", group="g"):
            pass
        await publish_all(hub, "jobs.a", jobs, apart=True)
    path = tmp_path / "topics.db"
    zero_page(path, path.read_bytes().index(b"job-15-") // PAGE)
    intact = [job for job in jobs if job.encode() in path.read_bytes()]
    lost = len(jobs) - len(intact)
    assert main(["store", str(tmp_path), "--check"]) == 1
    assert f"jobs.a: {lost} events missing" in capsys.readouterr().out

    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "worker") as (worker,):
        await publish_all(hub, "jobs.b", ["new"])
        async with worker.subscribe("jobs.*", group="g") as events:
            got = await take(events, len(intact) + 1)
            await got[-1].ack(TIMEOUT)
            assert (details(got), await events.settle(TIMEOUT)) == ([*intact, "new"], f"lost({lost})")
        replayed, verdict = await read(hub, "jobs.a")
        assert (replayed, verdict[:4]) == (intact, "lost")
        assert MetricValues(hub)("store_damaged_total")
    assert f"jobs.a: {lost} stored event(s) missing" in caplog.text


@pytest.mark.slow
def test_any_page_of_events_or_of_their_indexes_costs_at_most_its_own_events(tmp_path):
    path, count = tmp_path / "topics.db", 24
    runs = [run(index, index + 1, 1, size=9_000 if index == 7 else 900) for index in range(count)]
    with contextlib.closing(SqliteStore(path)) as store:
        store.write(batch_of(*runs))
    with contextlib.closing(sqlite3.connect(path)) as db:
        others = {0, *(page - 1 for (page,) in db.execute("SELECT rootpage FROM sqlite_master WHERE type = 'table'"))}
        others |= {page - 1 for (page,) in db.execute("SELECT rootpage FROM sqlite_master WHERE tbl_name = 'record'")}
    content, rebuilt = path.read_bytes(), 0
    for page in sorted(set(range(len(content) // PAGE)) - others):
        path.write_bytes(content)
        zero_page(path, page)
        with contextlib.closing(SqliteStore(path)) as store:
            store.load()
            found = [one for one in store.read("t", 0, ALL) if one.frames]
            assert len(found) >= count - 4, page
            assert found == [one for one in runs if one in found]
            assert found == [one for one in store.find("t", ANN, EPOCH, 1, ALL) if one.frames]
            head = store.load().head
            for topics in ({"t"}, {"t", *map(str, range(100))}):  # by the index, and by a scan
                assert found == [one for one in store.read_log(topics, 0, head, ALL).runs if one.frames]
            headers = store.oldest("t", 0, count)
            assert store.oldest_of_each({"t": 0}, count) == {"t": headers}
            for one in runs:
                later = next((header for header in headers if header.start >= one.start), None)
                assert store.next_row(one.offsets[0]) == store.rows_at({"t": one.start}, None)["t"] == later
                assert store.rows_from({"t"}, one.offsets[0]).get("t") == later
            store.write(batch_of(new := run(count, count + 1, 1, size=900)))
            assert [one for one in store.read("t", 0, ALL) if one.frames] == [*found, new]
            store.write(WriteBatch(cuts={"t": count}, topics={"t": TopicRow(count, count + 1)}))
            assert store.read("t", count, ALL) == [new]
        with contextlib.suppress(FileNotFoundError):
            (tmp_path / "topics.db.damaged").unlink()
            rebuilt += 1
    assert rebuilt


@pytest.mark.parametrize("column", ["author", "events", "size", "at", "slots", "frames"])
@pytest.mark.parametrize("value", ["NULL", "x'ff00'", "CAST(x'ff' AS TEXT)", "1e300", "-7"])
def test_a_garbled_value_costs_at_most_its_own_row(tmp_path, column, value):
    runs = [run(index, index + 1, 1) for index in range(5)]
    with contextlib.closing(SqliteStore(tmp_path / "topics.db")) as store:
        store.write(batch := batch_of(*runs))
        with contextlib.closing(sqlite3.connect(store.path, isolation_level=None)) as db:
            db.execute(f"UPDATE run SET {column} = {value} WHERE next = 3")
        pages, start = [], 0
        while start < batch.head:
            page, start = store.read_log({"t", "u"}, start, batch.head, ALL)
            pages += page
        by_topic = store.read("t", 0, ALL)
        for found in (pages, by_topic + store.read("t", by_topic[-1].end, ALL)):
            assert [one for one in found if one.start != 2] == runs[:2] + runs[3:]
            assert all(one.frames in ([], runs[2].frames) for one in found if one.start == 2)


async def test_a_hub_acknowledges_nothing_while_its_file_is_gone(tmp_path, caplog):
    path, elsewhere = tmp_path / "topics.db", tmp_path / "moved"
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "pub") as (pub,):
        await publish_all(hub, "t", [1])
        path.rename(elsewhere)
        await pub.publish("t", 2)
        await until(lambda: "topics.db was removed or replaced" in caplog.text)
        with pytest.raises(CallTimeout):
            await pub.flush(0.05)
        assert (await hub.drain(0))["unstored_bytes"]
        elsewhere.rename(path)
        await pub.flush(TIMEOUT)
    async with a_hub(data=tmp_path) as hub:
        assert await read(hub, "t") == ([1, 2], "complete")


def test_commits_in_a_removed_log_are_saved_to_the_database(tmp_path):
    path, runs = tmp_path / "topics.db", [run(index, index + 1, 1) for index in range(2)]
    with contextlib.closing(SqliteStore(path)) as store:
        store.write(batch_of(runs[0]))
        (tmp_path / "topics.db-wal").unlink()
        with pytest.raises(StoreError, match="wal was removed"):
            store.write(batch_of(runs[1]))
        store.write(batch_of(runs[1]))
        with contextlib.closing(SqliteStore(path, read_only=True)) as other:
            assert other.read("t", 0, ALL) == runs


def test_a_backup_is_reported_only_when_its_name_is_on_the_disk(tmp_path, monkeypatch):
    with contextlib.closing(SqliteStore(tmp_path / "topics.db")) as store:
        store.load()
    backup, synced = tmp_path / "backup.db", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, backup.exists())))
    assert main(["store", str(tmp_path), "--copy", str(backup)]) == 0
    assert (tmp_path.stat().st_ino, True) in synced


@pytest.mark.slow
def test_a_hub_without_a_data_directory_does_not_need_sqlite():
    program = """
import asyncio, sys
sys.modules["_sqlite3"] = None
from broker import Hub, HubConfig
async def main():
    async with Hub(HubConfig(open=True, http="")):
        pass
asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)
