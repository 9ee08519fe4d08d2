"""The step, share, installed version and error in the receipts of files."""

import asyncio
import os
import shutil
import subprocess
import sys
import time

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.admin import Admin
from broker.errors import FileError, UsageError
from broker.runtime.tasks import in_background
from broker.spoke.files import failure, receiving, status
from tests.cli import processes
from tests.cli.rig import on_terminal
from tests.hub.cluster.rig import cluster_invite
from tests.hub.reports.rig import counts, devices, series  # noqa: F401
from tests.hub.reports.steps_rig import boot
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, cut, until
from tests.spoke.files.rig import (
    ADMINS,
    KEY,
    TOPIC,
    a_rig,
    administered,
    booted,
    content,
    pieces,
    publish,
    reaches,
    restored,
    use_events,
)

pytestmark = pytest.mark.usefixtures("devices")

NO_LUCK = "ExecutionFailed: no luck"


@pytest.fixture(autouse=True)
def quick_reports(monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0.02)
    monkeypatch.setattr(status, "PROGRESS_INTERVAL", 0.02)


def steps(hub):
    return {one.labels["step"]: one.value for one in series("steps", hub) if one.value}


async def test_a_failure_and_a_rollback(tmp_path):
    async with (
        administered(tmp_path) as rig,
        in_background(rig.other.follow_file(TOPIC, tmp_path / "other")),
        booted(rig.hub, rig.path) as installer,
    ):
        began = time.time()
        sent = await rig.send(content(1), label="one")
        running = await reaches(rig.admin, "installing")
        assert (running.downloaded, running.installed) == (1, None)
        installer.finish()
        first = (await reaches(rig.admin, "installed")).installed
        assert (first.sha256, first.label) == (sent.sha256, "one")
        assert began - 1 < first.sent_at < time.time() + 1

        await rig.send(content(2), label="two")
        installer.finish(succeeds=False)
        failed = await reaches(rig.admin, "failed")
        assert (failed.status, failed.installed, failed.error) == ("behind", first, NO_LUCK)
        await until(lambda: steps(rig.hub) == {"installed": 1, "failed": 1})

        await rig.send(content(1), label="one again")
        assert (await reaches(rig.admin, "installing")).error is None
        installer.finish()
        assert (await reaches(rig.admin, "installed")).installed.label == "one again"
        await until(lambda: steps(rig.hub) == {"installed": 2})


async def test_the_version_outlasts_restarts_and_retention_and_the_error_only_its_send(tmp_path):
    config = {"data": tmp_path / "data", "topics": {"retention": {TOPIC: {"events": 6}}}}
    async with administered(tmp_path, **config) as rig:
        await rig.send(content(1), label="one")
        first = (await boot(rig.hub, rig.path, rig.admin, succeeds=True)).installed
        await rig.send(content(2))
        await boot(rig.hub, rig.path, rig.admin, succeeds=False)
    async with administered(tmp_path, **config) as rig:
        failed = await reaches(rig.admin, "failed")
        assert (failed.status, failed.installed, failed.error) == ("offline", first, NO_LUCK)
        await rig.send(content(3))
        waiting = await reaches(rig.admin, "waiting")
        assert (waiting.installed, waiting.error) == (first, None)
        await boot(rig.hub, rig.path, rig.admin, succeeds=True)
        fallen_back = await boot(rig.hub, rig.path, rig.admin, succeeds=False)
        assert fallen_back.installed is None


async def test_in_a_cluster_the_version_follows_the_device_and_only_administrators_see_the_error(tmp_path):
    async with (
        administered(tmp_path, **on_redis()) as rig,
        a_hub(**on_redis(), join=cluster_invite(rig.hub), **ADMINS) as far,
    ):
        for seed, hub in enumerate([rig.hub, far]):
            await rig.send(content(seed), label=f"v{seed}")
            await boot(hub, rig.path, rig.admin, succeeds=True)
        for seed, hub in enumerate([rig.hub, far], 2):
            sent = await rig.send(content(seed))
            failed = await boot(hub, rig.path, rig.admin, succeeds=False)
            assert (failed.installed.label, failed.error) == ("v1", NO_LUCK)
            query = {"topic": TOPIC, "epoch": sent.last.epoch, "seq": sent.last.seq, "details": True, "errors": True}
            output = await rig.sender.call("hub.receipts", query)
            assert output["rows"][0]["step"] == "failed"
            assert "luck" not in str(output)


