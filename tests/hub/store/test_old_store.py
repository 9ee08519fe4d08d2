"""A store at its limit deletes evenly and keeps up, and its work does not grow with its depth."""

import random
from collections import Counter
from contextvars import copy_context
from pathlib import Path

import pytest

import broker
from benchmarks.work.meter import ROLE, Meter
from broker.hub.store import sqlite, step_budget
from broker.hub.store.consumers import SizeIndex
from broker.hub.store.memory import MemoryStore
from broker.hub.store.shortage import Shortage
from broker.protocol.codec import encode
from tests.hub.store.rig import READING_BYTES, a_fleet, count_sqlite_steps, limited, overload


@pytest.fixture
def count_work(monkeypatch):
    """Return a function that counts the instructions of Python and of SQLite that another function causes."""
    monkeypatch.setattr(sqlite, "SETTINGS", sqlite.SETTINGS.replace("FULL", "OFF"))
    steps = count_sqlite_steps(monkeypatch)

    def count(work):
        ROLE.set("hub")
        meter = Meter(Path(broker.__file__).parent)
        steps.clear()
        with meter.counting():
            work()
        return {"Python": meter.totals["hub", "bytecodes"], "SQLite": len(steps)}

    return lambda work: copy_context().run(count, work)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, "age", "events", "store"])
def test_a_reading_and_its_deletion_cost_the_same_in_a_store_ten_times_as_deep(tmp_path, count_work, limit):
    def measure(depth):
        config = limited(limit, 20, depth) if limit else {}
        with a_fleet(sqlite.SqliteStore(tmp_path / f"{depth}.db"), 20, **config) as fleet:
            fleet.fill(depth + 5)
            before = fleet.store.retention.removed.total()
            work = count_work(lambda: fleet.fill(10))
            assert fleet.store.retention.removed.total() - before == (200 if limit else 0)
            return work

    shallow = measure(20)
    assert all(shallow.values())
    assert measure(200) == pytest.approx(shallow, rel=0.05)


@pytest.mark.slow
def test_a_search_by_time_reads_no_more_for_devices_that_have_rebooted_often(tmp_path, count_work):
    def measure(boots):
        with a_fleet(sqlite.SqliteStore(tmp_path / f"{boots}.db"), 30) as fleet:
            fleet.fill(2)
            since = {"at": fleet.hub.clock.time() - 0.5}
            for _ in range(boots):
                fleet.fill(20 // boots)
                fleet.reboot()
            reader = fleet.hub.connect("topic.begin")
            fleet.hub.send(reader, encode("__subscribe", {"topics": ["sales.*"], "since": since}))
            work = count_work(lambda: fleet.hub.advance(0))
            replies = [one.detail for one in fleet.hub.received(reader) if one.type == "topic.begin"]
            firsts = Counter(row[3] for reply in replies for row in reply.get("at", ()))
            assert firsts == {3: 30, 1: 30 * (boots - 1)}
            return work["SQLite"]

    assert measure(20) == pytest.approx(measure(2), rel=0.2)


def test_equal_devices_lose_equally_much_of_a_full_store():
    engine = MemoryStore(persistent=True)
    with a_fleet(engine, 100) as fleet:
        fleet.fill(40)
        fleet.publish("small")
        fleet.hub.advance(1)
    with a_fleet(engine, 100, **limited("store", 100, 37)) as fleet:
        fleet.hub.advance(1)
        assert set(fleet.kept()) <= {36, 37, 38}
        assert fleet.store.size > (100 * 37 - 1) * READING_BYTES
        assert fleet.store.topics["small"].first == 0


@pytest.mark.parametrize("seed", range(5))
def test_no_topic_is_cut_further_than_if_all_were_cut_at_once(seed):
    rng = random.Random(seed)
    index = SizeIndex()
    sizes = {}
    for _ in range(200):
        name = str(rng.randrange(20))
        sizes[name] = rng.choice([0, 100, rng.randint(1, 200)])
        index.put(name, sizes[name])
        assert index.total == sum(sizes.values())
        if index:
            wanted = rng.randint(1, index.total)
            names, level = Shortage(wanted, [index]).choose(rng.randint(1, 25))
            assert [sizes[one] for one in names] == sorted(sizes.values(), reverse=True)[: len(names)] != []
            assert 0 < sum(max(0, size - level) for size in sizes.values()) < wanted + 0.001


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "depth"), [("age", 2), ("events", 20), ("store", 20)])
def test_retention_keeps_up_with_commits_that_are_larger_than_its_steps(monkeypatch, caplog, limit, depth):
    monkeypatch.setattr(step_budget, "STEP_PAGES", 12)
    with a_fleet(MemoryStore(persistent=True), 30, **limited(limit, 30, depth)) as fleet:
        overload(fleet, 200, fleet.topics)
        assert max(fleet.kept()) < 60
        assert ("(room)" in caplog.text) == (limit == "store")


@pytest.mark.slow
def test_a_stream_of_other_events_does_not_let_awaited_ones_outgrow_the_store():
    with a_fleet(MemoryStore(persistent=True), 20, **limited("store", 20, 20)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: 0 if topic in fleet.topics else None)
        fleet.fill(19)
        overload(fleet, 30, [f"logs.{number}" for number in range(30)])
        assert fleet.kept() == [19] * 20
        overload(fleet, 100, [*fleet.topics, "logs.0"])
        assert 19 <= min(fleet.kept()) <= max(fleet.kept()) < 40
