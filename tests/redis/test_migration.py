"""The merge of the hubs' histories of format 1 into one log: its result, and what an interruption leaves behind."""

import itertools
from contextlib import closing, suppress

import pytest

from broker.hub.store import SequenceRow, StoreError, TopicRow
from broker.hub.store.redis import RedisStore
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.redis.server import Server
from tests.hub.store.contract import ALL, ANN, BOB, EPOCH, run
from tests.redis.logs import frames, write_history

pytestmark = pytest.mark.system

RUNS = [
    run(index, index + 1, 2, topic=topic)._replace(at=1.5e9 + at)
    for topic, index, at in [("z", 0, 1), ("a", 0, 2), ("z", 2, 3), ("z", 4, 0), ("a", 2, 4)]
]
"""The coordinator's. The clock was set back before the fourth run, which must still follow the third."""
OTHERS = [run(0, 1, 1, topic="a", author=BOB), run(1, 3, 3, topic="a")]
"""Another hub's. The coordinator has the first two events of the second run."""
EARLY = b'{"type":"a","detail":0}'


class Killed(BaseException):
    pass


@pytest.fixture
def old_keys(server, monkeypatch):
    """Write two histories, and return a function that dumps the keys that format 1 knows."""
    monkeypatch.setattr("broker.redis.lease.TERM_SECONDS", 2.0)
    monkeypatch.setattr("broker.hub.store.redis_migration.QUIET_POLLS", 1)
    write_history(server, "x", RUNS, topics={"z": TopicRow(1, 6), "emptied": TopicRow(3, 3)})
    server.client.set("broker:names:dealer", "x")
    write_history(
        server, "h", OTHERS,
        topics={"gone": TopicRow(1, 1)}, sequences={("gone", ANN, EPOCH): SequenceRow(1, 1, 1, 0, 1)},
        records={("early", "key"): ["a", ANN, EPOCH, 9, EARLY.decode(), 1.5e9], ("presence", ANN): ["name", 1.0, None]},
    )  # fmt: skip
    known = server.client.keys()
    return lambda: {key: server.client.dump(key) for key in known}


def assert_migrates(server):
    with closing(RedisStore(server.url, hub="h")) as store:
        state = store.load()
        runs = store.read_log({"a", "z"}, 0, state.head, ALL).runs
    assert [one._replace(offsets=()) for one in runs[:5]] == [one._replace(offsets=()) for one in RUNS]
    assert frames(runs[5:]) == [*OTHERS[0].frames, OTHERS[1].frames[2], EARLY]
    assert {name: (row.next, row.last_offset, row.removed_offset) for name, row in state.topics.items()} == {
        "z": (6, runs[3].offsets[-1], runs[0].offsets[0]),
        "a": (7, runs[-1].offsets[-1], -1),
        "emptied": (3, 0, 0),
    }
    assert {("missed", "gone"), ("cluster_presence", ANN)} <= state.records.keys()
    assert ("missed", "a") not in state.records
    assert sorted(server.client.keys("broker:hub:*")) == [b"broker:hub:h:head", b"broker:hub:x:head"]


def test_the_coordinators_history_becomes_the_log_and_gets_what_only_others_had(server, old_keys):
    assert_migrates(server)
    assert_migrates(server)


def test_a_migration_that_is_killed_at_any_command_leaves_the_old_data_or_goes_on(server, old_keys, monkeypatch):
    before, execute_all, untouched = old_keys(), Server.execute_all, 0
    monkeypatch.setattr("broker.hub.store.redis_migration.RUNS_PER_COMMAND", 2)
    for commands in itertools.count():
        left = iter(range(commands if server.client.type("broker:hubs") == b"set" else commands - untouched))

        async def execute_or_die(self, command, left=left, **options):
            if next(left, None) is None:
                raise Killed
            return await execute_all(self, command, **options)

        with closing(RedisStore(server.url, hub="h")) as store, monkeypatch.context() as patch:
            patch.setattr(Server, "execute_all", execute_or_die)
            with suppress(Killed):
                store.load()
        server.client.delete("broker:log:migration")  # instead of waiting until it expires
        if server.client.type("broker:hubs") == b"set":
            assert old_keys() == before
            untouched += 1
        elif not server.client.exists("broker:log:migrating"):
            break
    assert 10 < untouched < commands - 10
    assert_migrates(server)


@pytest.mark.parametrize("obstacle", ["full", "running hub"])
def test_a_migration_that_cannot_be_done_leaves_the_data_as_it_was(server, old_keys, obstacle):
    before = old_keys()
    with closing(RedisStore(server.url, hub="h")) as store:
        if obstacle == "full":
            with server.full(), pytest.raises(StoreError, match=r"maxmemory(.|\n)*the data is unchanged"):
                store.load()
        else:
            server.client.set(LEASE_KEY, "x 1")
            with pytest.raises(StoreError, match=r"earlier release \(x 1\) is running(.|\n)*stop all its hubs"):
                store.load()
            server.client.delete(LEASE_KEY)
    assert old_keys() == before
    assert_migrates(server)
