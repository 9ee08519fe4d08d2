"""The events of a shared log age by one clock, whatever the dates of the hubs and of Redis do."""

# ruff: noqa: F811 - fixtures of a rig
import signal
import time
from contextlib import aclosing
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import orjson
import pytest

from broker.hub.store import redis as engine
from broker.hub.store.downtime import Downtime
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
from tests.rig import TIMEOUT, details, take, until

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


@pytest.mark.extended
async def test_a_wrong_date_of_both_redis_and_the_hub_deletes_nothing(hubs, server, monkeypatch):
    hub = await hubs.start("a")
    async with at(hub) as spoke:
        await publish(spoke, [0, 1, 2])
    for date in "+400d", "":
        hub.end(signal.SIGTERM)
        server.kill()
        with monkeypatch.context() as patch:
            for name, value in faked(date).items():  # libfaketime hangs in jemalloc
                patch.setenv(name, f"{value} libc.so.6" if name == "LD_PRELOAD" else value)
            server.start()
        hub = await hubs.start("a", **faked(date))
        async with at(hub) as spoke, spoke.subscribe("jobs", since="start") as events:
            await spoke.publish("probe", 0, ttl=0, confirm=True)
            await until(lambda: not server.client.xlen(f"{PREFIX}:runs:probe"))
            assert (await events.settle(TIMEOUT), events.queued) == ("complete", 3)
            assert server.client.xlen(f"{PREFIX}:runs:jobs")


def test_the_time_of_a_corrected_date_never_counts_because_the_logs_time_stays_ahead():
    records, log_time = [None], SimpleNamespace(now=YEAR, uptime=0.0)
    timeline = Mock(side_effect=lambda: log_time.now, uptime=lambda: log_time.uptime, jump=0.0, trusted=0.0)
    downtime = Downtime(timeline, lambda: records[-1], lambda value: records.append(orjson.dumps(value)), newest=1.0)
    downtime.update()
    timeline.jump = -YEAR
    log_time.uptime = 30 * 86_400
    log_time.now += log_time.uptime
    downtime.update()
    assert (downtime.gaps.spans, downtime.is_suspicious) == (((YEAR, YEAR - 1),), False)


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
