"""The space of deleted events returns to the file system, and backups work on small and read-only disks."""

import contextlib
import sqlite3
import subprocess
import sys

import pytest

from broker.hub.store import StoreError, TopicRow, WriteBatch, compaction
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ALL, batch_of, run
from tests.hub.store.rig import publish_all
from tests.rig import a_hub, until

pytestmark = pytest.mark.slow


def size_on_disk(directory):
    return sum(path.stat().st_size for path in directory.glob("topics.db*"))


def compact(store):
    """Run two series of steps: the first keeps space for as many events as were just written."""
    for _ in range(2):
        while store.compact():
            pass


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(SqliteStore(tmp_path / "topics.db")) as store:
        yield store


@pytest.mark.parametrize("how", ["cut", "deleted"])
def test_the_file_shrinks_when_deleted_rows_lay_between_others(store, tmp_path, how):
    count = 4_000
    runs = [run(at // 2, at // 2 + 1, 1, topic="ab"[at % 2], size=800, block=at) for at in range(2 * count)]
    store.write(batch_of(*runs))
    store.close()
    before = size_on_disk(tmp_path)
    cut = WriteBatch(cuts={"a": count}, topics={"a": TopicRow(count, count)})
    store.write(cut if how == "cut" else WriteBatch(deleted={"a"}))
    compact(store)
    assert size_on_disk(tmp_path) < 0.6 * before
    assert store.read_log({"a", "b"}, 0, count * 512, ALL).runs == runs[1:count:2]
    assert store.check_integrity() == []


def test_shrinking_waits_for_a_backup_and_does_not_fill_the_disk_meanwhile(store, tmp_path):
    store.write(batch_of(*(run(at, at + 1, 1, size=1 << 20) for at in range(40))))
    with contextlib.closing(sqlite3.connect(store.path)) as backup:
        backup.execute("BEGIN")
        backup.execute("SELECT count(*) FROM run").fetchall()
        store.write(WriteBatch(cuts={"t": 20}, topics={"t": TopicRow(20, 40)}))
        before = size_on_disk(tmp_path)
        with pytest.raises(StoreError, match="another program"):
            compact(store)
        assert size_on_disk(tmp_path) < before + (16 << 20)
    compact(store)
    assert size_on_disk(tmp_path) < 22 << 20


async def test_an_idle_hub_returns_all_the_space_of_a_topic(tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "START_DELAY", 0.05)
    async with a_hub(data=tmp_path) as hub:
        await publish_all(hub, "frames", ["x" * 500_000] * 24)
    assert size_on_disk(tmp_path) > 12_000_000
    async with a_hub(data=tmp_path, topics={"retention": {"frames": False}}):
        await until(lambda: size_on_disk(tmp_path) < 1_000_000)


@pytest.mark.system
def test_a_backup_is_checked_on_a_read_only_disk_and_a_full_one_is_named(store, tmp_path):
    store.write(batch_of(run(0, 1, 1, size=200_000)))
    store.close()
    script = f"""
        broker() {{ {sys.executable} -m broker "$@" 2>&1; }}
        mkdir archive small && broker store . --copy archive/monday.db && cp topics.db archive
        mount --bind archive archive && mount -o remount,bind,ro archive
        broker store archive/monday.db --check && broker store archive --check
        mount -t tmpfs -o size=64k none small && ! broker store . --copy small/backup.db && ls -A small
    """
    output = subprocess.check_output(["unshare", "-rm", "sh", "-ec", script], cwd=tmp_path, text=True)
    assert output.count("is intact: 1 event") == 2
    assert output.endswith("small/backup.db cannot be written: its disk is full\n")
