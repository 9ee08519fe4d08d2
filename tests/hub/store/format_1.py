"""Writes and reads topics.db as the release b985b8f does. Run as a program with disk.c preloaded, this module upgrades
such a file on a full disk, and then kills an upgrade at each I/O step in turn."""

import contextlib
import itertools
import os
import shutil
import sqlite3
import sys
from pathlib import Path

from broker.hub.store import StoreError, pack
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ALL, ANN, EPOCH, run

SCHEMA = f"""
    PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;
    CREATE TABLE topic (topic TEXT PRIMARY KEY, first, next, size, why, forgot, expires) WITHOUT ROWID;
    CREATE TABLE sequence (
        topic TEXT, author TEXT, epoch TEXT, first, newest, removed, place, mark, PRIMARY KEY (topic, author, epoch)
    ) WITHOUT ROWID;
    CREATE TABLE run (
        topic TEXT, next INTEGER, author TEXT, epoch TEXT, last INTEGER, events, size, mark, at, expires, frames BLOB
    );
    CREATE UNIQUE INDEX run_by_place ON run (topic, next);
    CREATE INDEX run_by_number ON run (topic, epoch, last);
    CREATE TABLE record (kind TEXT, key TEXT, value BLOB, PRIMARY KEY (kind, key));
    INSERT INTO record VALUES ('name', 'billing', x'7b7d');
    PRAGMA application_id = {int.from_bytes(b"alkh")}; PRAGMA user_version = 1;
"""


def create(path):
    db = sqlite3.connect(path, isolation_level=None)
    db.executescript(SCHEMA)
    return db


def append(db, runs):
    for one in runs:
        where = one.topic, one.end, one.publisher, one.epoch, one.last
        rest = one.events, one.size, one.watermark, one.at, one.expires, pack(one)
        db.execute("REPLACE INTO run VALUES (?,?,?,?,?,?,?,?,?,?,?)", (*where, *rest))
        db.execute("INSERT OR IGNORE INTO topic VALUES (?, 0, 0, 0, '', -1, 0.0)", (one.topic,))
        db.execute("UPDATE topic SET next = ? WHERE topic = ?", (one.end, one.topic))
        sequence = one.topic, ANN, EPOCH, one.last, one.end - 1, one.watermark
        db.execute("REPLACE INTO sequence VALUES (?, ?, ?, 1, ?, 0, ?, ?)", sequence)


def trim(db, topic, first):
    db.execute("DELETE FROM run WHERE topic = ? AND next <= ?", (topic, first))
    db.execute("UPDATE topic SET first = ? WHERE topic = ?", (first, topic))


def without_offsets(runs):
    return [one._replace(offsets=()) for one in runs]


def upgraded_runs(path):
    with contextlib.closing(SqliteStore(path)) as store:
        store.load()
        return without_offsets(store.read("t", 0, ALL))


def dump(path):
    with contextlib.closing(sqlite3.connect(path)) as db:
        return db.execute("PRAGMA user_version").fetchone(), list(db.iterdump())


def main(directory):
    original, data = Path(directory, "original"), Path(directory, "data")
    original.mkdir()
    runs, path = [run(index, index + 1, 1, size=900) for index in range(12)], data / "topics.db"
    if not os.fork():  # it ends as a killed hub does, with commits in the write-ahead log
        append(db := create(original / "topics.db"), runs[:8])
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        append(db, runs[8:])
        os._exit(0)
    os.wait()
    before = dump(shutil.copytree(original, data) / "topics.db")

    (data / "full").touch()
    try:
        upgraded_runs(path)
    except StoreError as error:
        sys.stdout.write(f"{error}\n")
    (data / "full").unlink()
    assert dump(path) == before
    assert not list(data.glob("*.new"))

    formats = set()
    for step in itertools.count(1):
        shutil.rmtree(data)
        shutil.copytree(original, data)
        (data / "die").write_text(str(step))
        if not os.fork():
            upgraded_runs(path)
            os._exit(0)
        _, status = os.wait()
        (data / "die").unlink()
        left = dump(shutil.copytree(data, data / "left") / "topics.db")
        formats.add(left[0])
        if left[0] == (2,):  # it was on the disk before it got its name
            assert dump(data / "topics.db.new.synced") == left, step
        else:
            assert left == before, step
        assert upgraded_runs(path) == without_offsets(runs), step
        assert not list(data.glob("*.new"))
        if not os.WIFSIGNALED(status):
            assert formats == {(1,), (2,)}
            return f"whole at all {step} steps"


if __name__ == "__main__":
    sys.stdout.write(main(sys.argv[1]))
