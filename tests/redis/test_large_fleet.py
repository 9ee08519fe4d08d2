"""Hubs on Redis with a large enrolled fleet: their leases and their subscribers."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import subprocess
import sys
import time

import pytest

from benchmarks.enrolled import write_fleet
from broker.hub.cluster import membership
from broker.hub.groups.coordinator_proxy import CoordinatorProxy
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.hub.topics.topics import Topics
from broker.redis import lease
from tests.hub.large_fleet_rig import (
    DEVICES,
    TOPIC,
    built_rows,  # noqa: F401 - a fixture
)
from tests.redis.membership_rig import (
    ADMIN,
    DERIVED,
    ask,
    at,
    hubs,  # noqa: F401 - a fixture
    linked,
)
from tests.rig import TIMEOUT

pytestmark = [pytest.mark.system, pytest.mark.timeout(180)]


async def test_leases_are_renewed_while_loading_occupies_the_event_loop(hubs, server, monkeypatch, caplog):
    monkeypatch.setattr(lease, "TERM_SECONDS", 3.0)
    renewed = []

    def block(owner, name, end_of_lease, seconds):
        load = getattr(owner, name)

        def load_slowly(*args):
            wanted = end_of_lease() + 1_000 * seconds
            deadline = time.monotonic() + TIMEOUT
            while end_of_lease() < wanted and time.monotonic() < deadline:
                sum(range(100_000))
            renewed.append(end_of_lease() >= wanted)
            load(*args)

        monkeypatch.setattr(owner, name, load_slowly)

    def end_of_membership():
        return server.client.zrange(DERIVED.redis_key("leases"), 0, 0, withscores=True)[0][1]

    block(Topics, "restore", end_of_membership, membership.RENEW_INTERVAL)
    block(CoordinatorProxy, "begin_term", lambda: server.client.pexpiretime(LEASE_KEY), lease.TERM_SECONDS)
    await ask(await hubs.start(), "hub.admissions")
    assert renewed == [True, True]
    assert "lost its lease" not in caplog.text


async def test_a_coordinator_that_is_blocked_loses_its_lease(hubs, server, monkeypatch):
    monkeypatch.setattr(lease, "TERM_SECONDS", 2.0)
    await hubs.start()
    deadline = time.monotonic() + lease.MAX_BUSY_SECONDS
    while server.client.exists(LEASE_KEY):
        assert time.monotonic() < deadline
        time.sleep(0.2)  # noqa: ASYNC251 - as on a disk that hangs


async def test_receipts_are_whole_and_linear_through_a_restart_and_a_takeover(
    hubs, server, tmp_path, built_rows, monkeypatch
):
    monkeypatch.setattr("broker.hub.cluster_queries.MAX_ANSWER_BYTES", 8_192)

    def records():
        return {key: one for key, one in server.client.hgetall("broker:log:records").items() if b"kiosk" in one}

    write_fleet(data := tmp_path / "first", DEVICES)
    await hubs.stop(await hubs.start(data=data))
    before = records()
    first, second = await hubs.start(data=data), await hubs.start()
    await linked(first, second)
    async with at(second, ADMIN) as admin, asyncio.timeout(6 * TIMEOUT):
        event = await admin.publish(TOPIC, 1, confirm=True)
        assert len((await admin.receipts(TOPIC, event, timeout=0)).subscribers) == built_rows.total() == DEVICES
        assert records() == before, "a restart writes no record again"
        await hubs.stop(first)
        while (found := await admin.receipts(TOPIC, event, timeout=0)).partial:
            pass
        assert len(found.subscribers) == DEVICES


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("engine", ["sqlite", "redis"])
def test_the_benchmark_finds_no_fault_in_a_smaller_fleet(engine):
    options = "--devices", "2000", "--connected", "10", "--watch", "10"
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.enrolled", engine, *options], capture_output=True, text=True
    )
    assert (done.returncode, done.stdout.count("2,000 listed, 10 received")) == (0, 2), done.stderr