async def step_since(spoke, newest):
    query = {"topic": TOPIC, "author": newest.author, "epoch": newest.epoch, "seq": newest.first, "last": newest.last}
    (row,) = (await spoke.call("hub.receipts", query))["rows"]
    return row["step_since"]


@pytest.mark.slow
async def test_the_start_of_a_step_outlasts_a_reconnect_a_restart_and_a_move(tmp_path):
    async with administered(tmp_path, **on_redis(tmp_path / "data")) as rig:
        await rig.send(content(1))
        newest = (await rig.sender.receipts(TOPIC)).newest
        async with booted(rig.hub, rig.path) as installer:
            await reaches(rig.admin, "installing")
            began = await step_since(rig.admin, newest)
            installer.finish(succeeds=False)
            await reaches(rig.admin, "failed")
            failed_at = await step_since(rig.admin, newest)
            assert time.time() - TIMEOUT < began < failed_at
            cut(rig.hub, "lima")
            await until(lambda: rig.hub.router.receipts.file_receipts(ext.node_id(KEY))[0].at > failed_at)
            assert await step_since(rig.admin, newest) == failed_at
    async with (
        administered(tmp_path, **on_redis(tmp_path / "data")) as rig,
        a_hub(**on_redis(), join=cluster_invite(rig.hub)) as far,
    ):
        assert await step_since(rig.admin, newest) == failed_at
        await boot(far, rig.path, rig.admin, succeeds=False)
        assert await step_since(rig.admin, newest) == failed_at
        await rig.send(content(2))
        assert await step_since(rig.admin, (await rig.sender.receipts(TOPIC)).newest) is None


async def test_a_hub_learns_the_version_of_a_device_that_has_moved_to_it(tmp_path):
    async with administered(tmp_path, **on_redis()) as rig, a_hub(**on_redis(), join=cluster_invite(rig.hub)) as far:
        await rig.send(content(1), label="one")
        await boot(far, rig.path, rig.admin, succeeds=True)
        await rig.send(content(2))
        async with booted(rig.hub, rig.path) as installer:
            await installer.started.get()
            await until(lambda: any(one.installed for one in rig.hub.router.receipts.file_receipts(ext.node_id(KEY))))


@pytest.mark.parametrize("by_events", [False, True])
async def test_progress_is_shown_and_not_saved(tmp_path, monkeypatch, by_events):
    if by_events:
        use_events(monkeypatch)
    async with administered(tmp_path, data=tmp_path / "data") as rig:
        await rig.send(content(1, 2_000_000))
        async with in_background(rig.device.follow_file(TOPIC, rig.path, limit_rate="500kB")):
            early = await reaches(rig.sender, "downloading", "device", lambda one: one.downloaded > 0)
            saves = []
            monkeypatch.setattr(rig.hub.router.receipts, "schedule_save", saves.append)
            await reaches(rig.sender, "downloading", "device", lambda one: early.downloaded < one.downloaded < 1)
            assert by_events or not saves  # as events, a limited receiver also changes its subscription


@pytest.mark.parametrize("by_events", [False, True])
async def test_a_full_disk_has_its_line(tmp_path, monkeypatch, by_events):
    if by_events:
        use_events(monkeypatch)
    async with administered(tmp_path) as rig:
        await rig.send(content(1), label="one")
        following = asyncio.create_task(rig.device.follow_file(TOPIC, rig.path))
        await reaches(rig.admin, "installed", "device")
        usage = shutil.disk_usage(tmp_path)._replace(free=9)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        *most, last = pieces(content(2))
        await publish(rig.sender, most)
        with pytest.raises(FileError):
            await following
        await rig.device.close()
        await publish(rig.sender, [last])
        failed = await reaches(rig.admin, "failed", "device")
        assert "the disk has 9 free" in failed.error
        assert failed.installed.label == "one"


