"""A long read of the store, by the hub or by another program, holds up no commit."""

import os
import sqlite3
import threading
from contextlib import closing

import pytest

from broker.cli.app import main
from broker.hub.store import TopicRow, WriteBatch, sqlite, sqlite_checkpoint, worker
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ALL, ANN, EPOCH, batch_of, run
from tests.redis.servers import RedisServer
from tests.rig import TIMEOUT, a_hub, details, spokes, take, until

ROWS = [run(at // 2, at // 2 + 1, 1, topic="tu"[at % 2], block=at) for at in range(1_200)]


@pytest.fixture(params=["sqlite", pytest.param("redis", marks=pytest.mark.system)])
def engine(request, tmp_path):
    if request.param == "sqlite":
        yield "sqlite"
    else:
        with RedisServer(tmp_path, "appendonly yes", "appendfsync always") as server:
            yield server.url


@pytest.fixture
def store(tmp_path):
    with closing(SqliteStore(tmp_path / "topics.db")) as store:
        yield store


async def test_commits_and_other_reads_go_on_beside_an_endless_read_which_ends_with_the_hub(tmp_path, engine):
    ended = threading.Event()

    def read_for_ever(reader):
        try:
            while True:
                reader.next_row(0)
        finally:
            ended.set()

    async with a_hub(data=tmp_path / "data", store={"engine": engine}) as hub, spokes(hub.ticket, "app") as (app,):
        hub.router.store.query(read_for_ever, print)
        for number in range(3):
            await app.publish("t", number, confirm=True, timeout=TIMEOUT)
        async with app.subscribe("t", since="start", carrier="log") as events:
            assert details(await take(events, 3)) == [0, 1, 2]
        assert not ended.is_set()
    await until(ended.is_set)


async def test_reads_that_give_way_never_run_beside_another_job(monkeypatch):
    monkeypatch.setattr(worker, "MIN_TURN", 0)
    monkeypatch.setattr(worker, "MAX_TURNS", 0)
    threads = worker.ThreadWorker()
    engine = threading.Lock()
    order = []

    def read(name):
        for _ in range(20):
            threads.give_way()
            assert engine.acquire(blocking=False)
            order.append(name)
            threading.Event().wait(0.001)  # which lets other threads run
            engine.release()

    all_submitted = threading.Event()
    results = []
    threads.submit(all_submitted.wait, results.append)
    for name in "abc":
        threads.submit(lambda name=name: read(name), results.append)
    all_submitted.set()
    await until(lambda: len(results) == 4)
    threads.stop()
    assert order != sorted(order) == sorted("abc" * 20)


@pytest.mark.parametrize(
    "read",
    [
        lambda store: store.read("t", 0, ALL),
        lambda store: store.read("t", 0, 4_000),
        lambda store: store.find("t", ANN, EPOCH, 1, ALL),
        lambda store: store.read_log({"t"}, 0, ALL, ALL).runs,
    ],
    ids=["topic", "page", "sequence", "log"],
)
@pytest.mark.parametrize("step", [2, 4])
@pytest.mark.parametrize("cut", [200, 550])
def test_a_deletion_during_a_read_hides_no_later_row(store, read, step, cut):
    store.write(batch_of(*ROWS))
    steps = []

    def give_way():
        steps.append(None)
        if len(steps) == step:
            store.write(WriteBatch(cuts={"t": cut}, topics={"t": TopicRow(cut, 600)}))

    store.give_way = give_way
    found = read(store)
    assert found == ROWS[2 * cut :: 2][: len(found)] != []


def test_a_read_of_many_rare_topics_takes_steps_and_keeps_the_order_of_the_log(store, monkeypatch):
    monkeypatch.setattr(worker, "STEP_ITEMS", 4)
    rows = [run(at // 200, at // 200 + 1, 1, topic=f"t{at % 200}", block=at) for at in range(4_000)]
    store.write(batch := batch_of(*rows))
    topics = {f"t{number}" for number in range(0, 200, 10)}
    found, offset = [], 0
    while offset < batch.head:
        runs, offset = store.read_log(topics, offset, batch.head, 1_000)
        found += runs
    assert found == rows[::10]
    steps = []
    store.give_way = lambda: steps.append(None)
    assert len(store.rows_from(topics, 0)) == 20
    assert len(steps) >= 5


@pytest.mark.slow
async def test_no_commit_writes_what_a_backup_has_held_back(store, monkeypatch):
    monkeypatch.setattr(sqlite_checkpoint, "LOOK_INTERVAL", 0.01)
    connect, may_connect = sqlite3.connect, threading.Event()
    written, synced = [], []
    monkeypatch.setattr(sqlite_checkpoint, "sync_file", lambda file: synced.append(os.fstat(file).st_size))

    def commit(size):
        written.append(run(len(written), len(written) + 1, 1, size=size))
        store.write(batch_of(written[-1]))

    def connect_later(*arguments, **options):
        assert may_connect.wait(TIMEOUT)
        return connect(*arguments, **options)

    commit(20)
    with closing(SqliteStore(store.path, read_only=True)) as backup:
        backup.load()
        monkeypatch.setattr(sqlite3, "connect", connect_later)
        commit(sqlite.LARGE_WAL)
    commit(20)
    assert store.path.stat().st_size < sqlite.LARGE_WAL
    may_connect.set()
    await until(lambda: all(one.name != "broker-checkpoint" for one in threading.enumerate()))
    assert store.path.stat().st_size == synced[-1] > sqlite.LARGE_WAL
    commit(20)
    monkeypatch.setattr(sqlite, "LARGE_WAL", ALL)
    commit(5 << 20)  # commits checkpoint again
    assert store.path.stat().st_size > sum(one.size for one in written)
    assert store.read("t", 0, ALL) == written
    assert store.check_integrity() == []


def test_the_log_cannot_restart_just_as_a_background_checkpoint_begins(store, monkeypatch):
    """SQLite before 3.51.3 could lose pages if it did."""
    monkeypatch.setattr(sqlite_checkpoint, "CHECKPOINT_PAGES", 2)
    connect, backup_ended, tried = sqlite3.connect, threading.Event(), threading.Event()
    restarted = []

    def try_to_restart(statement):
        if "wal_checkpoint" in statement:
            with closing(connect(store.path, timeout=0)) as other:
                is_busy, _, _ = other.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
            restarted.append(not is_busy)
            tried.set()

    def connect_after_backup(*arguments, **options):
        assert backup_ended.wait(TIMEOUT)
        db = connect(*arguments, **options)
        db.set_trace_callback(try_to_restart)
        return db

    store.write(batch_of(run(0, 1, 1)))
    with closing(SqliteStore(store.path, read_only=True)) as backup:
        backup.load()
        monkeypatch.setattr(sqlite, "LARGE_WAL", 1 << 16)
        monkeypatch.setattr(sqlite3, "connect", connect_after_backup)
        store.write(batch_of(run(1, 2, 1, size=1 << 18)))
    backup_ended.set()
    assert tried.wait(TIMEOUT)
    assert not restarted[0], "a later checkpoint finds the whole log moved, so a restart loses nothing then"


def test_a_large_write_ahead_log_shrinks_in_steps(store, monkeypatch):
    monkeypatch.setattr(sqlite_checkpoint, "LOOK_INTERVAL", 0)
    monkeypatch.setattr(sqlite_checkpoint, "KEPT_WAL_BYTES", 1 << 20)
    monkeypatch.setattr(sqlite_checkpoint, "SHRINK_BYTES", 1 << 20)
    monkeypatch.setattr(sqlite, "LARGE_WAL", 1 << 19)
    sizes = []
    for at, size in enumerate([3 << 20, 20, 20, 20]):
        store.write(batch_of(run(at, at + 1, 1, size=size)))
        sizes.append(store.path.with_name("topics.db-wal").stat().st_size >> 20)
    assert sizes == [3, 2, 1, 1]


def test_a_check_of_an_intact_store_reads_it_in_the_order_of_the_log(store, monkeypatch, capsys):
    store.write(batch_of(*ROWS, run(0, 1, 5, topic="cut", block=2_000)))
    store.write(WriteBatch(topics={"cut": TopicRow(2, 5, last_offset=2_000 * 512 + 4)}))
    monkeypatch.delattr(SqliteStore, "read")
    assert main(["store", str(store.path), "--check"]) == 0
    assert "is intact" in capsys.readouterr().out
