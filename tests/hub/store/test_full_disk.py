"""Retention and purges free a disk that has no byte left, and the hub goes on."""

import asyncio
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from broker import connect, keys
from broker.admin import Admin
from broker.errors import CallTimeout
from broker.hub.store import SequenceRow, StoreError, TopicRow, retention
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store.contract import ALL, ANN, EPOCH, batch_of, run
from tests.rig import TIMEOUT, MetricValues, a_hub, details, take, until

MIB = 1 << 20


@pytest.mark.system
@pytest.mark.timeout(120)
@pytest.mark.parametrize("remedy", ["purge", "retention"])
def test_deleting_events_frees_a_full_disk(tmp_path, remedy):
    script = f'mount -t tmpfs -o size=64m none "$1" && "$0" -m {__name__} "$1" {remedy}'
    subprocess.run(["unshare", "-rm", "sh", "-c", script, sys.executable, tmp_path], check=True, timeout=100)


def test_trims_are_stored_without_the_events_that_do_not_fit(tmp_path, monkeypatch):
    old, key = [run(0, 1, 1), run(1, 2, 1)], ("t", ANN, EPOCH)
    batch = batch_of(run(2, 3, 1, size=2 * MIB), cuts={"t": 1}, sequences={key: SequenceRow(1, 3, 1, 2, 0)})
    batch.topics["t"] = TopicRow(1, 3, 2 * MIB + 20, "room")
    usage = shutil.disk_usage(tmp_path)._replace(free=3 * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with closing(SqliteStore(tmp_path / "topics.db")) as store:
        store.write(batch_of(*old, sequences={key: SequenceRow(1, 2, 0, 1, 0)}))
        with pytest.raises(StoreError, match="full"):
            store.write(batch)
        state = store.load()
        assert (state.topics["t"][:4], state.sequences[key]) == ((1, 2, 20, "room"), (1, 2, 1, 1, 0))
        assert store.read("t", 0, ALL) == old[1:]


def fill(disk):
    with suppress(OSError), (disk / "foreign").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(MIB))


async def fill_and_free(disk, remedy):
    async with (
        a_hub(data=disk, store={"free_bytes": 12 * MIB}) as hub,
        connect(hub.ticket, secret=keys.load(keys.admin_key_path(disk))) as app,
    ):
        for number in range(4_000):
            await app.publish(f"old.{number % 200}", "x" * 5_000, confirm=number % 50 == 49)
        await until(lambda: shutil.disk_usage(disk).used - sum(one.stat().st_size for one in disk.iterdir()) > 7 * MIB)
        sent = 0
        while not MetricValues(hub)("store_errors_total"):
            fill(disk)
            await app.publish("new", [sent, "x" * 500])
            await app.publish("large", "x" * 100_000)
            with suppress(CallTimeout):
                await app.flush(0.2)
            sent += 1
        fill(disk)
        if remedy == "purge":
            assert (await asyncio.wait_for(Admin(app).purge("old.*"), TIMEOUT))["events"] == 4_000
        else:
            retention.MIN_RETAINED_BYTES = MIB
        await app.flush(TIMEOUT)
        await until(lambda: shutil.disk_usage(disk).free > 4 * MIB)
    async with (
        a_hub(data=disk, store={"free_bytes": 0}) as hub,
        connect(hub.ticket) as app,
        app.subscribe("new", since="start") as events,
    ):
        assert [one[0] for one in details(await take(events, sent))] == list(range(sent))
    with closing(SqliteStore(disk / "topics.db", read_only=True)) as store:
        assert not store.check_integrity()


if __name__ == "__main__":
    asyncio.run(fill_and_free(Path(sys.argv[1]), sys.argv[2]))