async def test_a_file_that_is_not_retained_is_unavailable(tmp_path, caplog):
    async with administered(tmp_path, topics={"ring_events": 16}) as rig:
        await publish(rig.sender, pieces(content(1)))
        async with booted(rig.hub, rig.path):
            await reaches(rig.admin, "unavailable", where=lambda one: one.error.endswith("send the file again"))
            assert "topics.ring_bytes" in caplog.text
            assert "Send it again" in (await reaches(rig.sender, "unavailable")).error


async def shown(hub):
    """Return the exit status and the words of `broker receipts` on the terminal of somebody who is no administrator."""
    status, text = await asyncio.to_thread(on_terminal, "receipts", hub.ticket, TOPIC, env=processes.environment())
    return status, " ".join(text.split())


@pytest.mark.slow
async def test_a_purged_file_is_unavailable_to_those_that_lack_it(tmp_path):
    async with (
        administered(tmp_path, data=tmp_path / "data") as rig,
        in_background(rig.other.follow_file(TOPIC, tmp_path / "other")),
        in_background(rig.device.follow_file(TOPIC, tmp_path / "broken", lambda _: sys.exit(1))),
    ):
        await rig.send(content(1))
        await boot(rig.hub, rig.path, rig.admin, succeeds=False)
        await rig.send(content(2))
        await reaches(rig.admin, "failed", "device")
        await until(lambda: steps(rig.hub) == {"installed": 1, "failed": 1, "waiting": 1})
        assert not (await rig.sender.receipts(TOPIC)).newest.is_deleted

        await Admin(rig.admin).purge(TOPIC)
        await until(lambda: steps(rig.hub) == {"installed": 1, "failed": 1, "unavailable": 1})
        assert (await rig.sender.receipts(TOPIC)).newest.is_deleted
        assert (await reaches(rig.sender, "unavailable")).status == "offline"
        status, text = await shown(rig.hub)
        assert status == 1
        assert "(deleted at the hub)" in text
        assert text.count("Send it again") == 1

        await rig.send(content(2))
        assert (await reaches(rig.sender, "waiting")).error is None
        await until(lambda: steps(rig.hub) == {"installed": 1, "failed": 1, "waiting": 1})
        await Admin(rig.admin).purge(TOPIC)
    async with administered(tmp_path, data=tmp_path / "data") as rig:
        assert (await rig.sender.receipts(TOPIC)).newest.is_deleted
        await reaches(rig.sender, "unavailable")
        await rig.device.call("hub.files", {"topic": TOPIC})  # as a receiver does when it returns
        assert (await reaches(rig.sender, "installed", "other")).installed
        assert "installed" in (await shown(rig.hub))[1]


@pytest.mark.slow
async def test_the_error_of_a_download_that_a_purge_has_ended_is_whole(tmp_path):
    async with administered(tmp_path, data=tmp_path / "data") as rig:
        await rig.send(os.urandom(2_000_000))
        async with in_background(rig.device.follow_file(TOPIC, rig.path, limit_rate=100_000)):
            await reaches(rig.admin, "downloading", "device")
            await Admin(rig.admin).purge(TOPIC)
            receipt = await reaches(rig.admin, "unavailable", "device", lambda one: "whole file" in one.error)
        assert receipt.error.endswith("is unchanged; send the file again")


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["send", "accept"])
@pytest.mark.usefixtures("no_wait_for_witnesses")
async def test_after_a_restore_a_device_that_keeps_its_file_has_not_failed(tmp_path, monkeypatch, remedy):
    monkeypatch.setattr(receiving, "RESTORED_INTERVAL", 0.05)
    async with (
        administered(tmp_path, data=await restored(tmp_path)) as rig,
        in_background(rig.other.follow_file(TOPIC, tmp_path / "other")),
        booted(rig.hub, rig.path) as installer,
    ):
        kept = await reaches(rig.sender, "kept")
        assert kept.status == "behind"
        assert "restore" in kept.error
        await until(lambda: steps(rig.hub) == {"kept": 2})
        if remedy == "send":
            await rig.send(content(1))
        else:
            _, text = await shown(rig.hub)
            assert "--accept-loss" in text
            assert "failed" not in text
            await Admin(rig.admin).accept_loss()
        installer.finish()
        assert (await reaches(rig.sender, "installed")).error is None


