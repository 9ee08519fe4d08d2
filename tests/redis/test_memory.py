"""A hub keeps acknowledging on a Redis whose ``maxmemory`` is reached before ``store.bytes``."""

import pytest

from broker import connect
from broker.hub.store.redis_memory import RedisMemory
from tests.rig import TIMEOUT, MetricValues, a_hub, details, take

MIB = 1 << 20


@pytest.mark.parametrize(
    ("limit", "used", "stored", "waiting", "capacity"),
    [
        pytest.param(1000, 500, 100, 50, 400, id="there is free memory"),
        pytest.param(1000, 960, 360, 100, 300, id="nearly full"),
        pytest.param(1000, 1200, 450, 0, 300, id="full"),
        pytest.param(1000, 1200, 450, 200, 250, id="full, with a backlog"),
        pytest.param(1000, 9000, 400, 0, 100, id="filled by other clients"),
        pytest.param(1, 100, 10, 0, 1.6, id="a mistyped limit"),
        pytest.param(9000, 500, 100, 0, 2000, id="store.bytes is the limit"),
    ],
)
def test_the_capacity_follows_the_memory(limit, used, stored, waiting, capacity):
    memory = RedisMemory(limit * MIB, used * MIB)
    assert memory.capacity(stored=stored * MIB, waiting=waiting * MIB, max_bytes=2000 * MIB) == int(capacity * MIB)


@pytest.mark.system
@pytest.mark.timeout(120)
async def test_the_oldest_events_make_way_when_redis_is_full(server, tmp_path, caplog):
    server.client.config_set("maxmemory", server.client.info("memory")["used_memory"] + 3 * MIB)
    async with a_hub(data=tmp_path, store={"engine": server.url, "bytes": 10 * MIB}) as hub, connect(hub.ticket) as app:
        assert "exceeds Redis's maxmemory" in caplog.text
        for number in range(400):
            await app.publish("t", [number, "x" * 20_000], confirm=True, timeout=TIMEOUT)
        assert MetricValues(hub)("store_removed_total", why="room") > 0
        assert MetricValues(hub)("store_bytes") > MIB // 2
        async with app.subscribe("t", since="last") as events:
            assert details(await take(events, 1))[0][0] == 399
