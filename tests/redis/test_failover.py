"""A Redis primary with two replicas: what a commit waits for, and what survives a failover."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from itertools import count

import pytest

from broker.hub.store import StoreError, StoreLost
from broker.hub.store.redis import RedisStore
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.hub.store.shared_log import LogChange
from broker.protocol.codec import decode
from broker.redis.server import Server
from tests.cli.processes import eventually
from tests.hub.store.contract import ALL, BOB, RUNS, run
from tests.redis.failover_rig import (
    ENGINE,
    online,
    replicas,  # noqa: F401 - a fixture
    sentinel,  # noqa: F401 - a fixture
    url_of,
)
from tests.redis.hubs_rig import (
    at,
    hubs,  # noqa: F401 - a fixture
)
from tests.redis.logs import appending, frames, stored_frames
from tests.redis.rig import (
    opened,  # noqa: F401 - a fixture
    poll,
)
from tests.redis.servers import DURABLE, PASSWORD, RedisServer
from tests.rig import TIMEOUT, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

COMMITS, REPLICAS = "broker.hub.store.redis_commits", "broker.hub.store.redis_replicas"
LARGE = [run(index, index + 1, 1, size=20_000) for index in range(8)]
SMALL_TAIL = 60_000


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
    return server.client.xlen("broker:log:runs:t")


def write_each(store, runs):
    for one in runs:
        store.commit(appending(one))


@pytest.mark.parametrize("then", ["poll", "read", "write", "close"])
def test_commits_that_the_new_primary_lacks_are_written_again(server, replicas, opened, monkeypatch, then):
    (store := opened()).load()
    write_each(store, RUNS[:1])
    promote(server, replicas[0])
    write_each(store, RUNS[1:])
    before = store.read("t", 0, ALL)
    if then == "close":
        monkeypatch.setattr(f"{ENGINE}.STOP_TIMEOUT", TIMEOUT)
        with ThreadPoolExecutor() as threads:
            threads.submit(store.close)
            switch(server, replicas[0])
            replicas[0].client.replicaof("127.0.0.1", server.port)
    else:
        switch(server, replicas[0])
        replicas[0].client.replicaof("127.0.0.1", server.port)
    if then == "read":
        assert store.query(lambda: store.read("t", 0, ALL))[0] == before
    elif then != "close":
        assert not store.commit(LogChange(must_write=then == "write")).is_reset
    assert stored(server) == len(RUNS)


@pytest.mark.parametrize("loses_a_reply", [False, True])
def test_two_hubs_write_their_commits_again_in_the_original_order(server, replicas, opened, monkeypatch, loses_a_reply):
    (one := opened()).load()
    (other := opened(hub="other")).load()
    promote(server, replicas[0])
    server.client.set(LEASE_KEY, "h 1")
    one.commit(appending(RUNS[0], records={("name", "w"): b"1"}, term="h 1"))
    other.commit(appending(RUNS[1]))
    with monkeypatch.context() as patch, pytest.raises(StoreError) if loses_a_reply else nullcontext():
        if loses_a_reply:
            patch.setattr(Server, "exchange", without_commit_reply(Server.exchange))
        one.commit(appending(RUNS[2]))
    other.commit(appending(run(0, 3, 1, author=BOB)))
    before = other.read("t", 0, ALL)
    switch(server, replicas[0])  # the lease is gone with the commits
    replicas[0].client.replicaof("127.0.0.1", server.port)
    with ThreadPoolExecutor() as threads:
        updates = list(threads.map(poll, (other, one)))
    assert (len(before), other.read("t", 0, ALL), [update.is_reset for update in updates]) == (4, before, [False] * 2)
    assert opened(hub="new").load().records == {("name", "w"): b"1"}


def without_commit_reply(exchange):
    async def cut(self, connection, commands, blocks=0):
        replies = await exchange(self, connection, commands, blocks)
        if "add" in commands[0]:
            raise ConnectionResetError
        return replies

    return cut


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
    assert stored_frames(store) == frames(LARGE)


def test_one_hung_replica_stops_nothing_and_a_rollback_beyond_the_tail_is_reported(server, replicas, opened, caplog):
    (store := opened(max_tail_bytes=SMALL_TAIL)).load()
    with replicas[0].frozen():
        write_each(store, LARGE)
        assert caplog.text.count("bytes behind") == 1
        with RedisServer(server.folder.with_name("empty"), *DURABLE, "repl-diskless-sync no") as empty:
            switch(server, empty)
    with pytest.raises(StoreLost):
        poll(store)


@pytest.mark.parametrize(("options", "hung"), [({}, 2), ({"replicas": 2}, 1), ({"replicas": 1, "unsafe": True}, 2)])
def test_nothing_is_confirmed_without_enough_replicas(replicas, opened, monkeypatch, options, hung):
    (store := opened(**options)).load()
    with monkeypatch.context() as patch, ExitStack() as stack:
        patch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
        for replica in replicas[:hung]:
            stack.enter_context(replica.frozen())
        with pytest.raises(StoreError, match=f"set store.replicas to {2 - hung}"):
            store.commit(appending(*RUNS))
    store.commit(appending(*RUNS))


def test_by_default_commits_go_on_some_time_after_the_last_replica_is_gone(
    server, replicas, sentinel, opened, monkeypatch, caplog
):
    (store := opened(url_of(sentinel))).load()
    for replica in replicas:
        replica.kill()
    eventually(lambda: not online(server))
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
    with pytest.raises(StoreError, match=r"0 of the [12] required"):  # both, until the sentinel backs the primary
        store.commit(appending(*RUNS))
    monkeypatch.setattr(f"{REPLICAS}.FAILOVER_TIME", 0.1)
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", TIMEOUT)  # until the sentinel has backed the primary again
    store.commit(appending(*RUNS))
    assert "has no replica now" in caplog.text
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
    with pytest.raises(StoreError, match="0 of the 1 required"):
        opened(replicas=1).load()


def test_a_hub_learns_of_another_hubs_commit_only_once_a_replica_has_it(replicas, opened, monkeypatch):
    monkeypatch.setattr(f"{ENGINE}.HEARTBEAT_INTERVAL", 3600)
    (writer := opened()).load()
    (reader := opened(hub="reader")).load()
    with monkeypatch.context() as patch, replicas[0].frozen(), replicas[1].frozen():
        patch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
        for store, change in (writer, appending(*RUNS)), (reader, LogChange()):
            with pytest.raises(StoreError, match="0 of the 1 required"):
                store.commit(change)
        assert reader.query(lambda: "an answer") == ("an answer", None)
    assert poll(reader).topics["t"].next == RUNS[-1].end


def test_a_primary_without_its_replicas_does_not_vouch_for_the_logs_end(replicas, opened, monkeypatch):
    monkeypatch.setattr(f"{ENGINE}.HEARTBEAT_INTERVAL", 3600)
    (store := opened()).load()
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.2)
    with replicas[0].frozen(), replicas[1].frozen():
        poll(store)
        with pytest.raises(StoreError, match="0 of the 1 required"):
            store.commit(LogChange(must_be_current=True))


def test_a_recovery_waits_for_every_hub_however_long_the_failover_took(server, replicas, opened, monkeypatch):
    monkeypatch.setattr(f"{ENGINE}.HEARTBEAT_INTERVAL", 0)
    (late := opened()).load()
    (early := opened(hub="early")).load()
    promote(server, replicas[0])
    write_each(late, RUNS)
    switch(server, replicas[0])
    replicas[0].client.replicaof("127.0.0.1", server.port)
    server.client.zadd("broker:log:hubs", {"h": 1})  # its last heartbeat was long ago
    with ThreadPoolExecutor() as threads:
        first = threads.submit(poll, early)
        eventually(lambda: first.done() or server.client.exists("broker:log:votes"))
        assert not poll(late).is_reset
    assert stored(server) == len(RUNS)


@pytest.mark.parametrize(
    ("configured", "minimum", "named"),
    [(None, 0, "min-replicas-to-write 1"), (0, 0, "store.replicas = 0"), (None, 1, None), (1, 0, None)],
)
def test_a_set_up_that_a_split_can_harm_starts_with_a_warning(
    server, replicas, opened, caplog, configured, minimum, named
):
    server.client.config_set("min-replicas-to-write", minimum)
    (store := opened(replicas=configured)).load()
    write_each(store, RUNS)
    assert [named in line for line in caplog.messages if "cut off" in line] == [True] * bool(named)


@pytest.mark.parametrize(("priorities", "warnings"), [((10, 100), 1), ((10, 10), 0)])
def test_unequal_priorities_are_logged_unless_all_replicas_confirm(
    replicas, opened, request, caplog, priorities, warnings
):
    for replica, priority in zip(replicas, priorities, strict=True):
        replica.client.config_set("replica-priority", priority)
    url = url_of(request.getfixturevalue("sentinel"))
    opened(url, hub="other", replicas=2).load()
    assert "replica-priority" not in caplog.text
    (store := opened(url)).load()
    write_each(store, RUNS)
    assert caplog.text.count("replica-priority") == warnings


@pytest.mark.parametrize(("priority", "waits"), [(10, True), (100, False), (0, False)])
def test_commits_wait_for_a_replica_that_is_down_only_if_sentinel_prefers_it(
    replicas, opened, request, monkeypatch, priority, waits
):
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.5 if waits else TIMEOUT)
    replicas[0].client.config_set("replica-priority", priority)
    sentinel = request.getfixturevalue("sentinel")
    sentinel.client.sentinel_set("m", "down-after-milliseconds", 1_200)
    replicas[0].kill()
    eventually(lambda: any(one["is_sdown"] for one in sentinel.client.sentinel_slaves("m")))
    with pytest.raises(StoreError, match=r"1 of the 2 required.*replica-priority") if waits else nullcontext():
        opened(url_of(sentinel)).load()
    opened(url_of(sentinel), replicas=1).load()


def test_a_primary_that_may_have_been_replaced_confirms_nothing_alone(server, replicas, opened, monkeypatch):
    monkeypatch.setattr(f"{REPLICAS}.FAILOVER_TIME", 0)
    (store := opened()).load()
    promote(server, replicas[0])
    write_each(store, RUNS[:1])
    replicas[1].client.replicaof("127.0.0.1", replicas[0].port)
    eventually(lambda: not online(server))
    monkeypatch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.5)
    with pytest.raises(StoreError, match=r"0 of the 1 required.*store\.replicas to 0"):
        write_each(store, RUNS[1:])


def test_a_promoted_replica_that_logs_nothing_confirms_nothing(server, replicas, sentinel, opened):
    for one in server, *replicas:
        one.client.execute_command("ACL", "SETUSER", "hub", "on", ">pw", "~broker:*", "+@all", "-@dangerous", "+info")
    for replica in replicas:
        replica.client.config_set("appendonly", "no")
    (store := opened(url_of(sentinel).replace(f"//:{PASSWORD}@", "//hub:pw@"))).load()
    sentinel.client.execute_command("SENTINEL", "FAILOVER", "m")

    def is_refused():
        try:
            store.commit(LogChange(must_write=True))
        except StoreError as error:
            return "`appendonly yes`" in str(error)

    eventually(is_refused)


def test_a_sentinel_need_not_list_its_replicas(server, sentinel, opened):
    sentinel.client.execute_command("ACL", "SETUSER", "default", "-sentinel|replicas")
    (store := opened(url_of(sentinel))).load()
    write_each(store, RUNS)
    assert stored(server) == len(RUNS)


def test_commits_go_on_without_replicas_only_while_the_sentinels_back_the_primary(
    server, replicas, sentinel, opened, monkeypatch
):
    monkeypatch.setattr(f"{REPLICAS}.FAILOVER_TIME", 0)
    (store := opened(url_of(sentinel))).load()
    with sentinel.frozen(), monkeypatch.context() as patch:
        write_each(store, RUNS[:1])
        for replica in replicas:
            replica.kill()
        eventually(lambda: not online(server))
        patch.setattr(f"{COMMITS}.REPLICATION_TIMEOUT", 0.5)
        with pytest.raises(StoreError, match="too few sentinels"):
            write_each(store, RUNS[1:])
    write_each(store, RUNS[1:])
    assert stored_frames(store) == frames(RUNS)


@pytest.mark.parametrize("fault", ["planned", "killed"])
async def test_two_hubs_under_load_lose_nothing_in_a_sentinel_failover(hubs, server, sentinel, fault):
    hubs.url = url_of(sentinel)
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
        assert "has lost" not in hub.errors.replace("has lost its lease", "")
    with closing(RedisStore(hubs.url, hub="reader")) as store:
        assert sorted(decode(frame).detail for frame in stored_frames(store, "jobs")) == sorted(
            ledger["a"] + ledger["b"]
        )
