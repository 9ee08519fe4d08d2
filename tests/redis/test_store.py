"""The shared log on Redis: its reads, what several writers get, the settings that it refuses, and a loss of data."""

# ruff: noqa: F811 - fixtures of a rig
import random

import orjson
import pytest

from broker.hub.store import StoreError, StoreLost, log_history
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.redis_scripts import LEASE_KEY, PREFIX
from broker.hub.store.shared_log import LogChange, LogSnapshot, Trim
from tests.cli.processes import eventually
from tests.hub.store.contract import ALL, ANN, BOB, EPOCH, RUNS, ReadContract, interleaved, run
from tests.redis.logs import appending, frames, plant, stored_frames
from tests.redis.rig import (
    opened,  # noqa: F401 - a fixture
    poll,
)
from tests.redis.servers import DURABLE, PASSWORD, RedisServer

pytestmark = pytest.mark.system

ACL = "~broker:* +@all -@dangerous +info"
"""The rules that docs/operate/redis.md gives for a hub's user."""


@pytest.fixture
def store(opened):
    (store := opened()).load()
    return store


@pytest.fixture
def other(opened):
    (other := opened(hub="other")).load()
    return other


class TestReads(ReadContract):
    @pytest.fixture
    def store(self, store, server):
        store.write = lambda batch: plant(server, PREFIX, batch)
        return store

    def test_a_few_topics_are_read_without_scanning_the_whole_log(self, store):
        batches, written = interleaved(random.Random(1), names := [f"t.{number}" for number in range(500)], 40)
        for batch in batches:
            store.write(batch)
        runs, end = store.read_log({names[7], names[9]}, 0, batches[-1].head, ALL)
        assert end == batches[-1].head
        assert frames_in_order(runs) == [frame for frame in written if frame.startswith((b"t.7 ", b"t.9 "))]


def test_the_log_numbers_the_events_of_all_hubs_and_each_learns_the_same(store, other, opened):
    store.follow({"t": True})
    first = store.commit(appending(RUNS[0], run(0, 1, 1, topic="u"), records={("kind", 'it\'s "ü"'): b"1"}))
    second = other.commit(appending(RUNS[1], run(0, 2, 1, topic="u")))
    third = store.commit(appending(*RUNS[2:]))
    assert first.runs["t"] + third.runs["t"] == store.read("t", 0, ALL)
    assert [(one.start, one.frames, one.expires) for one in store.read("t", 0, ALL)] == [
        (one.start, one.frames, one.expires) for one in RUNS
    ]
    assert (second.runs, second.records, third.runs.keys()) == ({}, {("kind", 'it\'s "ü"'): b"1"}, {"t"})
    assert third.sequences["t"][ANN, EPOCH][:4] == (1, 12, 0, 9)
    state = opened(hub="new").load()
    assert (state.topics, state.head) == (third.topics, third.head.offset)
    assert state.sequences["t", BOB, EPOCH] == third.sequences["t"][BOB, EPOCH]


def test_events_that_the_log_has_are_left_out_of_a_run(store, other):
    other.commit(appending(run(0, 1, 3)))
    whole, between = run(0, 1, 5), run(0, 1, 1, topic="u")
    change = appending(whole, between)
    change.runs = [whole._replace(offsets=[0, 1, 2, 3, 5]), between._replace(offsets=range(4, 5))]
    for _ in range(2):
        row = store.commit(change).topics["t"]
        assert (stored_frames(store), row.next, row.size) == (whole.frames, 5, whole.size)
    in_order = frames_in_order(store.read_log({"t", "u"}, 0, 2**40, ALL).runs)
    assert in_order == [*whole.frames[:4], *between.frames, whole.frames[4]]


def test_the_largest_sequence_number_is_exact(store):
    assert store.commit(appending(run(0, 2**53 - 1, 1))).sequences["t"][ANN, EPOCH].newest == 2**53 - 1


def test_a_gap_before_adopted_events_is_recorded_for_the_groups(store):
    store.commit(appending(run(0, 1, 1), adopted={"t"}))
    assert not store.commit(appending(run(0, 3, 1))).records
    assert ("missed", "t") in store.commit(appending(run(0, 5, 1), adopted={"t"})).records


