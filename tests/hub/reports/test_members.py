"""Who a broadcast waits for: the devices that follow its topic, however long they are off, and nobody else."""

import asyncio
import signal
from contextlib import AsyncExitStack, suppress

import pytest

from broker import connect
from broker.errors import FileError
from broker.hub.reports import members, receipts
from broker.protocol.codec import encode
from broker.protocol.reports.message import KEYLESS, REPORTS
from broker.runtime import signals
from broker.runtime.tasks import in_background
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.receipts_rig import statuses, subscribed, until_statuses
from tests.hub.reports.rig import CLOSED, counts, devices, fleet, hub  # noqa: F401 - fixtures
from tests.hub.reports.rig import TOPIC as CONFIG
from tests.rig import FAST, TIMEOUT, a_hub, until
from tests.spoke.files.rig import ADMIN, ADMINS, KEY, TOPIC, a_rig, administered, content, kept_offline, reaches, rig  # noqa: F401

# ruff: noqa: F811
DAY = 86_400


@pytest.fixture
def quick_leaves(monkeypatch):
    monkeypatch.setattr(members, "LEAVE_GRACE", 0.2)
    monkeypatch.setattr(receipts, "ENDING_INTERVAL", 0.02)


def device(hub, name="lima", secret=KEY):
    return connect(hub.ticket, name=name, secret=secret, options=FAST)


async def gone(hub, spoke):
    await until(lambda: spoke.node_id not in hub.router.sessions.by_node)


async def left(hub):
    """Wait until the hub has decided every leave that it has heard of."""
    await until(lambda: not hub.router.receipts.members.has_endings)


def test_only_a_subscriber_without_a_lasting_key_expires(fleet):
    kinds = {"keyed": (REPORTS,), "keyless": (REPORTS, KEYLESS), "plain": ()}
    fleet.end(*(fleet.join(CONFIG, name=name, capabilities=one) for name, one in kinds.items()))
    fleet.publish()
    fleet.hub.advance(DAY - 60)
    assert fleet.receipts().keys() == kinds.keys()
    fleet.hub.advance(90 * DAY)
    assert fleet.receipts() == {"keyed": "offline"}
    assert fleet.receipts(maxOffline=30 * DAY) == {}


@pytest.mark.parametrize("how", ["goes on", "closes", "says it stays", "falls silent", "has another program"])
def test_an_unsubscribe_ends_a_membership_only_if_the_program_goes_on(fleet, how):
    conn = fleet.join(CONFIG, name="a", node=7)
    fleet.hub.send(conn, encode("__unsubscribe", {"topics": [CONFIG], "stays": how == "says it stays"}))
    if how == "falls silent":
        fleet.silence(conn)
    if how == "has another program":  # whose end is no shutdown of this one
        fleet.end(fleet.join(name="a", node=7), **CLOSED)
    fleet.publish()
    assert fleet.receipts() == {"a": "behind" if how == "says it stays" else "offline"}
    if how != "closes":
        fleet.wait(20)
    fleet.end(conn, **CLOSED)
    assert fleet.receipts() == ({} if how in ("goes on", "has another program") else {"a": "offline"})


@pytest.mark.parametrize("how", ["raises", "times out", "gets a signal", "drains"])
async def test_a_program_that_fails_or_shuts_down_slowly_stays_a_member(tmp_path, quick_leaves, how):
    async with a_rig(tmp_path) as rig, device(rig.hub) as lima:
        await rig.send(content(1))
        with signals.listening(lambda _: None), suppress(OSError):
            async with lima.subscribe(CONFIG) as events, in_background(lima.follow_file(TOPIC, rig.path)):
                await events.settle()
                await reaches(rig.sender, "installed")
                if how == "gets a signal":
                    signals.deliver(signal.SIGTERM)
                elif how == "drains":
                    await lima.drain(TIMEOUT)
                else:
                    raise OSError if how == "raises" else TimeoutError
        await lima.publish(CONFIG, 1, confirm=True)
        await left(rig.hub)
        assert statuses(await rig.sender.receipts(CONFIG)) == ({} if how == "times out" else {"lima": "behind"})
        assert ("lima" in statuses(await rig.sender.receipts(TOPIC))) == (how in ("gets a signal", "drains"))


