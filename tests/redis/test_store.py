"""The Redis store engine: the store contract, the settings that it refuses, and a server that loses data."""

import random
from contextlib import ExitStack, closing

import pytest

from broker.hub.store import StoreError, StoreLost, StoreState, TopicRow, WriteBatch
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.redis import COORDINATOR_KEY, LEASE_KEY, TERM_RECORD, RedisStore
from tests.hub.store.contract import ALL, RUNS, Contract, batch_of, interleaved, run
from tests.redis.servers import PASSWORD, RedisServer

pytestmark = pytest.mark.system

ACL = "~broker:* +@all -@dangerous +info"
"""The rules that docs/redis.md gives for a hub's user."""


@pytest.fixture
def opened(server):
    with ExitStack() as stack:
        yield lambda url=server.url, **more: stack.enter_context(closing(RedisStore(url, hub="h", **more)))


class TestRedis(Contract):
    @pytest.mark.parametrize(
        "setting",
        ["appendonly no", "appendfsync everysec", "no-appendfsync-on-rewrite yes", "maxmemory-policy allkeys-lru"],
    )
    def test_settings_that_lose_are_refused_at_the_start_and_later(self, store, opened, server, setting):
        server.client.config_set(*setting.split())
        for refused in (opened().load, lambda: store.write(batch_of(*RUNS))):
            with pytest.raises(StoreError, match=rf"{setting.split()[0]}.*\n.*store\.unsafe"):
                refused()
        (unsafe := opened(unsafe=True)).load()
        unsafe.write(batch_of(*RUNS))
        assert unsafe.read("t", 0, ALL) == RUNS

    def test_a_server_that_hides_its_settings_is_accepted_with_a_warning_unless_it_evicts(self, opened, server, caplog):
        server.client.execute_command("ACL", "SETUSER", "hub", "on", ">pw", *ACL.split())
        (store := opened(f"redis://hub:pw@127.0.0.1:{server.port}")).load()
        server.client.config_set("maxmemory-policy", "volatile-lru")
        store.write(batch_of(*RUNS))
        assert (store.read("t", 0, ALL), caplog.text.count("CONFIG GET")) == (RUNS, 1)
        server.client.config_set("maxmemory-policy", "allkeys-lru")
        with pytest.raises(StoreError, match="noeviction"):
            store.write(WriteBatch())

    def test_a_server_that_hides_its_replicas_is_refused(self, opened, server):
        server.client.execute_command("ACL", "SETUSER", "default", "-info")
        with pytest.raises(StoreError, match=r"\+info.*\n.*store\.unsafe"):
            opened().load()
        opened(unsafe=True).load()

    def test_a_newer_format_is_refused_and_left_alone(self, opened, server):
        server.client.hset("broker:hub:h:head", "format", 3)
        with pytest.raises(StoreError, match="newer format"):
            opened().load()
        assert server.client.hgetall("broker:hub:h:head") == {b"format": b"3"}

    def test_of_two_hubs_with_one_identity_only_the_later_writes(self, store, opened):
        (later := opened()).load()
        with pytest.raises(StoreError, match="same identity"):
            store.write(batch_of(*RUNS))
        assert later.read("t", 0, ALL) == []

    def test_a_killed_server_keeps_all_confirmed_writes(self, store, server):
        store.write(batch_of(*RUNS[:2]))
        server.kill()
        with pytest.raises(StoreError) as caught:
            store.write(batch_of(*RUNS[2:]))
        server.start()
        store.write(batch_of(*RUNS[2:]))
        assert (store.read("t", 0, ALL), PASSWORD in str(caught.value)) == (RUNS, False)

    def test_a_full_server_accepts_only_writes_that_free_memory(self, store, server):
        store.write(WriteBatch(topics={"t": TopicRow(0, 6, 120)}, runs=RUNS[:3]))
        with server.full():
            with pytest.raises(StoreError, match="maxmemory"):
                store.write(WriteBatch(topics={"t": TopicRow(0, 10, 200)}, runs=RUNS[3:]))
            assert store.read("t", 0, ALL) == RUNS[:3]
            store.write(WriteBatch(cuts={"t": 5}, topics={"t": TopicRow(5, 10, 100)}, runs=RUNS[3:]))
        assert store.read("t", 0, ALL) == RUNS[2:]

    def test_a_rollback_is_reported_once_and_restores_no_deleted_data(self, opened, tmp_path):
        with RedisServer(tmp_path / "snapshots") as server:
            (store := opened(server.url, unsafe=True)).load()
            store.write(batch_of(*RUNS, run(0, 1, 1, topic="u"), records={("will", "w"): b"1"}))
            server.client.save()
            store.write(batch_of(run(0, 50, 1, block=100), deleted={"t", "u"}, records={("will", "w"): None}))
            server.kill()
            server.start()
            with pytest.raises(StoreLost):
                store.write(batch := batch_of(run(1, 51, 1, block=101)))
            store.write(batch)
            assert (store.read("t", 0, ALL), store.load()) == (batch.runs, StoreState(batch.topics, head=batch.head))

    def test_a_few_topics_are_read_without_scanning_the_whole_log(self, store):
        batches, frames = interleaved(random.Random(1), names := [f"t.{number}" for number in range(500)], 40)
        for batch in batches:
            store.write(batch)
        runs, end = store.read_log({names[7], names[9]}, 0, batches[-1].head, ALL)
        assert end == batches[-1].head
        assert frames_in_order(runs) == [frame for frame in frames if frame.startswith((b"t.7 ", b"t.9 "))]

    def test_deleted_and_cut_runs_leave_the_log(self, store, server):
        store.write(batch_of(*RUNS, run(0, 1, 1, topic="u")))
        store.write(WriteBatch(deleted={"u"}, cuts={"t": 6}, topics={"t": TopicRow(6, 10)}))
        assert server.client.zrange("broker:hub:h:log", 0, -1) == [b"10 t"]

    def test_groups_are_written_only_under_their_lease(self, store, server):
        server.client.set(LEASE_KEY, "h 1")
        store.token = "h 1"
        store.write(WriteBatch(records={TERM_RECORD: b'"h 1"', ("name", "w"): b"1"}))
        server.client.set(LEASE_KEY, "other 2")
        with pytest.raises(StoreError, match="lease"):
            store.write(late := batch_of(*RUNS, records={("name", "w"): b"2"}))
        store.token = ""
        store.write(late)
        assert (store.load().records, server.client.get(COORDINATOR_KEY)) == ({("name", "w"): b"1"}, b"h")
        assert store.read("t", 0, ALL) == RUNS