def holds_a_failure_back(hub):
    receipts = hub.router.receipts.file_receipts(ext.node_id(KEY))
    return any(one.step == "installing" and not one.is_installing for one in receipts)


async def test_a_guessed_reboot_is_a_failure_if_the_device_stays_away(tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 1_000)
    monkeypatch.setattr("broker.hub.reports.coverage.SEARCH_INTERVAL", 0.02)
    async with (
        administered(tmp_path) as rig,
        in_background(rig.device.follow_file(TOPIC, tmp_path / "announced", lambda _: sys.exit(75))),
    ):
        await rig.send(content(1))
        async with booted(rig.hub, rig.path) as installer:
            installer.finish(succeeds=False)
            await until(lambda: holds_a_failure_back(rig.hub))
        await until(lambda: counts(rig.hub, topic=TOPIC) == {"behind": 1, "offline": 1})
        await until(lambda: steps(rig.hub) == {"rebooting": 2})
        monkeypatch.setattr("broker.protocol.reports.files.REBOOT_SECONDS", 0)
        assert (await reaches(rig.admin, "failed")).error == NO_LUCK
        await until(lambda: steps(rig.hub) == {"rebooting": 1, "failed": 1})


async def test_a_reboot_is_no_failure_unless_it_does_not_happen(tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 1_000)
    async with administered(tmp_path) as rig:
        await rig.send(content(1))
        async with in_background(rig.device.follow_file(TOPIC, rig.path, lambda _: sys.exit(75))):
            assert (await reaches(rig.admin, "rebooting", "device")).status == "behind"
        monkeypatch.setattr(failure, "REBOOT_SECONDS", 0.02)
        command = "sh", "-c", "exit 75"
        async with in_background(rig.device.follow_file(TOPIC, rig.path, lambda _: subprocess.check_call(command))):
            assert (await reaches(rig.admin, "failed", "device")).error == "sh ended with status 75"

        async with booted(rig.hub, rig.path) as installer:  # this one does not announce its reboot
            installer.finish(succeeds=False)
            await until(lambda: holds_a_failure_back(rig.hub))
        await reaches(rig.admin, "rebooting")
        async with booted(rig.hub, rig.path) as installer:
            await installer.started.get()
            assert (await reaches(rig.admin, "installing")).error is None


async def test_an_error_is_one_short_printable_line_and_another_path_does_not_hide_it(tmp_path, caplog):
    caplog.set_level("CRITICAL", "broker.spoke")  # xdist cannot pass on a log with a surrogate

    def install(_):
        raise ValueError("a\r\nb \x1b[2J \udc80" + "x" * 2_000_000 + ": disk full")

    async with administered(tmp_path) as rig, in_background(rig.device.follow_file(TOPIC, rig.path, install)):
        await rig.send(content(1))
        error = (await reaches(rig.admin, "failed", "device")).error
        assert error == r"ValueError: a b \x1b[2J \udc80".ljust(120, "x") + "…" + ": disk full".rjust(179, "x")
        installed = []
        async with in_background(rig.device.follow_file(TOPIC, tmp_path / "second", installed.append)):
            await until(lambda: installed)
            assert (await reaches(rig.admin, "failed", "device")).error == error


@pytest.mark.parametrize(("install", "limit_rate"), [(print, None), (print, "1MB"), (None, None)])
async def test_a_rollout_waits_for_a_device_that_cannot_open_its_path(tmp_path, install, limit_rate):
    async def start():
        with pytest.raises(FileError, match="cannot be replaced"):
            await rig.device.follow_file(TOPIC, tmp_path / "unmounted/file", install, limit_rate=limit_rate)

    async with administered(tmp_path) as rig:
        await start()
        await rig.send(content(1))
        assert (await reaches(rig.admin, "waiting", "device")).status == "behind"
        await start()
        assert "cannot be replaced" in (await reaches(rig.admin, "failed", "device")).error