def test_trims_and_deletions_apply_only_to_the_topic_that_the_hub_knew(store, other, server):
    rows = store.commit(appending(*RUNS, run(0, 1, 1, topic="u"))).topics
    created = rows["t"].created_offset
    other.commit(appending(run(0, 2, 1, topic="u")))
    update = store.commit(LogChange(trims={"t": Trim(created + 1, 6, "age", 0)}, deletions={"u": (created, 1)}))
    assert (update.topics["t"], update.topics["u"].next) == (rows["t"], 2)
    update = store.commit(LogChange(trims={"t": Trim(created, 7, "age", 9)}, deletions={"u": (created, 2)}))
    assert (update.topics["t"][:4], update.topics["u"]) == ((7, 10, RUNS[3].size, "age"), None)
    assert orjson.loads(update.records["log.tombstone", "u"])[0] == 2
    assert server.client.zrange(f"{PREFIX}:log", 0, -1) == [b"10 t"]
    assert other.commit(appending(run(0, 3, 1, topic="u"))).topics["u"][:2] == (0, 1)


def test_the_oldest_tombstones_give_way_to_a_floor(store, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 4)
    update = store.commit(appending(*(run(0, 1, 1, topic=f"t.{number}") for number in range(5))))
    last = store.commit(LogChange(deletions={name: (row.created_offset, 1) for name, row in update.topics.items()}))
    assert sum(map(bool, last.records.values())) == 3
    assert (last.head.floor, last.head.numbering) == (update.topics["t.1"].last_offset + 1, update.head.numbering + 1)


def test_a_hub_that_has_missed_too_many_changes_reads_everything(store, other, monkeypatch):
    monkeypatch.setattr("broker.hub.store.redis_scripts.MAX_CHANGES", 4)
    store.follow({"t.*": True})
    for number in range(5):
        assert not other.commit(appending(run(0, 1, 2, topic=f"t.{number}"))).is_whole
    update = poll(store)
    assert (update.is_whole, len(update.topics), len(update.sequences), len(update.runs)) == (True, 5, 5, 5)


def test_groups_are_written_only_under_their_lease(store, server, opened):
    server.client.set(LEASE_KEY, "h 1")
    assert not store.commit(LogChange(records={("name", "w"): b"1"}, term="h 1")).is_fenced
    server.client.set(LEASE_KEY, "other 2")
    assert store.commit(appending(*RUNS, records={("name", "w"): b"2"}, term="h 1")).is_fenced
    assert (opened(hub="new").load().records, stored_frames(store)) == ({("name", "w"): b"1"}, [])


@pytest.mark.parametrize(
    "setting",
    ["appendonly no", "appendfsync everysec", "no-appendfsync-on-rewrite yes", "maxmemory-policy allkeys-lru"],
)
def test_settings_that_lose_are_refused_at_the_start_and_later(store, opened, server, setting):
    server.client.config_set(*setting.split())
    for refused in (opened().load, lambda: store.commit(appending(*RUNS))):
        with pytest.raises(StoreError, match=rf"{setting.split()[0]}.*\n.*store\.unsafe"):
            refused()
    (unsafe := opened(unsafe=True)).load()
    unsafe.commit(appending(*RUNS))
    assert stored_frames(unsafe) == frames(RUNS)


def test_a_server_that_hides_its_settings_is_accepted_with_a_warning_unless_it_evicts(opened, server, caplog):
    server.client.execute_command("ACL", "SETUSER", "hub", "on", ">pw", *ACL.split())
    (store := opened(f"redis://hub:pw@127.0.0.1:{server.port}")).load()
    server.client.config_set("maxmemory-policy", "volatile-lru")
    store.commit(appending(*RUNS))
    assert (stored_frames(store), caplog.text.count("CONFIG GET")) == (frames(RUNS), 1)
    server.client.config_set("maxmemory-policy", "allkeys-lru")
    with pytest.raises(StoreError, match="noeviction"):
        store.commit(LogChange(must_write=True))


