"""A full store deletes history before last values and newest files. tests/redis runs some of this again."""

import pytest

from broker.hub.store import retention
from broker.hub.store.memory import MemoryStore
from tests.hub.stepped import event
from tests.hub.store.full_store_rig import (
    CAPACITY,
    send_readings,
    test_a_full_store_with_a_forgotten_group_serves_a_new_kiosk,  # noqa: F401 - it also runs on Redis
    test_a_last_value_may_be_larger_than_each_devices_history,  # noqa: F401 - it also runs on Redis
)
from tests.hub.store.rig import READING_BYTES, a_fleet, limited, overload, read
from tests.rig import a_hub, spokes
from tests.spoke.files.rig import content


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)
    return {"data": tmp_path / "data", "store": {"bytes": CAPACITY}}


@pytest.mark.slow
async def test_a_send_that_breaks_off_costs_no_file_that_fits_into_the_half(config, tmp_path):
    size = CAPACITY // 6
    async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
        for version, topic in enumerate(["firmware.stable", "firmware.canary"]):
            (tmp_path / "firmware").write_bytes(content(version, size))
            await office.send_file(topic, tmp_path / "firmware")
        pieces, _ = await read(hub, "firmware.canary", "start")
        for piece in pieces[:-1]:
            await office.publish("firmware.canary", piece)
        await send_readings(office, hub, 15)
        assert [hub.router.store.topics[f"firmware.{stage}"].first for stage in ("stable", "canary")] == [0, 0]
        for _ in range(4):  # such sends have a limit too
            for piece in pieces[:-1]:
                await office.publish("firmware.canary", piece)
        await send_readings(office, hub, 5)
        assert hub.router.store.topics["firmware.canary"].size < CAPACITY * 0.8 - size
        assert hub.router.store.topics["firmware.stable"].first == 0


def publish_once(fleet, topic, size):
    conn = fleet.hub.connect()
    fleet.hub.send(conn, event(conn, 1, "x" * size, topic))
    fleet.hub.advance(1)


def has_value(fleet, topic):
    return fleet.store.topics[topic].size > 0


@pytest.mark.parametrize("is_awaited", [False, True])
def test_the_largest_last_values_go_while_they_exceed_a_tenth(is_awaited):
    with a_fleet(MemoryStore(persistent=True), 20, **limited("store", 20, 20)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: 0 if is_awaited and topic != "config" else None)
        publish_once(fleet, "config", 100)
        publish_once(fleet, "large", 30 * READING_BYTES)
        publish_once(fleet, "smaller", 25 * READING_BYTES)
        fleet.fill(25)
        assert [has_value(fleet, topic) for topic in ("config", "smaller", "large")] == [True, True, False]
        assert set(fleet.kept()) == {18, 19}


def test_a_small_value_outlasts_more_awaited_last_values_than_fit():
    with a_fleet(MemoryStore(persistent=True), 450, **limited("store", 400, 1)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: None if topic == "config" else 0)
        publish_once(fleet, "config", 100)
        fleet.fill(2)
        assert has_value(fleet, "config")
        assert sum(fleet.kept()) == 399


def test_awaited_last_values_beyond_the_tenth_outlast_history_that_nobody_awaits():
    with a_fleet(MemoryStore(persistent=True), 20, **limited("store", 20, 20)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: 0 if topic.startswith("job.") else None)
        for number in range(4):
            publish_once(fleet, f"job.{number}", 30 * READING_BYTES)
        fleet.fill(25)
        assert all(has_value(fleet, f"job.{number}") for number in range(4))


@pytest.mark.slow
def test_a_stream_of_new_topics_does_not_let_awaited_history_outgrow_the_store():
    with a_fleet(MemoryStore(persistent=True), 20, **limited("store", 20, 20)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: 0)
        for commit in range(100):
            overload(fleet, 1, [*fleet.topics, *(f"job.{commit}.{number}" for number in range(3))])
        assert max(fleet.kept()) < 40


def test_retention_rests_while_only_last_values_are_left_to_cut(monkeypatch):
    engine = MemoryStore(persistent=True)
    with a_fleet(engine, 5, **limited("store", 400, 1)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: 0 if topic == "jobs" else None)
        fleet.fill(1)
        overload(fleet, 410, ["jobs"])
        fleet.hub.advance(20)
        read_topics = []
        oldest = engine.oldest_of_each
        monkeypatch.setattr(engine, "oldest_of_each", lambda *args: read_topics.extend(args[0]) or oldest(*args))
        overload(fleet, 30, ["jobs"])
        assert set(read_topics) == {"jobs"}
        assert fleet.kept() == [1] * 5


def test_last_values_make_way_for_protected_work_despite_a_stream_of_awaited_events():
    config = limited("store", 500, 1) | {"topics": {"retention": {"work": {"until_acked": True}}}}
    engine = MemoryStore(persistent=True)
    with a_fleet(engine, 9, **config) as fleet:
        fleet.fill(1)
        for _ in range(4):
            publish_once(fleet, "work", 99 * READING_BYTES)
    with a_fleet(engine, 9, **config | limited("store", 400, 1)) as fleet:
        fleet.store.retention.set_consumers(lambda topic: 0 if topic == "jobs" else None)
        overload(fleet, 20, ["jobs", "logs"])
        assert sum(fleet.kept()) <= 4
        assert fleet.store.topics["work"].first == 0