async def test_a_second_start_on_one_path_leaves_the_receipt_alone(tmp_path):
    async with administered(tmp_path) as rig, booted(rig.hub, rig.path) as installer:
        await rig.send(content(1))
        installer.finish(succeeds=True)
        await reaches(rig.admin, "installed")
        async with connect(rig.hub.ticket, name="lima", secret=KEY, options=FAST) as second:
            with pytest.raises(FileError, match="already writing"):
                await second.follow_file(TOPIC, rig.path, print)
            assert (await second.receipts(TOPIC)).complete


async def test_a_copy_without_the_installer_confirms_nothing_and_names_the_remedy(tmp_path):
    async with administered(tmp_path) as rig:
        await rig.send(content(1))
        await boot(rig.hub, rig.path, rig.admin, succeeds=True)
        await rig.send(content(2))
        async with connect(rig.hub.ticket, name="lima", secret=KEY, options=FAST) as moved:
            await moved.receive_file(TOPIC, tmp_path / "moved")
            copied = await reaches(rig.sender, "copied")
            assert copied.status in ("behind", "offline")
            assert "--topic TOPIC" in copied.error
        await boot(rig.hub, tmp_path / "moved", rig.admin, succeeds=True)


async def test_a_bad_label_is_refused_by_the_sender_and_ignored_by_others(tmp_path):
    async with a_rig(tmp_path) as rig:
        for label in ("", "x" * 65, "a\nb", 2):
            with pytest.raises(UsageError, match="a label must be"):
                await rig.send(b"file", label=label)
        await publish(rig.sender, [one | {"label": "\x1b[2J", "sent_at": 1e300} for one in pieces(b"file")])
        await rig.receive()
        version = (await reaches(rig.sender, "installed", "device")).installed
        assert version.label is None
        assert version.sent_at < time.time() + 1


async def test_a_sender_does_not_wait_for_itself_unless_it_follows(tmp_path):
    async with (
        a_rig(tmp_path) as rig,
        in_background(rig.device.follow_file(TOPIC, rig.path)),
        in_background(rig.other.follow_file(TOPIC, tmp_path / "other")),
    ):
        await rig.send(content(1))
        await rig.sender.receive_file(TOPIC, tmp_path / "current")
        assert len((await rig.sender.receipts(TOPIC, timeout=TIMEOUT)).received) == 3
        await rig.send(content(2))
        await until(lambda: counts(rig.hub, topic=TOPIC) == {"received": 2})
        await rig.sender.close()
        await rig.send(content(3), rig.other)
        receipts = await rig.other.receipts(TOPIC, timeout=TIMEOUT)
        assert receipts.complete
        assert {one.name for one in receipts.received} == {"device", "other"}


async def test_a_client_that_names_no_version_does_not_keep_the_one_that_it_has_replaced(tmp_path):
    async with administered(tmp_path) as rig:
        await rig.send(content(1), label="one")
        await boot(rig.hub, rig.path, rig.admin, succeeds=True)
        sent = await rig.send(content(2), label="two")
        async with a_peer(rig.hub.ticket, hello=False, secret=KEY) as peer:
            capabilities = ["reports/1", "file.receipts/1"]
            peer.send("hub.register", {"name": "lima", "operations": [], "capabilities": capabilities})
            peer.send("__subscribe", {"topics": [TOPIC]})
            send = {"author": rig.sender.node_id, "epoch": sent.last.epoch, "first": sent.first.seq}
            receipt = {"topic": TOPIC, "receiver": "r", "has_installer": True, "is_installed": True}
            peer.send("topic.file", receipt | send | {"last": sent.last.seq})
            assert (await reaches(rig.admin, "installed")).installed.label == "two"
            await rig.send(content(3))
            assert (await reaches(rig.admin, "waiting")).installed is None


async def test_a_caller_that_does_not_heed_a_restore_is_not_told_of_the_file(tmp_path):
    async with administered(tmp_path, data=await restored(tmp_path)) as rig:
        query = {"topic": TOPIC, "positions": True}
        assert len((await rig.sender.call("hub.files", query | {"restored": True}))["transfers"]) == 1
        assert (await rig.sender.call("hub.files", query))["transfers"] == []
        await Admin(rig.admin).accept_loss()
        assert len((await rig.sender.call("hub.files", query))["transfers"]) == 1
