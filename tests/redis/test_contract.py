"""The contract of the shared log, which holds on redis-server and on the Redis in memory that other tests use."""

# ruff: noqa: F811 - fixtures of a rig
import random
from contextlib import ExitStack, aclosing, closing
from dataclasses import replace

import orjson
import pytest

from broker.hub.store import StoreError, log_history
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.redis import RedisStore
from broker.hub.store.redis_scripts import LEASE_KEY, PREFIX
from broker.hub.store.shared_log import LogChange, LogUpdate, Trim
from broker.redis.lease import Lease
from broker.redis.server import RedisFails, Server, script
from tests.hub.store.contract import ALL, ANN, BOB, EPOCH, RUNS, ReadContract, run
from tests.redis.in_memory_rig import MemoryRedis
from tests.redis.logs import appending, plant, stored_frames
from tests.redis.rig import (
    opened,  # noqa: F401 - a fixture
    poll,
)
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import until

TOPICS = ("t", "t.a", "t.b", "u", "v")


@pytest.fixture(params=["memory", pytest.param("redis-server", marks=pytest.mark.system)])
def server(request, tmp_path):
    with MemoryRedis() if request.param == "memory" else RedisServer(tmp_path / "redis", *DURABLE) as server:
        yield server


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


def test_of_two_hubs_with_one_identity_only_the_later_writes(store, opened):
    (later := opened()).load()
    with pytest.raises(StoreError, match="same identity"):
        store.commit(appending(*RUNS))
    assert stored_frames(later) == []


def test_a_hub_that_returns_to_another_log_starts_over(store, opened, server):
    store.commit(appending(*RUNS))
    server.client.flushall()
    (new := opened(hub="new")).load()
    new.commit(appending(run(0, 1, 1, topic="u")))
    update = poll(store)
    assert (update.is_reset, update.is_whole, list(update.topics)) == (True, True, ["u"])


async def test_a_lease_passes_on_when_it_is_released_or_has_expired(server, monkeypatch):
    async with aclosing(Server(server.url)) as client:
        first, second = Lease(client, LEASE_KEY, "first"), Lease(client, LEASE_KEY, "second")
        assert (await first.acquire(), await second.acquire()) == (True, False)
        await first.release()
        monkeypatch.setattr("broker.redis.lease.TERM_SECONDS", 0.01)
        assert await second.acquire()
        await until(lambda: not server.client.exists(LEASE_KEY))
        assert await first.acquire()


async def test_a_refused_command_fails_for_good(server):
    server.client.set("key", "text")
    async with aclosing(Server(server.url)) as client:
        for command in (("HGET", "key", "field"), script("return redis.call('HGET', KEYS[1], 'field')", ["key"])):
            with pytest.raises(RedisFails, match="WRONGTYPE") as caught:
                await client.execute(command)
            assert not caught.value.retryable


def draw_change(rng, state, at):
    """Return a change of any kind, by a hub that knows ``state``, which may be out of date."""
    runs = []
    for topic in rng.sample(TOPICS, rng.choice((0, 1, 1, 3))):
        author = rng.choice((ANN, BOB))
        newest = known.newest if (known := state.sequences.get((topic, author, EPOCH))) else 0
        first = max(1, newest + rng.choice((1, 1, 1, -1, 3)))
        one = run(0, first, rng.choice((1, 2, 5)), topic=topic, author=author)
        runs.append(one._replace(expires=rng.choice((0.0, at + 0.1))))
    change = replace(appending(*runs), at=at, adopted=set(rng.sample(TOPICS, 1)), is_loss=rng.random() < 0.02)
    for topic, row in sorted(state.topics.items()):
        match rng.randrange(16):
            case 0 | 1:
                change.trims[topic] = Trim(row.created_offset, rng.randint(0, row.next), "age", row.last_offset)
            case 2:
                change.deletions[topic] = row.created_offset, row.next
            case 3:
                change.expiries[topic] = row.next, at + 0.7
            case 4:
                rng.choice((change.gaps, change.missed)).add(topic)
    for key, row in sorted(state.sequences.items()):
        match rng.randrange(16):
            case 0:
                change.forgotten[key] = row.newest_index
            case 1:
                change.removed[key] = rng.randint(0, row.newest)
    if rng.random() < 0.3:
        change.records["kind", rng.choice(TOPICS)] = rng.choice((None, b"%d" % rng.randrange(9)))
    if rng.random() < 0.05:
        change.rules = {">": True, "w": rng.random() < 0.5}
    return change


def read_everything(store, rng, head):
    """Return the results of every kind of read, at random places."""
    topic, index, offset = rng.choice(TOPICS), rng.randrange(8), rng.randrange(head + 1)
    indexes, size, some = dict.fromkeys(TOPICS, index), rng.choice((1, 100, ALL)), set(rng.sample(TOPICS, 2))
    return [
        store.read(topic, index, size),
        store.find(topic, ANN, EPOCH, index, size),
        store.oldest(topic, index, 2),
        store.oldest_of_each(indexes, 2),
        store.read_log(some, offset, head, size),
        store.rows_at(indexes, size),
        store.rows_from(some, offset),
        store.newest_seq(topic, BOB, EPOCH),
        store.next_row(offset),
    ]


def take_turns(url, seed):
    """Let three hubs change a log at random, and yield all that they learn, without the log's random ids."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(RedisStore(url, hub=hub))) for hub in "abc"]
        states = {store: store.load() for store in stores}
        for store, pattern in zip(stores, (">", "t.*"), strict=False):
            store.follow({pattern: True})
        for step in range(80):
            [store] = rng.choices(stores, (6, 3, 1))
            update = store.commit(draw_change(rng, states[store], at=1.5e9 + step + rng.choice((0, 0, -5, -4_000))))
            head = update.head._replace(id=0, numbering=update.head.numbering - update.head.id)
            yield replace(update, head=head, eras=[era[1:] for era in update.eras], memory=None)
            yield read_everything(store, rng, head.offset)
            if rng.random() < 0.5:
                states[store] = store.load()
                yield states[store]


@pytest.mark.system
@pytest.mark.parametrize("seed", range(2))
def test_random_changes_give_the_same_updates_and_reads_in_memory_as_on_a_server(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 3)
    monkeypatch.setattr("broker.hub.store.redis_scripts.MAX_CHANGES", 12)
    with MemoryRedis() as memory, RedisServer(tmp_path / "redis", *DURABLE) as real:
        found, expected = list(take_turns(memory.url, seed)), list(take_turns(real.url, seed))
    for one, other in zip(found, expected, strict=True):
        assert one == other
    updates = [one for one in expected if isinstance(one, LogUpdate)]
    assert {one.is_whole for one in updates} == {True, False}
    assert min(updates[-1].head.floor, updates[-1].head.late_to, len(updates[-1].eras) - 1) > 0
