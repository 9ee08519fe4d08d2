"""Followers whose file is deleted or changed."""

import asyncio
import hashlib
import os
import shutil
import stat
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from broker.admin import Admin
from broker.errors import UsageError
from broker.protocol.files import Transfer
from broker.runtime.tasks import in_background
from broker.spoke.files import failure, paced, watch
from broker.spoke.files.receiving import receiving
from broker.spoke.files.target import Target
from tests.rig import TIMEOUT, MetricValues, until
from tests.spoke.files.rig import (
    BACKUP,
    TOPIC,
    a_rig,
    administered,
    content,
    kept_offline,
    reaches,
    restored,
    use_events,
)

DATA = content(0, 30_000)


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    monkeypatch.setattr(watch, "LOOK_INTERVAL", 0.005)
    monkeypatch.setattr(watch, "FIRST_DELAY", 0.005)


@pytest.fixture(params=["exchange", "events", "limited events"])
def options(request, monkeypatch):
    if request.param != "exchange":
        use_events(monkeypatch)
    monkeypatch.setattr(paced, "POLL_INTERVAL", 0.05)
    return {"limit_rate": "10MB"} if request.param == "limited events" else {}


@asynccontextmanager
async def following(rig, install=None, step="installed", **options):
    await rig.send(DATA)
    async with in_background(rig.device.follow_file(TOPIC, rig.path, install, **options)) as task:
        await reaches(rig.sender, step, "device")
        await looks(2)  # the first tells whether the installer has used the file up
        yield task


async def looks(count):
    """Return after the receiver has looked at its path several times."""
    with patch.object(Target, "refresh", autospec=True, side_effect=Target.refresh) as refresh:
        await until(lambda: refresh.call_count > count)


async def returns(path, data=DATA):
    await until(lambda: path.exists() and path.read_bytes() == data)


def delete_with_parts(path):
    path.with_name(".firmware.parts").rmdir()
    path.unlink()


def delete_directory(path):
    shutil.rmtree(path.parent.rename(path.parent.with_name("trash")))


async def test_a_lost_file_is_fetched_again_and_not_installed_again(tmp_path, options):
    runs = []
    async with a_rig(tmp_path) as rig, following(rig, runs.append, **options):
        for damage in Path.unlink, lambda path: path.write_bytes(b"edited"), delete_with_parts, delete_directory:
            damage(rig.path)
            await returns(rig.path)
            await reaches(rig.sender, "installed", "device")
        await rig.send(DATA)
        await until(lambda: len(runs) > 1)
        assert [one.changed for one in runs] == [True, False]


async def test_a_download_outlasts_the_deletion_of_its_directory(tmp_path, options):
    damages = [delete_directory]
    async with a_rig(tmp_path) as rig:
        await rig.send(DATA)
        options["progress"] = lambda done, size: done == size and damages and damages.pop()(rig.path)
        async with in_background(rig.device.follow_file(TOPIC, rig.path, **options)):
            await until(lambda: not damages)
            await returns(rig.path)


async def test_a_file_and_its_directory_return_as_private_as_they_were(tmp_path):
    async with a_rig(tmp_path) as rig:
        rig.path.chmod(0o600)
        rig.path.parent.chmod(0o700)
        async with following(rig):
            delete_directory(rig.path)
            await returns(rig.path)
        assert [stat.S_IMODE(one.stat().st_mode) for one in (rig.path, rig.path.parent)] == [0o600, 0o700]


def test_no_directory_is_created_where_a_volume_was_unmounted(tmp_path):
    def mounted(path, real=Path.stat, **options):
        fields = list(real(path, **options))
        fields[stat.ST_DEV] += path.is_relative_to(tmp_path)
        return os.stat_result(fields)

    (directory := tmp_path / "data").mkdir()
    target = Target(directory / "file")
    with patch.object(Path, "stat", mounted):
        target.open(to_write=True)
    shutil.rmtree(directory)
    with pytest.raises(FileNotFoundError):
        target.open(to_write=True)


async def test_an_unchanged_file_costs_no_query_and_no_hash_and_a_touched_one_only_a_hash(tmp_path, monkeypatch):
    async with a_rig(tmp_path) as rig, following(rig):
        monkeypatch.setattr(hashlib, "file_digest", digest := Mock(wraps=hashlib.file_digest))
        calls = MetricValues(rig.hub)("calls_total")
        await looks(3)
        assert digest.call_count == 0
        rig.path.touch()
        await looks(3)
        assert (digest.call_count, MetricValues(rig.hub)("calls_total")) == (1, calls)


