"""A hub goes on past a damaged entry of a Redis stream, and reports its events as lost."""

import contextlib

import orjson
import pytest

from broker.hub.store.redis import RedisStore
from broker.hub.store.shared_log import LogChange, Trim
from tests.hub.store.contract import ALL, ANN, EPOCH, batch_of, header, run
from tests.hub.store.rig import publish_all, read
from tests.redis.logs import plant
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import TIMEOUT, a_hub, details, spokes, take

pytestmark = pytest.mark.system


@pytest.fixture
def server(tmp_path):
    with RedisServer(tmp_path / "redis", *DURABLE) as server:
        yield server


def with_head(head):
    return lambda fields: {**fields, b"run": head}


def with_value(index, value):
    def damage(fields):
        head = orjson.loads(fields[b"run"])
        head[index] = value
        return {**fields, b"run": orjson.dumps(head)}

    return damage


def rewrite(server, key, positions, damage):
    """Replace the fields of some entries of a stream by ``damage(fields)``; None deletes the entry."""
    entries = server.client.xrange(key)
    server.client.delete(key)
    for position, (entry_id, fields) in enumerate(entries):
        if changed := damage(fields) if position in positions else fields:
            server.client.xadd(key, changed, id=entry_id)


@pytest.mark.parametrize("position", [0, 1, 2])
async def test_a_group_reports_an_undecodable_entry_as_lost_and_goes_on(tmp_path, server, caplog, position):
    config = {"data": tmp_path / "data", "store": {"engine": server.url}}
    async with a_hub(**config) as hub, spokes(hub.ticket, "worker") as (worker,):
        async with worker.subscribe("jobs.*", group="g"):
            pass
        await publish_all(hub, "jobs.a", range(3), apart=True)
    rewrite(server, "broker:log:runs:jobs.a", {position}, with_head(bytes(20)))
    intact = [job for job in range(3) if job != position]

    async with a_hub(**config) as hub, spokes(hub.ticket, "worker") as (worker,):
        await publish_all(hub, "jobs.b", ["new"])
        async with worker.subscribe("jobs.*", group="g") as events:
            got = await take(events, 3)
            await got[-1].ack(TIMEOUT)
            assert (details(got), await events.settle(TIMEOUT)) == ([*intact, "new"], "lost(1)")
        assert await read(hub, "jobs.a") == (intact, f"lost([{position + 1}, {position + 1}])")
    assert "jobs.a: 1 stored event(s) missing" in caplog.text


def test_any_damage_to_entries_costs_only_their_own_events(server):
    damages = [
        *map(with_head, (b"", b"\xff[", b"7", b"null", b"[1, 2]", b'{"a": 1}')),
        *(with_value(*change) for change in ((0, 99), (4, 0), (5, None), (7, "noon"))),
        lambda _: {b"other": b""},
        lambda _: None,
    ]
    runs = [run(place, place + 1, 1) for place in range(6)]
    intact = [runs[0], *runs[3:5]]
    for number, damage in enumerate(damages):
        with contextlib.closing(RedisStore(server.url, hub="h")) as store:
            server.client.flushall()
            store.load()
            plant(server, "broker:log", batch_of(*runs))
            rewrite(server, "broker:log:runs:t", {1, 2, 5}, damage)
            assert store.read("t", 0, ALL) == store.find("t", ANN, EPOCH, 1, ALL) == intact, number
            assert store.read("t", 1, 1) == store.find("t", ANN, EPOCH, 2, 1) == [runs[3]], number
            assert store.read_log({"t"}, 0, 2**30, ALL).runs == intact, number
            assert store.rows_at({"t": 1}, ALL) == {"t": runs[3]}, number
            after = runs[0].offsets[-1] + 1
            assert store.rows_from({"t"}, after) == {"t": store.next_row(after)} == {"t": header(runs[3])}, number
            assert [one.start for one in store.oldest("t", 0, 2)] == [0, 3], number
            assert store.oldest_of_each({"t": 0}, 2) == {"t": store.oldest("t", 0, 2)}, number
            store.commit(LogChange(trims={"t": Trim(0, 4, "age", 0)}))
            assert store.read("t", 0, ALL) == store.find("t", ANN, EPOCH, 1, ALL) == [runs[4]], number
