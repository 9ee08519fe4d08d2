"""A wait for receipts that ends at the first failure."""

import asyncio
import sys

import pytest

from broker import Client, connect
from broker.receipts import poll_receipts
from broker.runtime.tasks import in_background
from broker.spoke.files import failure
from tests.hub.cluster.rig import invite_ticket
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub, until
from tests.spoke.files.rig import TOPIC, Window, a_rig, content, reaches

FOREVER = 1_000


@pytest.fixture(autouse=True)
def quick_failures(monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0.02)


def fail(_):
    sys.exit(1)


def steps(receipts):
    return {one.name: one.step for one in receipts.missing}


async def test_the_wait_ends_at_a_failure_at_any_hub_and_only_on_request(tmp_path):
    async with (
        a_rig(tmp_path, **on_redis()) as rig,
        a_hub(**on_redis(), join=invite_ticket(rig.hub, "realm").encode()) as far,
        connect(far.ticket, name="lima") as lima,
        in_background(lima.follow_file(TOPIC, tmp_path / "lima", fail)),
        in_background(rig.device.follow_file(TOPIC, rig.path, Window(rig.path))),
    ):
        sent = await rig.send(content(1))
        await reaches(rig.sender, "postponed", "device")
        async with asyncio.timeout(TIMEOUT):
            receipts = await rig.sender.receipts(TOPIC, sent.first, sent.last, timeout=FOREVER, fail_fast=True)
        assert (receipts.complete, steps(receipts)) == (False, {"lima": "failed", "device": "postponed"})

        def ask_blocking():
            with Client(rig.hub.ticket) as client:
                return client.receipts(TOPIC, timeout=3 * TIMEOUT, fail_fast=True)

        assert steps(await asyncio.wait_for(asyncio.to_thread(ask_blocking), TIMEOUT)) == steps(receipts)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(rig.sender.receipts(TOPIC, timeout=FOREVER), 0.2)


async def test_an_earlier_failure_a_guessed_reboot_and_a_postponement_do_not_end_it(tmp_path, monkeypatch, caplog):
    async with a_rig(tmp_path) as rig, connect(rig.hub.ticket, name="lima") as lima:
        receipts_of = rig.hub.router.receipts.file_receipts
        await rig.send(content(1))
        async with in_background(lima.follow_file(TOPIC, tmp_path / "lima", fail)):
            await reaches(rig.sender, "failed")
        await rig.send(content(2))
        monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", FOREVER)
        caplog.clear()
        async with in_background(rig.other.follow_file(TOPIC, tmp_path / "other", fail)):
            await until(lambda: "was not installed" in caplog.text)
            await until(lambda: not any(one.is_installing for one in receipts_of(rig.other.node_id)))
        async with in_background(rig.device.follow_file(TOPIC, rig.path, Window(rig.path))):
            await reaches(rig.sender, "postponed", "device")
            expected = {"lima": "waiting", "other": "rebooting", "device": "postponed"}
            assert steps(await rig.sender.receipts(TOPIC)) == expected
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(rig.sender.receipts(TOPIC, timeout=FOREVER, fail_fast=True), 0.2)


async def test_a_large_fleet_is_seldom_listed():
    queries = []

    async def ask(input):
        queries.append(input)
        return {"counts": {"behind": 10_000}, "partial": None, "rows": [], "next": None}

    await poll_receipts(ask, {"topic": TOPIC, "epoch": "0" * 16, "seq": 1}, 0.2, fail_fast=True)
    assert sum("summary" not in one for one in queries) <= 2  # at the start, and for the result
