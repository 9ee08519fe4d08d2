"""The storage engines that need no server, and the SQLite file format."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

from broker.hub.store import StoreError, WriteBatch, sqlite
from broker.hub.store.memory import MemoryStore
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import RUNS, Contract, batch_of, run
from tests.hub.store.rig import count_sqlite_steps


class TestMemory(Contract):
    @pytest.fixture
    def opened(self):
        store = MemoryStore(persistent=True)
        return lambda: store


class TestSqlite(Contract):
    @pytest.fixture
    def opened(self, tmp_path):
        return lambda: SqliteStore(tmp_path / "what? #1.db")

    def test_only_its_owner_reads_it(self, store, tmp_path):
        assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.db*")} == {0o600}

    def test_a_newer_format_is_refused(self, store):
        store.close()
        with contextlib.closing(sqlite3.connect(store.path)) as db:
            db.execute(f"PRAGMA user_version = {sqlite.FORMAT + 1}")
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

    @pytest.mark.slow
    @pytest.mark.parametrize("wanted", [1, 2, 5, 50])
    def test_a_page_of_the_log_is_read_without_visiting_the_rest(self, opened, monkeypatch, wanted):
        counted = count_sqlite_steps(monkeypatch)
        runs = [run(at // 50, at // 50 + 1, 1, topic=f"t{at % 50}", block=at) for at in range(10_000)]
        with contextlib.closing(opened()) as store:
            store.write(batch := batch_of(*runs))
            counted.clear()
            assert len(store.read_log({f"t{number}" for number in range(wanted)}, 0, batch.head, 60).runs) == 3
        assert 100 * len(counted) < len(runs)

    def test_the_head_never_decreases(self, store, opened):
        store.write(batch := batch_of(*RUNS))
        for later in (WriteBatch(), WriteBatch(deleted={"t"})):
            store.close()
            store.write(later)
            with contextlib.closing(opened()) as again:
                assert again.load().head == batch.head


SQLITE_LOAD = """
import pathlib, sys, psutil
from broker.hub.store import StoredRun, TopicRow, WriteBatch
from broker.hub.store.sqlite import SqliteStore

store, end, frames = SqliteStore(pathlib.Path(sys.argv[1])), 0, [bytes(50_000)]
before = psutil.Process().memory_info().rss
for count in range(1, 65):
    runs = [StoredRun("t", at, "a", "e", at + 1, 1, 50_000, 1, 1.0, 0.0, frames, range(at, at + 1))
        for at in range(end, end + count)]
    store.write(WriteBatch(runs=runs, cuts={"t": end}, topics={"t": TopicRow(end, end + count)}))
    end += count
# A statement that changes many existing pages writes them to a journal of its own first.
store.write(WriteBatch(topics={f"{number * 7919 % 5000:099}": TopicRow() for number in range(5000)}))
print(psutil.Process().memory_info().rss - before)
"""


@pytest.mark.slow
def test_sqlite_needs_no_temporary_directory_and_does_not_hold_on_to_written_events(tmp_path):
    """The commits, of 1 to 64 rows, add up to over 100 MB."""
    (temporary := tmp_path / "temporary").mkdir()
    os.utime(temporary, (0, 0))  # SQLite deletes a temporary file immediately, but that changes this time
    command = [sys.executable, "-c", SQLITE_LOAD, tmp_path / "topics.db"]
    growth = int(subprocess.check_output(command, env={**os.environ, "SQLITE_TMPDIR": str(temporary)}))
    assert (temporary.stat().st_mtime, growth < 40_000_000) == (0, True)
