"""Sets a store's clock, waits until its retention has run, and shows what a consumer group is left with."""

import asyncio
import contextlib
import time

import pytest

from broker.hub.store import downtime, retention
from broker.runtime.clock import SystemClock
from tests.hub.store.rig import publish_all
from tests.redis.servers import RedisServer
from tests.rig import MetricValues, a_hub, spokes, until

DAY = 86_400


@pytest.fixture(autouse=True)
def prompt_retention(monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL", 0.01)


@pytest.fixture
def set_clock(monkeypatch):
    """Return a function that sets the clock to some seconds from the true date. A hub that starts trusts it."""
    monkeypatch.setattr(downtime, "TRUSTED_AFTER", 0)
    return lambda seconds: monkeypatch.setattr(SystemClock, "time", staticmethod(lambda: time.time() + seconds))


def set_log_clock(client):
    """Make the clock of the log in Redis show the date of `set_clock`."""
    ahead = max(0, round(SystemClock.time() - time.time())) * 1000
    client.hset("broker:log:head", mapping={"time": int(time.time() * 1000) + ahead, "jump": -ahead})


@pytest.fixture(params=["sqlite", pytest.param("redis", marks=pytest.mark.system)])
def start_hub(request, tmp_path):
    with contextlib.ExitStack() as stack:
        engine = "sqlite"
        if request.param == "redis":
            (tmp_path / "redis").mkdir()
            server = stack.enter_context(RedisServer(tmp_path / "redis", "appendonly yes", "appendfsync always"))
            engine = server.url

        def start(keep=(), store=(), topics=(), **config):
            if request.param == "redis":  # time passes for the log's clock too
                set_log_clock(server.client)
            store = {"engine": engine, **dict(store)}
            return a_hub(
                data=tmp_path / "data", store=store, topics={"retention": dict(keep), **dict(topics)}, **config
            )

        yield start


async def retention_has_run(hub):
    """Wait for two events to expire in turn: by then retention has also checked the other topics and the disk."""
    for _ in range(2):
        before = MetricValues(hub)("store_removed_total", why="expired")
        await publish_all(hub, "probe", [0], ttl=0)
        await until(lambda before=before: MetricValues(hub)("store_removed_total", why="expired") > before)


async def work(hub, group, pattern="t", since="start"):
    """Acknowledge all jobs of a group, and return them."""
    jobs = []

    async def collect(events):
        async for job in events:
            jobs.append(job.detail)  # noqa: PERF401 - the loop is cancelled

    async with spokes(hub.ticket, "worker") as (worker,), worker.subscribe(pattern, group=group, since=since) as events:
        collecting = asyncio.create_task(collect(events))
        await until(lambda: group in hub.router.groups.rows() and not backlog(hub, group)[0])
        collecting.cancel()
    return jobs


def backlog(hub, group):
    """Return a group's unfinished and lost events, and the share of the age that the oldest has used."""
    row = hub.router.groups.rows()[group]
    return row["waiting"] + row["out"], row["lost"], round(row["aged"])


@pytest.fixture
def days_pass(monkeypatch):
    """Return a function that lets days pass for a running hub, as in a suspend."""
    passed = []
    monkeypatch.setattr(SystemClock, "suspended", staticmethod(lambda: sum(passed) * DAY))
    monkeypatch.setattr(SystemClock, "time", staticmethod(lambda: time.time() + sum(passed) * DAY))
    return passed.append
