"""Receipts in a cluster on Redis whose hubs stop, die, return and are replaced."""

import asyncio
import signal
from types import SimpleNamespace

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.hub.reports import shared_roster
from broker.protocol.reports.departures import FORGOTTEN, Departures
from broker.protocol.ticket import Ticket
from broker.spoke.files import failure
from tests.hub.reports.receipts_rig import pinned
from tests.hub.reports.rig import ADMINS, accept_loss, delivered
from tests.hub.reports.steps_rig import boot
from tests.redis.membership_rig import (
    SECRET,
    ask,
    at,
    hubs,  # noqa: F401 - hubs is a fixture
    linked,
    others,
)
from tests.redis.rig import KEYS, device, visit
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import TIMEOUT, take, until
from tests.spoke.files.rig import TOPIC, booted, reaches, status, until_status

# ruff: noqa: F811
pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

DAY = 86_400


@pytest.fixture(autouse=True)
def quick_takeover(monkeypatch):
    monkeypatch.setattr(shared_roster, "TAKEOVER_DELAY", 1.0)


@pytest.fixture
async def remote(start, server):
    """A hub in a process of its own."""
    env = {"BROKER_STORE_ENGINE": server.url, "BROKER_CLUSTER_SECRET": SECRET}
    process = start("hub", "--open", "--http", "off", "--json", "--name", "remote", **env)
    ticket = (await asyncio.to_thread(process.row))["ticket"]
    return SimpleNamespace(ticket=ticket, node_id=Ticket.decode(ticket).node_id, signal=process.process.send_signal)


async def incomplete_until(operator, event, unanswered=(), **statuses):
    """Wait for these receipts, and check that none before them is complete."""
    async with asyncio.timeout(4 * TIMEOUT):
        while True:
            receipts = await operator.receipts("config", event, timeout=0.02)
            assert not receipts.complete, receipts
            listed = sorted((one.name, one.status) for one in receipts.subscribers)
            if (listed, receipts.unanswered) == (sorted(statuses.items()), unanswered):
                return


def stored(hub, of=None):
    keys = (key.split(" ") for key in hub.router.store.records(shared_roster.KIND))
    return {node_id for owner, node_id in keys if node_id and owner == (of or hub).node_id}


async def test_a_scale_down_ends_complete_once_every_device_has_the_event(hubs, monkeypatch):
    monkeypatch.setattr(shared_roster, "TAKEOVER_DELAY", 1000)  # an orderly stop needs none
    a, b, c = await hubs.cluster(3)
    await visit(c, "far")
    async with at(a) as operator:
        async with device(c, "near") as events:
            event = await operator.publish("config", 1)
            await take(events, 1)
        for hub in (c, b):
            await hubs.stop(hub)
            await incomplete_until(operator, event, near="received", far="offline")
        async with device(a, "far", since="last"):
            assert await operator.receipts("config", event, timeout=TIMEOUT)


async def test_a_device_that_moved_before_the_takeover_has_still_missed_the_event(hubs):
    a, b = await hubs.cluster(2)
    await visit(b, "far")
    async with at(a) as operator, device(a, "near"):
        event = await operator.publish("config", 1, confirm=True)
        async with device(a, "far"):
            assert await operator.receipts("config", await operator.publish("config", 2), timeout=TIMEOUT)
            await hubs.stop(b)
            await incomplete_until(operator, event, near="received", far="missed")


async def test_a_new_hub_lists_a_device_that_subscribed_just_before_the_last_hub_was_killed(hubs, remote):
    async with device(remote, "far"):
        remote.signal(signal.SIGKILL)
    hub = await hubs.start()
    async with at(hub) as operator, device(hub, "near"):
        event = await operator.publish("config", 1)
        await incomplete_until(operator, event, near="received", far="offline")
        await ask(hub, "hub.ban", {"node_id": ext.node_id(KEYS["far"])})
        assert await operator.receipts("config", event, timeout=TIMEOUT)


async def test_a_hub_that_returns_after_the_takeover_stores_its_subscribers_again(hubs, remote):
    hub = await hubs.start(limits={"idle_timeout": 3})
    await visit(remote, "far")
    async with at(hub) as operator, device(hub, "near"):
        remote.signal(signal.SIGSTOP)
        try:
            event = await operator.publish("config", 1)
            await incomplete_until(operator, event, near="received", far="offline")
            assert not stored(hub, remote)
        finally:
            remote.signal(signal.SIGCONT)
        await until(lambda: stored(hub, remote))
        await visit(remote, "new")
        remote.signal(signal.SIGTERM)
        await until(lambda: not stored(hub, remote), 4 * TIMEOUT)
        await incomplete_until(operator, event, near="received", far="offline", new="offline")


async def test_a_hub_without_redis_cannot_tell_whether_another_has_joined(hubs, server):
    hub = await hubs.start(name="alone")
    async with at(hub) as operator, device(hub, "near"):
        event = await operator.publish("config", 1, confirm=True)
        with server.frozen():
            async with asyncio.timeout(TIMEOUT):
                while (await operator.receipts("config", event, timeout=0)).unanswered != ("alone",):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        assert await operator.receipts("config", event, timeout=TIMEOUT)


