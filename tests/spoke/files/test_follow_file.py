"""``follow_file``: installers and their receipts, restored hubs, and slow or returning devices."""

import asyncio
import errno
import shutil
import threading
from contextlib import AsyncExitStack, nullcontext
from unittest.mock import AsyncMock

import pytest

from broker import Client, Subscription, connect, keys
from broker.admin import Admin, mark_restored
from broker.protocol.files import FileList
from broker.runtime import system
from broker.runtime.tasks import in_background
from broker.spoke.files import fetcher, receiving
from broker.spoke.files.events import EventFetcher
from tests.hub.cluster.rig import cluster_invite
from tests.hub.reports.rig import counts, devices  # noqa: F401
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, a_hub, cut, take, until
from tests.spoke.files.rig import (
    BACKUP,
    KEY,
    OLD,
    TOPIC,
    Installer,
    a_rig,
    booted,
    content,
    reaches,
    restored,
    status,
    until_status,
    use_events,
)


@pytest.mark.usefixtures("devices")
async def test_the_receipt_waits_for_the_installer_and_a_later_failure_withdraws_it(tmp_path, caplog):
    async def agree(wanted, **coverage):
        await until_status(rig.sender, wanted)
        await until(lambda: counts(rig.hub, topic=TOPIC) == coverage)

    async with a_rig(tmp_path) as rig, in_background(rig.other.follow_file(TOPIC, tmp_path / "other")):
        await rig.send(content(1))
        async with booted(rig.hub, rig.path) as installer:
            assert (await installer.started.get()).changed
            await agree("behind", received=1, behind=1)
            installer.finish()
            await agree("received", received=2)
        async with booted(rig.hub, rig.path) as installer:
            assert not (await installer.started.get()).changed
            await agree("received", received=2)
            installer.finish(succeeds=False)
            await agree("behind", received=1, behind=1)
            assert "firmware was not installed: no luck" in caplog.text
            await rig.send(content(1))  # the same content is a retry
            installer.finish()
            await agree("received", received=2)
            assert installer.started.qsize() == 1


