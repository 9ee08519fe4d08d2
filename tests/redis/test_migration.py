"""The upgrade of a hub's history from format 1: the order that it gives, and what an interruption leaves behind."""

import itertools
from contextlib import closing

import pytest

from broker.hub.store import StoreError, TopicRow
from broker.hub.store.redis import RedisStore
from broker.redis.server import Server
from tests.hub.store.contract import ALL, batch_of, run

pytestmark = pytest.mark.system

RUNS = [
    run(index, index + 1, 2, topic=topic, block=block)._replace(at=1.5e9 + at)
    for block, (topic, index, at) in enumerate([("z", 0, 1), ("a", 0, 2), ("z", 2, 3), ("z", 4, 0), ("a", 2, 4)])
]
"""The clock was set back before the fourth run, which must still follow the third."""


class Killed(BaseException):
    pass


@pytest.fixture
def old_keys(server):
    """Write a history of format 1, and return a function that dumps the keys that this format knows."""
    with closing(RedisStore(server.url, hub="h")) as store:
        store.load()
        batch = batch_of(*RUNS)
        batch.topics |= {"z": TopicRow(1, 6), "emptied": TopicRow(3, 3)}
        store.write(batch)
    added = [f"broker:hub:h:{name}".encode() for name in ("log", "newest", "removed", "created")]
    server.client.delete(*added)
    server.client.hset("broker:hub:h:head", "format", 1)
    server.client.hdel("broker:hub:h:head", "offset")

    def dump():
        keys = {key: server.client.dump(key) for key in server.client.scan_iter() if key not in added}
        return keys | {b"broker:hub:h:head": server.client.hmget("broker:hub:h:head", "format", "commit")}

    return dump


def assert_upgrades(server):
    with closing(RedisStore(server.url, hub="h")) as store:
        state = store.load()
        runs = store.read_log({"a", "z"}, 0, state.head, ALL).runs
    assert [one._replace(offsets=()) for one in runs] == [one._replace(offsets=()) for one in RUNS]
    assert {name: (row.last_offset, row.removed_offset) for name, row in state.topics.items()} == {
        "z": (runs[3].offsets[-1], runs[0].offsets[0]),
        "a": (runs[4].offsets[-1], -1),
        "emptied": (0, 0),
    }
    assert server.client.hget("broker:hub:h:head", "format") == b"2"


def test_topics_are_merged_by_time_and_each_keeps_its_order(server, old_keys):
    assert_upgrades(server)
    assert_upgrades(server)


def test_an_upgrade_that_is_killed_at_any_command_leaves_the_old_data(server, old_keys, monkeypatch):
    before, execute = old_keys(), Server.execute
    monkeypatch.setattr("broker.hub.store.redis_migration.RUNS_PER_COMMAND", 2)
    for commands in itertools.count():
        left = iter(range(commands))

        async def execute_or_die(self, command, left=left):
            if next(left, None) is None:
                raise Killed
            return await execute(self, command)

        with monkeypatch.context() as patch, closing(RedisStore(server.url, hub="h")) as store:
            patch.setattr(Server, "execute", execute_or_die)
            with pytest.raises(Killed):
                store.load()
        if server.client.hget("broker:hub:h:head", "format") == b"2":
            break
        assert old_keys() == before
    assert commands > 10
    assert_upgrades(server)


def test_a_full_server_is_left_as_it_was(server, old_keys):
    before = old_keys()
    with server.full(), closing(RedisStore(server.url, hub="h")) as store:
        with pytest.raises(StoreError, match=r"maxmemory(.|\n)*the data is unchanged"):
            store.load()
        assert old_keys() == before
    assert_upgrades(server)
