"""The events of a shared log age by one clock, whatever the dates of the hubs and of Redis do."""

# ruff: noqa: F811 - fixtures of a rig
import signal
import time
from contextlib import aclosing
from datetime import timedelta

import pytest

from broker.hub.store import redis as engine
from broker.hub.store.redis_scripts import PREFIX
from broker.redis import lease
from broker.redis.server import Server
from tests.faults.rig import faked
from tests.hub.store.contract import ALL
from tests.redis.hubs_rig import (
    at,
    hubs,  # noqa: F401 - a fixture
    publish,
)
from tests.redis.rig import (
    opened,  # noqa: F401 - a fixture
    poll,
)
from tests.rig import TIMEOUT, details, take

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

HEAD, YEAR = f"{PREFIX}:head", 365 * 86_400


def about(seconds):
    return pytest.approx(seconds, abs=600)


@pytest.mark.parametrize("date", ["-400d", "+400d"])
async def test_a_hub_with_a_wrong_date_dates_events_as_the_others_do(hubs, opened, date):
    for number, env in enumerate([{}, faked(date)]):
        hub = await hubs.start("a", **env)
        async with at(hub) as spoke:
            await publish(spoke, [number])
            for carrier in "auto", "log":
                async with spoke.subscribe("jobs", since=timedelta(hours=1), carrier=carrier) as events:
                    assert details(await take(events, number + 1)) == [0, 1][: number + 1]
                    assert await events.settle(TIMEOUT) == "complete"
        hub.end(signal.SIGTERM)
        assert ("clock differs" in hub.errors) == bool(env)
    assert [run.at for run in opened().read("jobs", 0, ALL)] == [about(time.time())] * 2


@pytest.mark.parametrize("step", [-YEAR, YEAR])
def test_the_logs_time_passes_over_a_jump_of_the_servers_date(server, opened, monkeypatch, step):
    monkeypatch.setattr(engine, "HEARTBEAT_INTERVAL", 0)
    (running := opened()).load()
    for store in running, opened(hub="starting"):
        server.client.hset(HEAD, "jump", -1000 * step)  # to the script, the same as a step of the date
        poll(store) if store is running else store.load()
        assert store.clock.now() == about(time.time())


def test_events_age_while_no_hub_runs(server, opened):
    opened().load()
    server.client.hincrby(HEAD, "time", -1000 * YEAR)
    (store := opened()).load()
    assert store.clock.now() == about(time.time())


async def test_a_dead_holders_lease_ends_although_the_servers_date_went_back(server):
    server.client.set("lease", "dead 1", ex=YEAR)
    async with aclosing(Server(server.url)) as client:
        assert not await lease.Lease(client, "lease", "next").acquire()
    assert server.client.ttl("lease") <= lease.TERM_SECONDS
