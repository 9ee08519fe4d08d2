"""The storage engines that need no server, and the SQLite file format."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

from broker.hub.store import StoreError, TopicRow, WriteBatch, sqlite
from broker.hub.store.memory import MemoryStore
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ALL, RUNS, Contract, batch_of, run


class TestMemory(Contract):
    @pytest.fixture
    def opened(self):
        store = MemoryStore()
        return lambda: store


class TestSqlite(Contract):
    @pytest.fixture
    def opened(self, tmp_path):
        return lambda: SqliteStore(tmp_path / "what? #1.db")

    def test_only_its_owner_reads_it(self, store, tmp_path):
        assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.db*")} == {0o600}

    def test_an_older_format_is_migrated_atomically_and_a_newer_one_refused(self, store, monkeypatch):
        store.write(batch_of(*RUNS))
        store.close()
        steps = sqlite.MIGRATIONS
        with monkeypatch.context() as newer:
            newer.setattr(sqlite, "FORMAT", len(steps) + 1)
            newer.setattr(sqlite, "MIGRATIONS", (*steps, "DELETE FROM run; SELECT nothing_like_it;"))
            with pytest.raises(StoreError, match="nothing_like_it"):
                store.load()
            newer.setattr(sqlite, "MIGRATIONS", (*steps, "CREATE TABLE more (one);"))
            assert store.read("t", 0, ALL) == RUNS
            store.close()
        before = store.path.read_bytes()
        with pytest.raises(StoreError, match="run a newer one"):
            store.load()
        assert store.path.read_bytes() == before

    def test_the_file_of_another_program_is_left_alone(self, opened):
        store = opened()
        with contextlib.closing(sqlite3.connect(store.path)) as db:
            db.execute("CREATE TABLE theirs (one)")
        with pytest.raises(StoreError, match="another program"):
            store.load()

    def test_free_pages_are_returned_to_the_file_system(self, store, monkeypatch):
        monkeypatch.setattr(sqlite, "SPARE_PAGES", 100)
        store.write(batch_of(run(0, 1, 1, size=1 << 20)))
        store.write(WriteBatch(cuts={"t": 1}, topics={"t": TopicRow(1, 1)}))
        store.close()
        assert store.path.stat().st_size < 800_000


SQLITE_LOAD = """
import pathlib, sys, psutil
from broker.hub.store import StoredRun, TopicRow, WriteBatch
from broker.hub.store.sqlite import SqliteStore

store, end, frames = SqliteStore(pathlib.Path(sys.argv[1])), 0, [bytes(50_000)]
before = psutil.Process().memory_info().rss
for count in range(1, 65):
    runs = [StoredRun("t", at, "a", "e", at + 1, 1, 50_000, 1, 1.0, 0.0, frames) for at in range(end, end + count)]
    store.write(WriteBatch(runs=runs, cuts={"t": end}, topics={"t": TopicRow(end, end + count)}))
    end += count
# A statement that changes many existing pages writes them to a journal of its own first.
store.write(WriteBatch(topics={f"{number * 7919 % 5000:099}": TopicRow() for number in range(5000)}))
print(psutil.Process().memory_info().rss - before)
"""


def test_sqlite_needs_no_temporary_directory_and_does_not_hold_on_to_written_events(tmp_path):
    """The commits, of 1 to 64 rows, add up to over 100 MB."""
    (temporary := tmp_path / "temporary").mkdir()
    os.utime(temporary, (0, 0))  # SQLite deletes a temporary file immediately, but that changes this time
    command = [sys.executable, "-c", SQLITE_LOAD, tmp_path / "topics.db"]
    growth = int(subprocess.check_output(command, env={**os.environ, "SQLITE_TMPDIR": str(temporary)}))
    assert (temporary.stat().st_mtime, growth < 40_000_000) == (0, True)