@pytest.mark.parametrize("use", [Path.unlink, lambda path: path.write_bytes(b"unpacked"), delete_directory])
async def test_a_file_that_the_installer_has_used_up_is_not_fetched_again(tmp_path, use):
    async with a_rig(tmp_path) as rig:
        await rig.send(DATA)
        async with receiving(rig.device._runtime, TOPIC, rig.path, lambda _: use(rig.path)) as receiver:  # noqa: SLF001
            for is_first in True, False:
                received = await receiver.receive(until_changed=False, timeout=TIMEOUT, progress=None)
                assert received.changed == is_first
                assert not (rig.path.exists() and rig.path.read_bytes() == DATA)
            await reaches(rig.sender, "installed", "device")


async def test_a_file_that_keeps_vanishing_is_reported_until_it_is_fetched_or_sent_again(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "FIRST_DELAY", 600)
    async with administered(tmp_path) as rig, following(rig):
        rig.path.unlink()
        await returns(rig.path)
        rig.path.unlink()
        receipt = await reaches(rig.admin, "failed", "device")
        assert (receipt.status, rig.path.exists()) == ("behind", False)
        assert "keeps being deleted or changed" in receipt.error
        await rig.send(DATA)
        await returns(rig.path)


async def test_a_delayed_download_begins_by_itself(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "FIRST_DELAY", 0.2)
    async with a_rig(tmp_path) as rig, following(rig):
        for _ in range(2):
            rig.path.unlink()
            await returns(rig.path)


def test_the_delay_doubles_up_to_an_hour_and_ends_when_the_file_has_stayed(monkeypatch):
    monkeypatch.undo()
    clock, target = SimpleNamespace(now=0, monotonic=lambda: clock.now), SimpleNamespace(sha256="")
    file = Transfer("0" * 64, 1, 1, "author", "epoch", 1, 1, "finished")
    path = watch.PathWatch(clock, target)

    def delay(stays=0):
        path.expect(file)
        clock.now += stays
        assert (path.take_loss(), path.take_loss()) == (file, None)
        return path.until_due(file)

    assert [delay() for _ in range(10)] == [0, 30, 60, 120, 240, 480, 960, 1_920, 3_600, 3_600]
    assert [delay(3_600), delay(10)] == [0, 20]


async def test_the_receipt_is_withdrawn_although_the_hub_has_purged_the_file(tmp_path):
    async with administered(tmp_path, data=tmp_path / "data") as rig, following(rig):
        await Admin(rig.admin).purge(TOPIC)
        rig.path.unlink()
        assert (await reaches(rig.admin, "unavailable", "device")).status == "behind"


async def test_a_device_that_loses_its_file_while_offline_does_not_repeat_its_receipt(tmp_path, caplog):
    async with a_rig(tmp_path) as rig, following(rig):
        reporter = rig.device._runtime.reporter  # noqa: SLF001
        with patch.object(reporter, "report_file", wraps=reporter.report_file) as report:
            async with kept_offline(rig.hub, rig.device, "device"):
                rig.path.unlink()
                await until(lambda: "was deleted or changed" in caplog.text)
            await returns(rig.path)
        assert report.call_args_list[0].args[0].step == "downloading"


async def test_a_directory_in_place_of_the_file_is_a_failure(tmp_path):
    async with a_rig(tmp_path) as rig, following(rig) as follower:
        rig.path.unlink()
        rig.path.mkdir()
        with pytest.raises(UsageError, match="not a regular file"):
            await asyncio.wait_for(follower, TIMEOUT)
        await reaches(rig.sender, "failed", "device")


async def test_fetching_a_file_again_does_not_hide_that_its_installer_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0)
    install = Mock(side_effect=OSError)
    async with a_rig(tmp_path) as rig, following(rig, install, "failed"):
        reporter = rig.device._runtime.reporter  # noqa: SLF001
        with patch.object(reporter, "report_file", wraps=reporter.report_file) as report:
            rig.path.unlink()
            await returns(rig.path)
            await looks(2)
        assert (report.call_count, install.call_count) == (0, 1)


async def test_a_restored_hubs_own_file_is_put_back(tmp_path):
    async with a_rig(tmp_path, data=await restored(tmp_path)) as rig:
        rig.path.write_bytes(BACKUP)
        async with in_background(rig.device.follow_file(TOPIC, rig.path)):
            await reaches(rig.sender, "installed", "device")
            rig.path.write_bytes(b"edited")
            await returns(rig.path, BACKUP)
