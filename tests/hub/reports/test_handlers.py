"""An event is received once its handlers have returned, and a handler that raises is a failure."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from broker import Spoke, connect
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.receipts_rig import has_stopped_receiving, pinned, statuses, subscribed, until_statuses
from tests.hub.reports.rig import ADMIN, ADMINS, DEVICE, TOPIC, devices, series  # noqa: F401 - devices is a fixture
from tests.rig import FAST, TIMEOUT, a_hub, until

# ruff: noqa: F811


class Kiosk:
    """A device whose handler raises for "bad", and waits for `may_finish` with "slow"."""

    def __init__(self, *, has_room=True):
        self.app = Spoke("kiosk", secret=DEVICE, options=FAST)
        self.started, self.may_finish = asyncio.Queue(), asyncio.Event()

        @self.app.on(TOPIC, since="last")
        async def configure(event):
            self.started.put_nowait(event.detail)
            if event.detail == "slow":
                await self.may_finish.wait()
            if event.detail == "bad" or not has_room:
                raise OSError("the disk\nis full")

    @asynccontextmanager
    async def running(self, hub):
        async with self.app.running(pinned(hub)):
            await until(lambda: self.app.ready)
            yield self


@asynccontextmanager
async def office():
    async with a_hub(**ADMINS) as hub, connect(hub.ticket, secret=ADMIN) as admin:
        yield hub, admin


async def until_failed(hub, count):
    await until(lambda: len(series("failed_subscriber_seconds", hub)) == count)


async def test_the_receipt_waits_for_every_handler_even_beside_a_loop():
    async with office() as (hub, admin), Kiosk().running(hub) as kiosk, AsyncExitStack() as stack:
        await subscribed(stack, kiosk.app)
        quick, slow, queued = [await admin.publish(TOPIC, one) for one in ("quick", "slow", "quick")]
        assert await admin.receipts(TOPIC, quick, timeout=TIMEOUT)
        assert [statuses(await admin.receipts(TOPIC, one)) for one in (slow, queued)] == [{"kiosk": "behind"}] * 2
        kiosk.may_finish.set()
        assert await admin.receipts(TOPIC, quick, queued, timeout=TIMEOUT)


async def test_a_handler_that_raises_fails_that_event_only_and_only_administrators_see_why():
    async with office() as (hub, admin), Kiosk().running(hub), connect(hub.ticket) as other:
        before, bad = [await admin.publish(TOPIC, one) for one in ("good", "bad")]
        (failed,) = (await admin.receipts(TOPIC, bad, timeout=TIMEOUT)).missing
        assert (failed.status, failed.step, failed.error) == ("missed", "failed", "OSError: the disk is full")
        assert [(one.step, one.error) for one in (await other.receipts(TOPIC)).missing] == [("failed", None)]
        after = await admin.publish(TOPIC, "good")
        assert await admin.receipts(TOPIC, after, timeout=TIMEOUT)
        assert await admin.receipts(TOPIC, before)
        assert (await admin.receipts(TOPIC, before, after)).missing[0].step == "failed"


async def test_fail_fast_ends_the_wait_for_others_and_the_metrics_name_the_device(devices):
    async with office() as (hub, admin), Kiosk().running(hub):
        await devices.start(hub, "off")
        await devices.kill(hub, "off")
        async with asyncio.timeout(TIMEOUT):
            await admin.receipts(TOPIC, await admin.publish(TOPIC, "bad"), timeout=100 * TIMEOUT, fail_fast=True)
        await until(lambda: [one.labels["spoke"] for one in series("failed_subscriber_seconds", hub)] == ["kiosk"])
        assert [(one.labels["step"], one.value) for one in series("steps", hub)] == [("failed", 1)]
        await admin.publish(TOPIC, "good")
        await until(lambda: not series("failed_subscriber_seconds", hub))


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_a_failure_at_a_restart_withdraws_the_receipt_and_a_success_restores_it(tmp_path, devices, is_cluster):
    async with AsyncExitStack() as stack:
        hubs = await stack.enter_async_context(two_hubs(tmp_path) if is_cluster else a_hub())
        a, b = hubs if is_cluster else (hubs, hubs)
        sender = await stack.enter_async_context(connect(a.ticket))
        await devices.start(a, "other")
        await sender.publish(TOPIC, "good", confirm=True)
        for hub, status in ((a, "received"), (b, "missed"), (a, "received")):
            async with Kiosk(has_room=status == "received").running(hub):
                await until_statuses(sender, TOPIC, kiosk=status, other="received")
                await until_failed(hub, int(status == "missed"))


@pytest.mark.slow
@pytest.mark.parametrize("lingers", [False, True])
async def test_a_failure_outlasts_its_program_although_another_hub_had_a_success(tmp_path, monkeypatch, lingers):
    monkeypatch.setattr("broker.hub.reports.receipts.DOUBT_SECONDS", 10 * TIMEOUT)  # as if it had been silent
    async with two_hubs(tmp_path) as (a, b), connect(a.ticket) as sender, AsyncExitStack() as earlier:
        await sender.publish(TOPIC, "good", confirm=True)
        await earlier.enter_async_context(Kiosk().running(a))
        await until_statuses(sender, TOPIC, kiosk="received")
        if not lingers:
            await earlier.aclose()
        async with Kiosk(has_room=False).running(b):
            await until_statuses(sender, TOPIC, kiosk="missed")
            await earlier.aclose()
        await until(lambda: not any(one.name == "kiosk" for hub in (a, b) for one in hub.router.sessions.values()))
        assert statuses(await sender.receipts(TOPIC)) == {"kiosk": "missed"}


async def test_a_failure_is_repeated_to_a_hub_that_has_restarted(tmp_path):
    kiosk = Kiosk()
    async with AsyncExitStack() as stack:
        async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as sender:
            await stack.enter_async_context(kiosk.running(hub))
            await sender.publish(TOPIC, "bad")
            await until_statuses(sender, TOPIC, kiosk="missed")
        async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as sender:
            await until_statuses(sender, TOPIC, kiosk="missed")
            assert (await sender.receipts(TOPIC)).missing[0].step == "failed"


@pytest.mark.parametrize(("finishes", "status"), [(True, "received"), (False, "offline")])
async def test_a_shutdown_confirms_what_its_drain_has_finished_and_nothing_else(finishes, status):
    async with office() as (hub, admin), Kiosk().running(hub) as kiosk:
        await admin.publish(TOPIC, "slow")
        await kiosk.started.get()
        if finishes:
            draining = asyncio.create_task(kiosk.app.drain(TIMEOUT))
            await until(lambda: has_stopped_receiving(kiosk.app))
            kiosk.may_finish.set()
            await draining
        await kiosk.app.close()
        await until(lambda: len(hub.router.sessions) == 1)
        assert statuses(await admin.receipts(TOPIC)) == {"kiosk": status}
