"""An outbox's file: its limit, its lock, damage, and files that something else has written."""

import errno
import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from broker import Spoke
from broker.errors import NotJson, OutboxDamaged, OutboxError, OutboxFull, TopicError
from tests.cli.processes import environment
from tests.disks import mounted, until_power_cut
from tests.rig import TIMEOUT, details
from tests.spoke.outboxes.rig import KEY, drain, fill, logged, offline, online

OPENING = f"""
import asyncio, os, sys
from broker import Spoke
from broker.errors import OutboxError
block = Spoke(secret={KEY!r}).outbox(sys.argv[1])
outbox = asyncio.new_event_loop().run_until_complete(block.__aenter__())
"""
FORKING = """
outbox.add("sales.a", 0)
if os.fork() == 0:
    try:
        outbox.add("sales.a", "child")
    except OutboxError as error:
        print(error)
    sys.exit()
os.wait()
outbox.add("sales.a", 1)
os._exit(0)
"""


def run_program(text, path):
    command = [sys.executable, "-c", text, path]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=2 * TIMEOUT)


def run_sql(path, script):
    with closing(sqlite3.connect(path)) as database:
        database.executescript(script)


def add_until_full(outbox, cause):
    """Add numbered sales, and return how many fitted."""
    with pytest.raises(OutboxFull, match=cause):  # noqa: PT012
        for sale in count():
            outbox.add("sales.a", [sale, "x" * 1_000])
    return sale


async def test_a_full_outbox_raises_and_drops_nothing(hub, path):
    async with offline(path, max_bytes=20_000) as outbox:
        added = add_until_full(outbox, "max_bytes")
    assert 15_000 < path.stat().st_size < 25_000
    async with online(hub.ticket, path, max_bytes=20_000) as (_, outbox):
        await outbox.flush()
        outbox.add("sales.a", [added, "x" * 1_000])
        await outbox.flush()
    assert [sale for sale, _ in details(await logged(hub.ticket))] == list(range(added + 1))


@pytest.mark.system
async def test_a_full_disk_raises_and_the_backlog_is_still_sent(hub, tmp_path):
    with mounted(tmp_path / "disk", "-t", "tmpfs", "-o", "size=3m", "tmpfs") as disk:
        path = disk / "outbox.db"
        async with offline(path) as outbox:
            added = add_until_full(outbox, "disk")
        with pytest.raises(OSError, match="No space"):
            (disk / "logs").write_bytes(bytes(3_000_000))
        async with online(hub.ticket, path) as (_, outbox):
            await outbox.flush()
            assert add_until_full(outbox, "disk") == 0
            (disk / "logs").unlink()
            outbox.add("sales.a", [added, ""])
            await outbox.flush()
    assert [sale for sale, _ in details(await logged(hub.ticket))] == list(range(added + 1))


async def reopen(path):
    """Open a damaged outbox and add the sale "new". Return the number of rescued events, and the file set aside."""
    async with offline(path) as outbox:
        backlog = outbox.backlog()
        outbox.add("sales.a", "new")
    [kept] = backlog.damaged_files
    assert {one.name.removesuffix("-wal") for one in path.parent.glob("*outbox*")} == {path.name, kept.name}
    return backlog.events, kept


@pytest.mark.parametrize(
    ("damage", "rescued"),
    [
        (lambda data: b"?" * 20 + data[20:], []),
        (lambda data: data[:-4_096], [0, 1, 2, 3, 4, 5]),
        (lambda data: data[:-6_144] + bytes(2_048) + data[-4_096:], [0, 1, 2, 6, 7, 8, 9]),
        (lambda data: data[:-2_048].replace(b"[4,", b"[5,") + bytes(2_048), [0, 1, 2, 3, 5, 6, 7, 8]),
    ],
    ids=["header", "truncated", "page", "page and event"],
)
async def test_a_damaged_file_is_set_aside_and_its_readable_events_are_sent(hub, path, caplog, damage, rescued):
    await fill(path, ([sale, "x" * 500] for sale in range(10)))
    path.write_bytes(damaged := damage(path.read_bytes()))
    count, kept = await reopen(path)
    assert (count, kept.read_bytes()) == (len(rescued), damaged)
    [error] = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert f"{path} is damaged" in error
    assert kept.name in error
    await drain(hub.ticket, path)
    *old, new = details(await logged(hub.ticket))
    assert ([sale for sale, _ in old], new) == (rescued, "new")


