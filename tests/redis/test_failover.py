"""A Redis primary with two replicas: what a commit waits for, and what survives a failover."""

# ruff: noqa: F811 - fixtures of other files
import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count

import pytest

from broker.hub.store import StoreError, StoreLost, WriteBatch
from broker.hub.store.redis import COORDINATOR_KEY, LEASE_KEY, TERM_RECORD, RedisStore
from broker.protocol.codec import decode
from tests.cli.processes import eventually
from tests.hub.store.contract import ALL, RUNS, batch_of, run
from tests.redis.servers import DURABLE, PASSWORD, RedisServer
from tests.redis.test_hubs import at, hubs  # noqa: F401 - a fixture
from tests.redis.test_store import opened  # noqa: F401 - a fixture
from tests.rig import TIMEOUT, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

COMMITS, REPLICAS = "broker.hub.store.redis_commits", "broker.hub.store.redis_replicas"
LARGE = [run(index, index + 1, 1, size=20_000) for index in range(8)]
SMALL_TAIL = 60_000


def online(server):
    return str(server.client.info("replication")).count("online")


@pytest.fixture
def replicas(server, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{COMMITS}.STOP_TIMEOUT", 0)
    server.client.config_set("repl-diskless-sync", "no")  # after a diskless sync, a replica lags for a second
    with ExitStack() as stack:
        settings = *DURABLE, "repl-diskless-sync no", f"replicaof 127.0.0.1 {server.port}"
        both = [stack.enter_context(RedisServer(tmp_path / name, *settings)) for name in ("one", "other")]
        eventually(lambda: online(server) == 2)
        yield both


def promote(server, replica):
    """Begin a planned failover: the replica leaves, and the primary goes on accepting writes."""
    with server.client.client() as client:
        client.set("probe", 1)
        client.wait(2, 0)
    replica.client.replicaof("NO", "ONE")
    eventually(lambda: online(server) == 1)


def switch(server, promoted):
    """End a failover: the primary's address now leads to the data of the promoted replica."""
    server.client.replicaof("127.0.0.1", promoted.port)
    eventually(lambda: server.client.info("replication")["master_link_status"] == "up")
    server.client.replicaof("NO", "ONE")


def stored(server):
    return server.client.xlen("broker:hub:h:runs:t")


def write_each(store, runs):
    for one in runs:
        store.write(batch_of(one))


@pytest.mark.parametrize("then", ["idle", "read", "write", "close"])
def test_commits_that_the_new_primary_lacks_are_written_again(server, replicas, opened, monkeypatch, then):
    if then in ("read", "write"):
        monkeypatch.setattr(f"{COMMITS}.POLL_INTERVAL", 100)
    (store := opened()).load()
    write_each(store, RUNS[:1])
    promote(server, replicas[0])
    write_each(store, RUNS[1:])
    if then == "close":
        monkeypatch.setattr(f"{COMMITS}.STOP_TIMEOUT", TIMEOUT)
        monkeypatch.setattr(f"{COMMITS}.STOP_LAG_TIMEOUT", 0)
        with ThreadPoolExecutor() as threads:
            threads.submit(store.close)
            switch(server, replicas[0])
            replicas[0].client.replicaof("127.0.0.1", server.port)
    else:
        switch(server, replicas[0])
    if then == "idle":
        eventually(lambda: stored(server) == len(RUNS))
    elif then == "read":
        assert store.read("t", 0, ALL) == RUNS
    elif then == "write":
        store.write(WriteBatch())
    assert stored(server) == len(RUNS)


@pytest.mark.parametrize(("lease", "coordinator"), [("h 1", b"h"), ("other 2", b"other")])
def test_group_records_are_written_again_without_deposing_a_new_coordinator(
    server, replicas, opened, lease, coordinator
):
    (store := opened()).load()
    promote(server, replicas[0])
    server.client.set(LEASE_KEY, "h 1")
    store.token = "h 1"
    store.write(batch_of(*RUNS, records={TERM_RECORD: b'"h 1"', ("name", "w"): b"1"}))
    replicas[0].client.mset({LEASE_KEY: lease, COORDINATOR_KEY: "other"})
    switch(server, replicas[0])
    assert store.read("t", 0, ALL) == RUNS
    assert (opened().load().records, server.client.get(COORDINATOR_KEY)) == ({("name", "w"): b"1"}, coordinator)


def test_commits_are_not_written_again_over_those_of_a_newer_process(server, replicas, opened):
    (store := opened()).load()
    promote(server, replicas[0])
    store.write(batch_of(*RUNS))
    opened(replicas[0].url).load()
    replicas[0].client.hincrby("broker:hub:h:head", "life", 10_000)
    switch(server, replicas[0])
    assert store.read("t", 0, ALL) == []
    with pytest.raises(StoreError, match="same identity"):
        store.write(WriteBatch())


def test_a_full_tail_delays_commits_during_a_failover(server, replicas, opened, monkeypatch):
    monkeypatch.setattr(f"{REPLICAS}.FAILOVER_TIME", 100)
    (store := opened(max_tail_bytes=SMALL_TAIL)).load()
    promote(server, replicas[0])
    write_each(store, LARGE[:3])
    with ThreadPoolExecutor() as threads:
        delayed = threads.submit(write_each, store, LARGE[3:])
        with pytest.raises(TimeoutError):
            delayed.result(0.5)
        switch(server, replicas[0])
        replicas[0].client.replicaof("127.0.0.1", server.port)
        if delayed.exception():  # it met the primary while that was a replica
            write_each(store, LARGE[3:])
    assert store.read("t", 0, ALL) == LARGE


def test_one_hung_replica_stops_nothing_and_a_rollback_beyond_the_tail_is_reported(server, replicas, opened, caplog):
    (store := opened(max_tail_bytes=SMALL_TAIL)).load()
    with replicas[0].frozen():
        write_each(store, LARGE)
        assert caplog.text.count("bytes behind") == 1
        with RedisServer(server.folder.with_name("empty"), *DURABLE, "repl-diskless-sync no") as empty:
            switch(server, empty)
    with pytest.raises(StoreLost):
        store.write(WriteBatch())


@pytest.mark.parametrize(("options", "hung"), [({}, 2), ({"replicas": 2}, 1), ({"replicas": 1, "unsafe": True}, 2)])
def test_nothing_is_confirmed_without_enough_replicas(replicas, opened, monkeypatch, options, hung):
    (store := opened(**options)).load()
    with monkeypatch.context() as patch, ExitStack() as stack:
        patch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
        for replica in replicas[:hung]:
            stack.enter_context(replica.frozen())
        with pytest.raises(StoreError, match=f"set store.replicas to {2 - hung}"):
            store.write(batch_of(*RUNS))
    store.write(batch_of(*RUNS))


def test_by_default_commits_go_on_some_time_after_the_last_replica_is_gone(
    server, replicas, opened, monkeypatch, caplog
):
    (store := opened()).load()
    for replica in replicas:
        replica.kill()
    eventually(lambda: not online(server))
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
    with pytest.raises(StoreError, match="0 of the 1 required"):
        store.write(batch_of(*RUNS))
    monkeypatch.setattr(f"{REPLICAS}.FAILOVER_TIME", 0.1)
    store.write(batch_of(*RUNS))
    assert "has no replica now" in caplog.text
    with pytest.raises(StoreError, match="0 of the 1 required"):
        opened(replicas=1).load()


@pytest.fixture
def sentinel(server, replicas, tmp_path):
    rules = f"monitor m 127.0.0.1 {server.port} 1", f"auth-pass m {PASSWORD}", "down-after-milliseconds m 3000"
    with RedisServer(tmp_path / "sentinel", *(f"sentinel {one}" for one in rules), sentinel=True) as sentinel:
        eventually(lambda: [one["master-link-status"] for one in sentinel.client.sentinel_slaves("m")] == ["ok"] * 2)
        yield sentinel


@pytest.mark.parametrize("fault", ["planned", "killed"])
async def test_two_hubs_under_load_lose_nothing_in_a_sentinel_failover(hubs, server, sentinel, fault):
    hubs.url = f"redis+sentinel://:{PASSWORD}@127.0.0.1:{sentinel.port}/m?sentinel_password={PASSWORD}"
    a = await hubs.start("a")
    b = await hubs.start("b", joins=a)
    ledger, handled, numbers, is_over = {"a": [], "b": []}, set(), count(), False

    async def publish(spoke, acknowledged):
        while not is_over:
            await spoke.publish("jobs", number := next(numbers))
            await spoke.flush(None)
            acknowledged.append(number)

    async def handle(work):
        async for event in work:
            handled.add(event.detail)

    async def progress():
        before = {name: len(own) for name, own in ledger.items()}
        await until(lambda: all(len(own) > before[name] + 20 for name, own in ledger.items()), 60)

    async with at(a) as near, at(b) as far, far.subscribe("jobs", group="w") as work, asyncio.TaskGroup() as tasks:
        publishers = [tasks.create_task(publish(near, ledger["a"])), tasks.create_task(publish(far, ledger["b"]))]
        member = tasks.create_task(handle(work))
        await progress()
        if fault == "planned":
            sentinel.client.execute_command("SENTINEL", "FAILOVER", "m")
            await until(lambda: online(server) < 2)
        else:
            server.kill()
        await until(lambda: sentinel.client.sentinel_master("m")["port"] != server.port, 60)
        await progress()
        is_over = True
        await asyncio.wait(publishers)
        await until(lambda: handled >= {*ledger["a"], *ledger["b"]})
        assert await work.settle(TIMEOUT) == "complete"
        member.cancel()

    for hub in a, b:
        hub.end(signal.SIGKILL)
        assert "has lost confirmed writes" not in hub.errors
        with closing(RedisStore(hubs.url, hub=hub.ready["node_id"])) as store:
            assert set(stored_details(store)) >= set(ledger[hub.data.name])


def stored_details(store):
    index = 0
    while runs := store.read("jobs", index, ALL):
        yield from (decode(frame).detail for one in runs for frame in one.frames)
        index = runs[-1].end