async def test_a_hub_that_stored_nothing_is_missed_until_it_is_upgraded_or_banned(hubs, monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr("broker.hub.wiring.SharedRoster", lambda *args, **kwargs: None)
        kept, gone = await asyncio.gather(hubs.start(name="kept", data=tmp_path / "kept"), hubs.start(name="gone"))
    hub = await hubs.start()
    await linked(hub, kept, gone)
    await visit(kept, "far")
    async with at(hub) as operator, device(hub, "near"):
        await hubs.stop(kept, gone)
        await until(lambda: not others(hub))
        event = await operator.publish("config", 1)
        assert await operator.receipts("config", event, timeout=TIMEOUT, max_offline=0)
        await incomplete_until(operator, event, ("gone", "kept"), near="received")
        await hubs.stop(await hubs.start(data=tmp_path / "kept"))
        await incomplete_until(operator, event, ("gone",), near="received", far="offline")
        await ask(hub, "hub.ban", {"node_id": gone.node_id})
        await incomplete_until(operator, event, near="received", far="offline")


async def test_events_change_no_record_and_an_evicted_subscriber_leaves_only_a_trace(hubs, monkeypatch):
    monkeypatch.setattr("broker.hub.reports.receipts.MAX_DEPARTURES", 0)
    hub = await hubs.start()
    async with at(hub) as operator, device(hub, "near") as events:
        await until(lambda: stored(hub))
        before = hub.router.store.records(shared_roster.KIND)
        for number in range(2):
            event = await operator.publish("config", number, confirm=True)
            await events.settle(TIMEOUT)
            assert await operator.receipts("config", event, timeout=TIMEOUT)
        assert hub.router.store.records(shared_roster.KIND) == before
    await until(lambda: stored(hub) == {FORGOTTEN})
    await hubs.stop(hub)
    hub = await hubs.start()
    await until(lambda: stored(hub))
    async with at(hub) as operator:
        assert (await operator.receipts("config", await operator.publish("config", 1))).partial == "forgotten"


async def test_a_device_that_has_been_off_for_days_is_taken_over_and_waited_for(hubs, monkeypatch):
    a, b = await hubs.cluster(2)
    with monkeypatch.context() as patch:
        add = Departures.add
        patch.setattr(Departures, "add", lambda *args: add(*args[:4], args[4] - 2 * DAY, *args[5:]))
        async with (
            connect(pinned(b), name="far", secret=ext.generate_secret()) as far,
            far.subscribe("config") as events,
        ):
            await events.settle(TIMEOUT)
        await until(lambda: len(b.router.sessions) == 1)
    async with at(a) as operator, device(a, "near"):
        event = await operator.publish("config", 1)
        for stopped in ((), (b,)):
            await hubs.stop(*stopped)
            assert await operator.receipts("config", event, timeout=TIMEOUT, max_offline=DAY)
            receipts = await operator.receipts("config", event)
            assert [(one.name, round(one.offline_for / DAY)) for one in receipts.missing] == [("far", 2)]


@pytest.mark.parametrize("leaving", [0, 1], ids=["the hub with the receipt", "the hub with the withdrawal"])
async def test_a_withdrawn_file_receipt_stays_withdrawn_after_a_takeover(hubs, tmp_path, leaving):
    both = await hubs.cluster(2)
    async with at(heir := both[1 - leaving]) as operator:
        await operator.send_file(TOPIC, __file__)
        for hub, wanted in zip(both, ("received", "behind"), strict=True):
            alone = SimpleNamespace(ticket=Ticket(hub.node_id, Ticket.decode(hub.ticket).addrs).encode())
            async with booted(alone, tmp_path / "firmware") as installer:
                installer.finish(succeeds=wanted == "received")
                await until_status(operator, wanted)
        await hubs.stop(both[leaving])
        await until(lambda: not stored(heir, both[leaving]))
        assert await status(operator) == "offline"


async def test_the_step_and_the_installed_version_outlast_their_hub(hubs, tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0)
    a, b = await hubs.cluster(2)
    async with at(a) as operator:
        for label in ("good", "bad"):
            await operator.send_file(TOPIC, __file__, label=label)
            await boot(b, tmp_path / "copy", operator, succeeds=label == "good")
        await hubs.stop(b)
        # The ticket names both hubs. If the device has changed hubs, its version follows it a moment later.
        failed = await reaches(operator, "failed", where=lambda one: one.installed)
        assert (failed.status, failed.installed.label, failed.error) == ("offline", "good", None)


async def test_after_a_loss_in_redis_receipts_are_partial_also_at_a_later_hub(hubs, tmp_path):
    first = await hubs.start(data=tmp_path / "data")
    assert (await delivered(first)).complete
    await hubs.stop(first)
    with RedisServer(tmp_path / "empty", *DURABLE) as empty:
        store = {"engine": empty.url}
        (tmp_path / "data" / "redis.commit").unlink()  # which gives up the first store
        await hubs.stop(await hubs.start(data=tmp_path / "data", store=store))
        later = await hubs.start(store=store, **ADMINS)
        assert (await delivered(later)).partial == "restored"
        await accept_loss(later)
        assert (await delivered(later)).complete
        await hubs.stop(later)