async def test_a_late_subscriber_stays_late_when_the_hub_restarts(tmp_path, devices):
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as sender:
        await devices.start(hub, "early")
        await sender.publish(CONFIG, 1, confirm=True)
        await devices.start(hub, "new")
        await until(lambda: counts(hub) == {"received": 1, "late": 1})
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as sender:
        await until(lambda: len(hub.router.sessions) == 3)
        await devices.settle("new")
        await until_statuses(sender, CONFIG, early="received", new="late")


async def test_one_fetch_by_a_program_that_goes_on_makes_no_member(rig, quick_leaves):
    async with device(rig.hub) as lima:
        await rig.send(content(1))
        await lima.receive_file(TOPIC, rig.path)
        await until_statuses(rig.sender, TOPIC, lima="received")
        await left(rig.hub)
        assert statuses(await rig.sender.receipts(TOPIC)) == {"lima": "received"}
    await gone(rig.hub, lima)
    await rig.send(content(2))
    assert statuses(await rig.sender.receipts(TOPIC)) == {}


async def test_a_fetch_spoils_no_receipt_of_the_next_send_or_of_its_own_subscription(tmp_path):
    async with a_rig(tmp_path) as rig, AsyncExitStack() as stack:
        await subscribed(stack, rig.other, TOPIC)
        await rig.send(content(1))
        await rig.receive()
        await rig.other.receive_file(TOPIC, tmp_path / "copy")
        await rig.send(content(2))
        await until_statuses(rig.sender, TOPIC, other="received")


async def test_a_device_that_fetches_and_exits_stays_a_member_until_it_goes_on_running(rig, quick_leaves, monkeypatch):
    await rig.send(content(1))
    with monkeypatch.context() as patch:
        patch.setattr(members, "LEAVE_GRACE", 10 * TIMEOUT)
        async with device(rig.hub) as lima:
            await lima.receive_file(TOPIC, rig.path)
        await gone(rig.hub, lima)
    await rig.send(content(2))
    assert statuses(await rig.sender.receipts(TOPIC)) == {"lima": "offline"}
    async with device(rig.hub) as lima:
        await lima.receive_file(TOPIC, rig.path)
        await rig.send(content(3))
        await until_statuses(rig.sender, TOPIC)


async def test_a_copy_with_a_devices_key_neither_confirms_for_its_follower_nor_removes_it(tmp_path, quick_leaves):
    async with a_rig(tmp_path) as rig:
        await rig.send(content(1))
        async with device(rig.hub) as lima:
            following = asyncio.create_task(lima.follow_file(TOPIC, rig.path))
            await reaches(rig.sender, "installed")
        await following
        await rig.send(content(2))
        async with device(rig.hub) as lima:
            await lima.receive_file(TOPIC, tmp_path / "copy")
            await reaches(rig.sender, "copied")
            await until(lambda: rig.hub.router.receipts.members.has_endings)
            await left(rig.hub)
            assert statuses(await rig.sender.receipts(TOPIC)) == {"lima": "offline"}


@pytest.mark.parametrize("is_offline", [False, True])
async def test_a_device_that_stops_following_leaves(rig, quick_leaves, is_offline):
    async with device(rig.hub) as lima, AsyncExitStack() as outage:
        async with in_background(lima.follow_file(TOPIC, rig.path)), lima.subscribe(CONFIG):
            await rig.send(content(1))
            await reaches(rig.sender, "installed")
            if is_offline:
                await outage.enter_async_context(kept_offline(rig.hub, lima, "lima"))
        await outage.aclose()
        await rig.sender.publish(CONFIG, 1, confirm=True)
        await until_statuses(rig.sender, TOPIC)
        await until_statuses(rig.sender, CONFIG)