def test_a_server_that_hides_its_settings_is_refused_if_it_logs_nothing(opened, server):
    server.client.execute_command("ACL", "SETUSER", "hub", "on", ">pw", *ACL.split())
    (store := opened(url := f"redis://hub:pw@127.0.0.1:{server.port}")).load()
    server.client.config_set("appendonly", "no")
    for refused in (lambda: store.commit(appending(*RUNS)), opened(url).load):
        with pytest.raises(StoreError, match=r"`appendonly yes`\n.*store\.unsafe"):
            refused()
    opened(url, unsafe=True).load()


def test_a_server_that_hides_its_replicas_is_refused(opened, server):
    server.client.execute_command("ACL", "SETUSER", "default", "-info")
    with pytest.raises(StoreError, match=r"\+info.*\n.*store\.unsafe"):
        opened().load()
    opened(unsafe=True).load()


def test_a_redis_cluster_with_one_shard_is_named_as_unsupported(opened, tmp_path):
    with RedisServer(tmp_path / "shard", *DURABLE, "cluster-enabled yes") as server:
        server.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        eventually(lambda: server.client.cluster("INFO")["cluster_state"] == "ok")
        with pytest.raises(StoreError, match="Redis Cluster is not supported"):
            opened(server.url).load()


def test_a_newer_format_is_refused_and_left_alone(opened, server):
    server.client.hset(f"{PREFIX}:head", "format", 4)
    with pytest.raises(StoreError, match="newer format"):
        opened().load()
    assert (server.client.keys(), server.client.hgetall(f"{PREFIX}:head")) == ([b"broker:log:head"], {b"format": b"4"})


def test_of_two_hubs_with_one_identity_only_the_later_writes(store, opened):
    (later := opened()).load()
    with pytest.raises(StoreError, match="same identity"):
        store.commit(appending(*RUNS))
    assert stored_frames(later) == []


def test_a_killed_server_keeps_all_confirmed_writes(store, server):
    store.commit(appending(*RUNS[:2]))
    server.kill()
    with pytest.raises(StoreError) as caught:
        store.commit(appending(*RUNS[2:]))
    server.start()
    assert not store.commit(appending(*RUNS[2:])).is_reset
    assert (stored_frames(store), PASSWORD in str(caught.value)) == (frames(RUNS), False)


def test_a_full_server_takes_a_commit_and_the_hub_learns_that_it_is_full(store, server):
    created = store.commit(appending(*RUNS[:3])).topics["t"].created_offset
    with server.full():
        memory = store.commit(appending(RUNS[3], trims={"t": Trim(created, 5, "room", 0)})).memory
    assert (stored_frames(store), memory.used > memory.limit) == (frames(RUNS[2:]), True)


def test_a_rollback_is_reported_and_restoring_brings_back_no_deleted_data(opened, tmp_path):
    with RedisServer(tmp_path / "snapshots") as server:
        (store := opened(server.url, unsafe=True)).load()
        rows = store.commit(appending(*RUNS, run(0, 1, 1, topic="u"), records={("will", "w"): b"1"})).topics
        server.client.save()
        deletions = {name: (row.created_offset, row.next) for name, row in rows.items()}
        store.commit(LogChange(deletions=deletions, records={("will", "w"): None}))
        store.commit(appending(run(0, 50, 1)))
        state = store.load()
        server.kill()
        server.start()
        for _ in range(2):  # the first may meet the old connection
            with pytest.raises(StoreError) as caught:
                poll(store)
        assert caught.type is StoreLost
        assert not store.restore(LogSnapshot(state, 0.0)).is_reset
        again = store.load()
        assert (again.topics, again.sequences, again.records) == (state.topics, state.sequences, state.records)
        store.commit(appending(last := run(0, 51, 1)))
        assert ([one[1::9] for one in store.read("t", 0, ALL)], stored_frames(store, "u")) == ([(1, last.frames)], [])


def test_a_hub_that_returns_to_another_log_starts_over(store, opened, server):
    store.commit(appending(*RUNS))
    server.client.flushall()
    (new := opened(hub="new")).load()
    new.commit(appending(run(0, 1, 1, topic="u")))
    update = poll(store)
    assert (update.is_reset, update.is_whole, list(update.topics)) == (True, True, ["u"])