@pytest.mark.parametrize("has_second_hub", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_no_other_subscription_of_the_key_confirms_the_file(tmp_path, has_second_hub):
    async with (
        a_rig(tmp_path, **on_redis() if has_second_hub else {}) as rig,
        a_hub(**on_redis(), join=cluster_invite(rig.hub)) if has_second_hub else nullcontext(rig.hub) as hub,
        booted(rig.hub, rig.path) as installer,
    ):
        async with connect(hub.ticket, name="lima", secret=KEY) as twin, twin.subscribe("fleet.>") as events:
            await events.settle(TIMEOUT)
            await rig.send(b"new")
            await asyncio.gather(installer.started.get(), take(events, 1))
        async with connect(rig.hub.ticket, name="lima", secret=KEY) as twin:
            await twin.receive_file(TOPIC, tmp_path / "copy")
        assert await status(rig.sender) == "behind"
        installer.finish()
        await until_status(rig.sender, "received")


@pytest.mark.slow
async def test_a_withdrawal_at_another_hub_holds_after_both_have_restarted(tmp_path):
    async with (
        a_rig(tmp_path, **on_redis(tmp_path / "a")) as rig,
        a_hub(**on_redis(tmp_path / "b"), join=cluster_invite(rig.hub)) as b,
    ):
        await rig.send(content(1))
        for hub, wanted in (rig.hub, "received"), (b, "behind"):
            async with booted(hub, rig.path) as installer:
                installer.finish(succeeds=hub is not b)
                await until_status(rig.sender, wanted)
        await rig.device.receive_file(TOPIC, rig.path)
    async with a_hub(**on_redis(tmp_path / "a")) as a, a_hub(**on_redis(tmp_path / "b")), connect(a.ticket) as operator:
        await until_status(operator, "offline")
        await until_status(operator, "received", "device")


@pytest.mark.parametrize("uses_events", [False, True])
async def test_during_an_install_the_next_file_is_read_and_the_path_stays(tmp_path, monkeypatch, uses_events):
    if uses_events:
        use_events(monkeypatch)
    monkeypatch.setattr("broker.spoke.files.events.QUEUE_EVENTS", 2)
    async with a_rig(tmp_path) as rig, booted(rig.hub, rig.path) as installer:
        await rig.send(content(1))
        await installer.started.get()
        await rig.send(content(2))
        sent = await rig.send(content(3))
        part = rig.path.with_name(".firmware.parts") / sent.sha256
        await until(lambda: part.exists() and part.stat().st_size == sent.size)
        assert rig.path.read_bytes() == content(1)
        cut(rig.hub, "lima")
        installer.finish()
        assert (await installer.started.get()).sha256 == sent.sha256


async def test_the_blocking_client_follows_until_it_is_closed(tmp_path):
    async with a_rig(tmp_path) as rig, rig.other.subscribe("installed") as events:
        await events.settle(TIMEOUT)
        sent, client = await rig.send(content(1)), Client(rig.hub.ticket, name="lima")
        follow = client.follow_file, TOPIC, rig.path, lambda file: client.publish("installed", file.sha256)
        following = asyncio.create_task(asyncio.to_thread(*follow))
        try:
            await until_status(rig.sender, "received")
        finally:
            await asyncio.to_thread(client.close)
        await following
        assert (await anext(events)).detail == sent.sha256


async def test_closing_the_blocking_client_during_an_install_ends_following_and_frees_the_path(tmp_path):
    started = threading.Event()

    async def install(_):
        started.set()
        await asyncio.Event().wait()

    async with a_rig(tmp_path) as rig:
        sent, client = await rig.send(content(1)), Client(rig.hub.ticket)
        following = asyncio.create_task(asyncio.to_thread(client.follow_file, TOPIC, rig.path, install))
        try:
            await until(started.is_set)
        finally:
            await asyncio.to_thread(client.close)
        await following
        assert (await rig.device.receive_file(TOPIC, rig.path, timeout=TIMEOUT)).sha256 == sent.sha256


async def test_the_path_is_resolved_for_each_file(tmp_path):
    link = tmp_path / "current"
    link.symlink_to(tmp_path)
    async with a_rig(tmp_path) as rig, in_background(rig.device.follow_file(TOPIC, link / "firmware")):
        for seed in range(3):
            await rig.send(content(seed))
            await until_status(rig.sender, "received", "device")
            assert (link / "firmware").read_bytes() == content(seed)
            if seed:
                (link / ".firmware.parts").rmdir()
            else:
                (tmp_path / "next").symlink_to(rig.path.parent)
                (tmp_path / "next").replace(link)


async def test_a_returning_device_downloads_only_the_newest_file(tmp_path, monkeypatch):
    async with a_rig(tmp_path) as rig, in_background(rig.device.follow_file(TOPIC, rig.path)):
        await rig.send(OLD)
        await until_status(rig.sender, "received", "device")
        with monkeypatch.context() as away:
            away.setattr(rig.device._link._dialler, "_dial", lambda _: asyncio.sleep(0))  # noqa: SLF001
            cut(rig.hub, "device")
            for seed in range(6):
                await rig.send(content(seed))
        await until(lambda: rig.path.read_bytes() == content(5))
        assert rig.device.stats().bytes_received < 2 * len(content(5))


@pytest.mark.parametrize("transfer", [shutil.copy, shutil.move])
async def test_a_follower_does_not_go_back_at_a_hub_that_lacks_its_file(tmp_path, monkeypatch, caplog, transfer):
    running = tmp_path / "running"
    async with (
        a_rig(tmp_path) as rig,
        in_background(rig.device.follow_file(TOPIC, rig.path, lambda _: transfer(rig.path, running))),
    ):
        lists = []
        for seed in (1, 2):
            await rig.send(content(seed))
            await until_status(rig.sender, "received", "device")
            lists.append(FileList.read(await rig.sender.call("hub.files", {"topic": TOPIC})))
        monkeypatch.setattr(fetcher, "list_files", AsyncMock(return_value=lists[0]))
        cut(rig.hub, "device")
        await until(lambda: "has only an older one" in caplog.text or running.read_bytes() != content(2))
        assert running.read_bytes() == content(2)


@pytest.mark.parametrize("has_installer", [False, True])
async def test_a_slow_device_skips_to_the_newest_file_and_installs_no_other(tmp_path, monkeypatch, has_installer):
    """Two newer files are sent during its download, and the hub holds them back while the queue is full."""
    use_events(monkeypatch)
    monkeypatch.setattr("broker.spoke.files.events.QUEUE_EVENTS", 1)
    monkeypatch.setattr(Subscription, "_resume_if_drained", lambda _: None)
    write, seeds = EventFetcher._write_queued, [1, 2]  # noqa: SLF001
    move, replaced, installed = system.move_into_place, [], []
    install = (lambda _: installed.append(rig.path.read_bytes()[:8])) if has_installer else None
    monkeypatch.setattr(system, "move_into_place", lambda *paths: replaced.append(paths[0].name) or move(*paths))

    async def write_slowly(receiver, events, *args):
        if seeds:
            await rig.device.call("hub.files", {"topic": TOPIC})  # the hub has now paused
            monkeypatch.setattr("broker.spoke.files.events.QUEUE_EVENTS", 100)
            while seeds:
                await rig.send(content(seeds.pop(0)))
        return await write(receiver, events, *args)

    monkeypatch.setattr(EventFetcher, "_write_queued", write_slowly)
    async with a_rig(tmp_path) as rig:
        first = await rig.send(content(0, 8))
        async with in_background(rig.device.follow_file(TOPIC, rig.path, install)):
            await until(lambda: content(2, 8) in installed if has_installer else rig.path.read_bytes() == content(2))
        assert installed == [content(2, 8)] * has_installer
        assert replaced[:-1] == ([] if has_installer else [first.sha256])  # without an installer, it finishes that
        assert rig.device.stats().bytes_received < 2 * len(content(2))


@pytest.mark.slow
async def test_after_a_restore_a_device_gets_the_backups_file_once_the_loss_is_accepted(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(receiving, "RESTORED_INTERVAL", 0.05)
    data = await restored(tmp_path)
    async with a_rig(tmp_path, data=data) as rig:
        kept = await rig.receive()
        assert (kept.size, kept.author, kept.changed, rig.path.read_bytes()) == (len(OLD), "", False, OLD)
        assert "keeps its file: the hub's store was restored" in caplog.text
        waiting = await rig.start_receiving(until_changed=True)
        await reaches(rig.sender, "kept", "device")
        async with connect(rig.hub.ticket, secret=keys.load(data / "admin.key")) as admin:
            await Admin(admin).accept_loss()
        assert f"may be older than theirs: {TOPIC}" in caplog.text
        await waiting
        assert rig.path.read_bytes() == BACKUP


@pytest.mark.slow
async def test_a_follower_that_returns_after_the_loss_was_accepted_gets_the_backups(tmp_path, monkeypatch):
    data, backup = tmp_path / "data", tmp_path / "backup"
    async with a_rig(tmp_path, data=data) as rig:
        await rig.send(content(1))
    shutil.copytree(data, backup)
    async with AsyncExitStack() as running:
        async with a_rig(tmp_path, data=data) as rig:
            device = await running.enter_async_context(connect(rig.hub.ticket, name="lima", options=FAST))
            await running.enter_async_context(in_background(device.follow_file(TOPIC, rig.path)))
            await until_status(rig.sender, "received")
            await rig.send(content(2))
            await until_status(rig.sender, "received")
            monkeypatch.setattr(device._link._dialler, "_dial", lambda _: asyncio.sleep(0))  # noqa: SLF001
        mark_restored(backup)
        async with a_hub(data=backup) as hub, connect(hub.ticket, secret=keys.load(data / "admin.key")) as admin:
            await Admin(admin).accept_loss()
            monkeypatch.undo()
            await until(lambda: rig.path.read_bytes() == content(1))


@pytest.mark.slow
@pytest.mark.usefixtures("devices")
async def test_a_receipt_in_a_backup_counts_only_when_its_device_repeats_it(tmp_path):
    """The device may have installed another file since the backup."""
    data = tmp_path / "data"

    async def boot():
        async with connect(rig.hub.ticket, name="lima", secret=KEY) as spoke:
            await spoke.receive_file(TOPIC, tmp_path / "firmware", timeout=TIMEOUT)
            await until_status(rig.sender, "received")

    async with a_rig(tmp_path, data=data) as rig:
        await rig.send(content(1))
        await boot()
    mark_restored(data)
    async with a_rig(tmp_path, data=data) as rig:
        assert await status(rig.sender) == "offline"
        await boot()
    async with a_rig(tmp_path, data=data) as rig:
        assert await status(rig.sender) == "received"


@pytest.mark.slow
async def test_a_follower_warns_at_each_restore(tmp_path, caplog):
    data = await restored(tmp_path)
    async with AsyncExitStack() as running:
        async with a_rig(tmp_path, data=data) as rig:
            device = await running.enter_async_context(connect(rig.hub.ticket, name="lima", options=FAST))
            await running.enter_async_context(in_background(device.follow_file(TOPIC, rig.path)))
            await until(lambda: "keeps its file" in caplog.text)
        backup = shutil.copytree(data, tmp_path / "backup")
        async with a_hub(data=data) as hub, connect(hub.ticket) as sender:
            (source := tmp_path / "newer").write_bytes(content(2))
            await sender.send_file(TOPIC, source)
            await until_status(sender, "received")
        mark_restored(backup)
        async with a_hub(data=backup):
            await until(lambda: caplog.text.count("keeps its file") == 2)


async def test_after_a_restore_a_query_without_restored_finds_no_file_until_one_is_sent(tmp_path):
    async with a_rig(tmp_path, data=await restored(tmp_path)) as rig:
        assert (await rig.device.call("hub.files", {"topic": TOPIC}))["transfers"] == []
        await rig.send(b"fix")
        files = await rig.device.call("hub.files", {"topic": TOPIC})
        assert [one["state"] for one in files["transfers"]] == ["finished"]


@pytest.mark.slow
async def test_the_receipt_waits_for_the_installer_although_another_subscription_has_the_pieces(tmp_path):
    installer = Installer()
    async with (
        a_hub() as hub,
        connect(hub.ticket) as spoke,
        spoke.subscribe("fleet.>"),
        in_background(spoke.follow_file(TOPIC, tmp_path / "copy", installer)),
    ):
        for _ in range(2):  # the first may be sent before the receiver has subscribed
            sent = await spoke.send_file(TOPIC, __file__)
            await installer.started.get()
            early = await spoke.receipts(TOPIC, sent.first, sent.last, timeout=0.3)
            installer.finish()
            assert await spoke.receipts(TOPIC, sent.first, sent.last, timeout=TIMEOUT)
        assert not early


@pytest.mark.slow
async def test_a_path_that_was_held_open_gets_only_the_newest_file(tmp_path, monkeypatch):
    attempts = []

    def held(part, path):
        attempts.append(part.read_bytes())
        raise system.FileInUse(errno.EACCES, "another program has it open")

    monkeypatch.setattr(receiving, "HELD_INTERVAL", 0.05)
    async with a_rig(tmp_path) as rig, booted(rig.hub, rig.path) as installer:
        with monkeypatch.context() as holding:
            holding.setattr(system, "move_into_place", held)
            await rig.send(content(1))
            await until(lambda: attempts)
            newest = await rig.send(content(2))
            await until(lambda: attempts[-1] == content(2))
            assert rig.path.read_bytes() == OLD
        assert (await installer.started.get()).sha256 == newest.sha256