async def test_a_broken_updater_stays_a_member_until_it_is_forgotten(tmp_path, quick_leaves):
    async with administered(tmp_path) as rig, device(rig.hub) as lima, lima.subscribe(CONFIG):
        await rig.send(content(1))
        with pytest.raises(FileError):
            await lima.follow_file(TOPIC, tmp_path / "missing" / "directory")
        await lima.receive_file(TOPIC, tmp_path / "copy")
        async with kept_offline(rig.hub, lima, "lima"):
            pass
        await lima.wait_connected()
        await lima.publish(CONFIG, 1, confirm=True)
        await left(rig.hub)
        assert [one.name for one in (await rig.sender.receipts(TOPIC)).missing] == ["lima"]

        async def forget(topic):
            return (await rig.admin.call("hub.forget", {"node_id": lima.node_id, "topic": topic}))["subscriptions"]

        assert [await forget(topic) for topic in (CONFIG, "other", TOPIC, TOPIC)] == [0, 0, 1, 0]
        assert statuses(await rig.sender.receipts(TOPIC)) == {}


@pytest.mark.parametrize(("name", "is_member"), [("broker receive", False), (None, False), ("office", True)])
async def test_an_administrator_without_a_name_only_looks(tmp_path, name, is_member):
    async with administered(tmp_path) as rig:
        await rig.admin.close()
        await rig.send(content(1))
        async with device(rig.hub, name, ADMIN) as admin, AsyncExitStack() as stack:
            await subscribed(stack, admin, CONFIG)
            await admin.receive_file(TOPIC, tmp_path / "copy")
        await gone(rig.hub, admin)
        await rig.send(content(2))
        await rig.sender.publish(CONFIG, 1, confirm=True)
        for topic in (TOPIC, CONFIG):
            assert len((await rig.sender.receipts(topic)).missing) == is_member


async def test_many_downloads_do_not_evict_a_followers_receipt(tmp_path):
    async with a_rig(tmp_path) as rig, device(rig.hub) as lima, in_background(lima.follow_file(TOPIC, rig.path)):
        await rig.send(content(1), label="2.0")
        await reaches(rig.sender, "installed")
        (clip := tmp_path / "clip").write_bytes(b"clip")
        topics = [f"media.{number}" for number in range(55)]
        await asyncio.gather(*(rig.sender.send_file(topic, clip) for topic in topics))
        await asyncio.gather(*(lima.receive_file(topic, tmp_path / topic) for topic in topics))
        (receipt,) = (await rig.sender.receipts(TOPIC)).received
        assert receipt.installed.label == "2.0"


@pytest.mark.slow
async def test_a_leave_reaches_the_hub_that_the_device_was_at_before(tmp_path, devices, quick_leaves):
    async with two_hubs(tmp_path) as (a, b), connect(a.ticket) as sender:
        await devices.start(a, "lima")
        await devices.kill(a, "lima")
        await sender.publish(CONFIG, 1, confirm=True)
        await devices.start(b, "lima", since="last")
        await until_statuses(sender, CONFIG, lima="received")
        await devices.unsubscribe("lima")
        await until_statuses(sender, CONFIG)


@pytest.mark.parametrize("damaged", ["subscribers.json", "subscribers.journal"])
async def test_an_unreadable_list_makes_receipts_partial_until_an_administrator_accepts_that(
    tmp_path, monkeypatch, damaged
):
    monkeypatch.setattr(receipts, "RESTART_GRACE", 0)

    async def partial(hub):
        async with connect(hub.ticket) as sender:
            return (await sender.receipts(CONFIG, await sender.publish(CONFIG, 1))).partial

    async with a_hub(data=tmp_path) as hub:
        assert await partial(hub) is None
    (tmp_path / damaged).write_text("{damaged\n\n")
    async with a_hub(data=tmp_path) as hub:
        assert await partial(hub) == "forgotten"
    async with a_hub(data=tmp_path, **ADMINS) as hub, connect(hub.ticket, secret=ADMIN) as admin:
        assert await partial(hub) == "forgotten", "it outlasts the rewriting of the file"
        await admin.call("hub.forget", {"node_id": "forgotten"})
        assert await partial(hub) is None
