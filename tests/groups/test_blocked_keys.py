"""A key that is blocked or busy holds up neither other keys nor other members."""

import asyncio
from collections import Counter

import pytest

from broker import Postpone, Reject
from broker.protocol.groups import dispatcher
from tests.groups.rig import dead_letters, idle, payload_bytes, publish, row, stage, working
from tests.rig import until

pytestmark = pytest.mark.slow

LIMIT = 40_000


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    monkeypatch.setattr(dispatcher, "MAX_OPEN_BYTES", LIMIT)
    monkeypatch.setattr(dispatcher, "MAX_OPEN_EVENTS", 150)


@pytest.mark.parametrize("blocked_by", ["postponing", "running"])
async def test_other_keys_pass_a_blocked_one_whose_payloads_are_read_again(blocked_by, tmp_path):
    go, done = asyncio.Event(), []

    async def work(event):
        if event.key == "blocked" and not go.is_set():
            if blocked_by == "postponing":
                raise Postpone(0.02)
            await go.wait()
        if event.detail[0] == 150:
            raise Reject("bad")
        done.append(event.detail)

    jobs = [[number, "x" * 1_000] for number in range(200)]
    async with stage(data=tmp_path) as (hub, admin), working(hub, work, pattern="jobs.*", concurrency=2):
        for job in jobs:
            await admin.publish(f"jobs.{job[0] % 3}", job, key="blocked")
        await publish(admin, ["other"], "jobs.0", key="free")
        await until(lambda: done)
        assert done == ["other"]
        assert payload_bytes(hub, "w") <= LIMIT
        go.set()
        await idle(hub)
        assert await dead_letters(admin, 1) == [(jobs.pop(150), 1, "bad")]
        assert (done[1:], row(hub)["lost"]) == (jobs, 0)


async def test_events_that_wait_for_a_retry_give_up_their_payloads():
    done = []

    async def work(event):
        if event.detail != "other":
            raise Postpone(600)
        done.append(event.detail)

    async with stage() as (hub, admin), working(hub, work):
        for _ in range(10):
            await publish(admin, ["x" * 1_000] * 10)
        await publish(admin, ["other"])
        await until(lambda: done)
        assert payload_bytes(hub, "w") <= LIMIT


async def test_an_idle_member_gets_one_of_the_keys_of_a_busy_one():
    counts = Counter()

    def worker(name):
        async def work(_event):
            await asyncio.sleep(0.001)
            counts[name] += 1

        return work

    async with stage() as (hub, admin):
        for number in range(6_000):
            await admin.publish("jobs", number, key=str(number % 2))
        await admin.flush()
        async with working(hub, worker("first"), "first", since="start"):
            await until(lambda: counts["first"] > 100)
            async with working(hub, worker("second"), "second"):
                await until(lambda: counts["second"] > 100)
                assert row(hub)["waiting"] > 1_000