async def test_a_file_that_was_set_aside_is_reported_until_it_is_removed(path, caplog):
    path.write_bytes(b"no database" * 100)
    _, kept = await reopen(path)
    caplog.clear()
    registry = CollectorRegistry()
    spoke = Spoke(secret=KEY)
    spoke.export_metrics(registry)
    async with spoke.outbox(path):
        assert kept.name in caplog.text
        assert registry.get_sample_value("broker_spoke_outbox_damaged_files") == 1
        kept.unlink()
        assert registry.get_sample_value("broker_spoke_outbox_damaged_files") == 0


async def test_an_outbox_opens_although_the_disk_has_no_room_for_the_rescue(path, caplog, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    await fill(path, ["x" * 500] * 10)
    path.write_bytes(damaged := path.read_bytes()[:-2_048])
    monkeypatch.setattr(shutil, "copyfile", fail)
    count, kept = await reopen(path)
    assert (count, kept.read_bytes()) == (0, damaged)
    assert "No space left" in caplog.text


async def crash_with_a_changed_log(path, sales, find):
    """Leave the files of a crashed outbox, with one byte changed in the log. ``find`` returns its offset."""
    log = path.with_name("outbox.db-wal")
    async with offline(path) as outbox:
        for sale in sales:
            outbox.add("sales.a", sale)
        database = path.read_bytes()
        content = bytearray(log.read_bytes())
    content[find(content)] ^= 1
    path.write_bytes(database)
    log.write_bytes(content)
    return log


@pytest.mark.parametrize(
    ("find", "rescued"), [(lambda _: 17, 0), (lambda log: log.index(b"second"), 1)], ids=["header", "commit"]
)
async def test_a_damaged_log_is_set_aside_with_its_database(path, caplog, find, rescued):
    log = await crash_with_a_changed_log(path, ["first", "second", "third"], find)
    before = path.read_bytes(), log.read_bytes()
    count, kept = await reopen(path)
    assert "write-ahead log" in caplog.text
    assert (count, kept.read_bytes(), kept.with_suffix(".db-wal").read_bytes()) == (rescued, *before)


@pytest.mark.parametrize("earlier", [1, 30], ids=["new log", "reused log"])
async def test_an_interrupted_write_is_no_damage(path, earlier):
    await crash_with_a_changed_log(path, ["x" * 3_000] * earlier + ["torn" * 2_000], lambda log: log.index(b"torn"))
    async with offline(path) as outbox:
        assert outbox.backlog().events == earlier


async def test_a_log_without_its_database_is_kept(path):
    log = path.with_name("outbox.db-wal")
    log.write_bytes(b"sales")
    _, kept = await reopen(path)
    assert kept.with_suffix(".db-wal").read_bytes() == b"sales"


async def test_a_damaged_event_is_never_sent(hub, path):
    await fill(path, ["1 euro", "2 euro", "3 euro"])
    path.write_bytes(path.read_bytes().replace(b"2 euro", b"9 euro"))
    async with online(hub.ticket, path) as (_, outbox):
        with pytest.raises(OutboxDamaged, match=str(path)):
            await outbox.flush()
        assert outbox.discard_refused("sales.a") == 1
        await outbox.flush()
    assert details(await logged(hub.ticket)) == ["1 euro", "3 euro"]


@pytest.mark.slow
async def test_an_open_outbox_is_refused_to_this_process_and_to_another(path):
    await fill(path, [0])
    async with offline(path):
        with pytest.raises(OutboxError, match="already open"):
            await fill(path, [])
        assert "already open" in run_program(OPENING, path).stderr


async def test_copying_an_open_outbox_does_not_unlock_it(path):
    async with offline(path):
        path.read_bytes()
        query = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('select * from events')"
        assert "database is locked" in run_program(query, path).stderr


@pytest.mark.parametrize("suffix", ["", "-wal"])
async def test_an_outbox_whose_file_is_deleted_takes_no_more_events_and_sends_the_earlier_ones(hub, path, suffix):
    async with online(hub.ticket, path) as (_, outbox):
        outbox.add("sales.a", 0)
        path.with_name(path.name + suffix).unlink()
        with pytest.raises(OutboxError, match="deleted or replaced"):
            outbox.add("sales.a", 1)
        await outbox.flush()
    assert details(await logged(hub.ticket)) == [0]


async def test_a_path_is_not_read_as_a_uri(hub, tmp_path):
    path = tmp_path / "till 1 %41#?mode=memory"
    await fill(path, [0])
    await drain(hub.ticket, path)
    assert details(await logged(hub.ticket)) == [0]


@pytest.mark.slow
async def test_a_forked_child_neither_adds_nor_harms_the_file(hub, path):
    assert "before a fork" in run_program(OPENING + FORKING, path).stdout
    await drain(hub.ticket, path)
    assert details(await logged(hub.ticket)) == [0, 1]


@pytest.mark.system
async def test_the_first_event_of_a_new_outbox_survives_a_power_cut(hub, tmp_path):
    with until_power_cut(tmp_path / "disk") as disk:
        run_program(OPENING + 'outbox.add("sales.a", 0); os._exit(0)', disk / "outbox.db")
    with until_power_cut(disk):
        await drain(hub.ticket, disk / "outbox.db")
    assert details(await logged(hub.ticket)) == [0]


async def test_format_1_is_read(hub, path):
    run_sql(path, Path(__file__).with_name("format_1.sql").read_text())
    await drain(hub.ticket, path)
    [event] = await logged(hub.ticket)
    assert (event.detail, event.id, event.headers) == ({"cents": 450}, "sale-1", {"shift": "late"})


async def test_a_later_format_and_another_database_are_left_alone(path):
    await fill(path, [0])
    run_sql(path, "pragma user_version = 2")
    other = path.with_name("shop.db")
    run_sql(other, "create table prices (item, cents)")
    for file, reason in (path, "has format 2"), (other, "another database.*prices"):
        before = file.read_bytes()
        with pytest.raises(OutboxError, match=reason):
            await fill(file, [])
        assert file.read_bytes() == before


async def test_the_events_of_the_former_recipe_are_taken_over(hub, path, caplog):
    def add_as_the_recipe(id, topic, detail):
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            database.execute("create table if not exists outbox (id, topic, detail)")
            database.execute("insert into outbox values (?, ?, ?)", (id, topic, json.dumps(detail)))

    add_as_the_recipe("a", "sales.a", "café")
    add_as_the_recipe("invalid", "sales.*", 0)
    add_as_the_recipe("b", "sales.a", 1)
    await fill(path, [2])
    add_as_the_recipe("after a rollback", "sales.a", 3)
    await drain(hub.ticket, path)
    events = await logged(hub.ticket)
    assert details(events) == ["café", 1, 2, 3]
    assert [event.id for event in events] == ["a", "b", None, "after a rollback"]
    assert "no hub accepts" in caplog.text
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("select id from outbox").fetchall() == [("invalid",)]


async def test_bad_arguments_are_refused_at_once(path):
    with pytest.raises(ValueError, match="persistent key"):
        Spoke().outbox(path)
    for options, error in ({"max_bytes": 256}, ValueError), ({"adopt": "false"}, TypeError):
        with pytest.raises(error, match=next(iter(options))):
            await offline(path, **options).__aenter__()
    with pytest.raises(OutboxError, match="No such file"):
        await fill(path / "outbox.db", [])
    async with offline(path) as outbox:
        for options, error in [
            ({"topic": "sales.*"}, TopicError),
            ({"detail": object()}, NotJson),
            ({"id": 7}, TypeError),
            ({"key": ""}, ValueError),
            ({"headers": {"shift": 1}}, TypeError),
        ]:
            with pytest.raises(error):
                outbox.add(**{"topic": "sales.a"} | options)
        assert outbox.backlog().events == 0
    assert path.stat().st_mode & 0o777 == 0o600
