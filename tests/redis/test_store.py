"""The shared log on a real Redis server: the settings that it refuses, a kill, full memory and a loss of data."""

# ruff: noqa: F811 - fixtures of a rig

import random

import pytest

from broker.hub.store import StoreError, StoreLost
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.redis_scripts import PREFIX
from broker.hub.store.shared_log import LogChange, LogSnapshot, Trim
from tests.cli.processes import eventually
from tests.hub.store.contract import ALL, RUNS, interleaved, run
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


def test_a_few_topics_are_read_without_scanning_the_whole_log(store, server):
    batches, written = interleaved(random.Random(1), names := [f"t.{number}" for number in range(500)], 40)
    for batch in batches:
        plant(server, PREFIX, batch)
    runs, end = store.read_log({names[7], names[9]}, 0, batches[-1].head, ALL)
    assert end == batches[-1].head
    assert frames_in_order(runs) == [frame for frame in written if frame.startswith((b"t.7 ", b"t.9 "))]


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
    server.client.hset(f"{PREFIX}:head", "format", 5)
    with pytest.raises(StoreError, match="newer format"):
        opened().load()
    assert (server.client.keys(), server.client.hgetall(f"{PREFIX}:head")) == ([b"broker:log:head"], {b"format": b"5"})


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
