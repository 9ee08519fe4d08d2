"""The upgrade of topics.db from format 1. test_released_stores.py runs a hub on the result."""

import contextlib
import json
import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys

import pytest

from broker.cli.app import main
from broker.hub.store import StoreError, sqlite_format
from broker.hub.store.by_time import LATE_RECORD, find_first_offset
from broker.hub.store.sqlite import SqliteStore
from tests.hub.store import format_1
from tests.hub.store.contract import ALL, run
from tests.hub.store.disk import failing_disk
from tests.hub.store.format_1 import upgraded_runs, without_offsets
from tests.hub.store.released_stores_rig import written_by
from tests.hub.store.rig import PAGE, count_sqlite_steps, zero_page
from tests.releases import ROOT


@pytest.fixture
def path(tmp_path):
    return tmp_path / "topics.db"


@pytest.fixture
def runs(path):
    runs = [run(index, index + 1, 1, size=9_000 if index == 7 else 900) for index in range(24)]
    with contextlib.closing(format_1.create(path)) as db:
        format_1.append(db, runs)
    return without_offsets(runs)


def write_history(path, rng):
    """Write commits, of which some are repeated, with trims and changes of the date. Return the remaining rows in the
    order in which they were last written."""
    log, ends, now, unconfirmed = [], dict.fromkeys("abcd", 0), 1.5e9, []
    with contextlib.closing(format_1.create(path)) as db:
        for _ in range(40):
            now += rng.choice([0.25] * 9 + [-2])
            batch = unconfirmed
            for topic in rng.sample("abcd", rng.randint(1, 3)):
                events = rng.choice([1, 1, 3, 512])
                batch.append(run(ends[topic], ends[topic] + 1, events, topic=topic)._replace(at=now, offsets=()))
                ends[topic] += events
            batch.sort(key=lambda one: one.topic)
            format_1.append(db, batch)
            log = [one for one in log if one not in batch] + batch
            unconfirmed = batch if rng.random() < 0.15 else []
            if not unconfirmed and rng.random() < 0.2:
                topic = batch[-1].topic  # it has the highest row id, which is then used again
                starts = [one.start for one in log if one.topic == topic]
                format_1.trim(db, topic, first := rng.choice([ends[topic], rng.randint(starts[0], ends[topic])]))
                log = [one for one in log if one.topic != topic or one.end > first]
    return log


@pytest.mark.parametrize("seed", range(12))
def test_the_order_of_commits_becomes_the_order_of_the_log(path, monkeypatch, seed):
    monkeypatch.setattr(sqlite_format, "CHUNK_ROWS", 7)
    log = write_history(path, random.Random(seed))
    with contextlib.closing(SqliteStore(path, read_only=True)) as old:
        before = old.load()
    with contextlib.closing(SqliteStore(path)) as store:
        state = store.load()
        found, end = store.read_log(state.topics.keys(), 0, state.head, ALL)
        assert (without_offsets(found), end) == (log, state.head)
        late = json.loads(state.records.pop(LATE_RECORD, "[]"))
        assert (state.sequences, state.records) == (before.sequences, before.records)
        assert {name: row[:6] for name, row in state.topics.items()} == {
            name: row[:6] for name, row in before.topics.items()
        }
        for name, row in state.topics.items():
            offsets = {
                one.start + at: offset for one in found if one.topic == name for at, offset in enumerate(one.offsets)
            }
            assert list(offsets) == sorted(offsets)
            assert row.last_offset == offsets.get(row.next - 1, 0)
            assert row.removed_offset == offsets.get(row.first - 1, 0 if row.first else -1)
        for time in {one.at for one in log}:
            start = find_first_offset(store, state.head, lambda one, time=time: one.at >= time, late)
            assert all(one.at < time for one in found if one.offsets[0] < start)
    assert {one.name for one in path.parent.iterdir()} == {"topics.db"}


@pytest.mark.slow
def test_the_work_of_an_upgrade_is_proportional_to_the_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_format, "CHUNK_ROWS", 10)
    counted = count_sqlite_steps(monkeypatch)

    def steps(count):
        with contextlib.closing(format_1.create(path := tmp_path / f"{count}.db")) as db:
            format_1.append(db, [run(index, index + 1, 1) for index in range(count)])
        counted.clear()
        with contextlib.closing(SqliteStore(path)) as store:
            store.load()
        return len(counted)

    assert steps(1_000) < 5 * steps(250)


@pytest.mark.slow
def test_an_upgrade_that_is_killed_or_fills_the_disk_leaves_the_old_data(tmp_path):
    command = [sys.executable, "-m", "tests.hub.store.format_1", tmp_path]
    output = subprocess.check_output(command, env=os.environ | failing_disk(tmp_path), text=True, cwd=ROOT)
    assert re.search(r"needs about 2 MB of free space.*\n.*unchanged.*\nwhole at all \d\d+ steps", output)


def test_an_upgrade_does_not_begin_without_the_space_for_it(path, runs, monkeypatch, caplog):
    before, usage = path.read_bytes(), shutil.disk_usage(path)._replace(free=len(runs) * 900)
    with monkeypatch.context() as small:
        small.setattr(shutil, "disk_usage", lambda _: usage)
        with pytest.raises(StoreError, match=r"needs about 2 MB of free space in .*, which has 0 MB"):
            upgraded_runs(path)
    assert path.read_bytes() == before
    path.chmod(0o640)
    assert (upgraded_runs(path), path.stat().st_mode & 0o777) == (runs, 0o640)
    assert "upgraded topics.db in" in caplog.text


@pytest.mark.slow
def test_a_damaged_page_costs_an_upgrade_at_most_its_own_events(path, runs, caplog):
    with contextlib.closing(sqlite3.connect(path)) as db:
        roots = {name: page - 1 for name, page in db.execute("SELECT name, rootpage FROM sqlite_master")}
    content, kept, losses = path.read_bytes(), path.with_name("topics.db.damaged"), 0
    for page in sorted(set(range(1, len(content) // PAGE)) - {roots["run"]}):
        path.write_bytes(content)
        zero_page(path, page)
        damaged = path.read_bytes()
        if page in (roots["topic"], roots["sequence"], roots["record"]):
            with pytest.raises(StoreError, match="put a backup there"):
                upgraded_runs(path)
            assert path.read_bytes() == damaged
            continue
        found = upgraded_runs(path)
        intact = [one for one in found if one.frames]
        assert len(intact) >= len(runs) - 4, page
        assert intact == [one for one in runs if one in intact]
        if missing := len(runs) - len(found):
            losses += 1
            assert f"{missing} event(s) are reported as lost" in caplog.text
            assert kept.read_bytes() == damaged
            with contextlib.closing(SqliteStore(path)) as store:
                newest = store.read("t", 0, ALL)[-1]
                assert store.load().topics["t"].last_offset >= newest.offsets[-1] + (newest.end < len(runs))
    assert losses


@pytest.mark.slow
def test_the_store_command_leaves_a_file_of_format_1_as_it_is(tmp_path, capsys):
    data, backup = shutil.copytree(written_by("b985b8f") / "sqlite/data", tmp_path / "data"), tmp_path / "backup.db"
    before = (data / "topics.db").read_bytes()
    assert main(["store", str(data), "--json"]) == 0
    events = sum(json.loads(line)["events"] for line in capsys.readouterr().out.splitlines())
    assert main(["store", str(data), "--check", "--copy", str(backup)]) == main(["store", str(backup), "--check"]) == 0
    assert capsys.readouterr().out.count(f"is intact: {events} events") == 2
    assert (data / "topics.db").read_bytes() == before
    assert main(["store", str(data), "--restored"]) == 0
    assert format_1.dump(data / "topics.db") == format_1.dump(backup)
    assert format_1.dump(backup)[0] == (1,)
