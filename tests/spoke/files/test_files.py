"""``send_file`` and ``receive_file`` against a real hub."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import errno
import hashlib
import os
import shutil
from base64 import b64encode
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from broker import Client, Spoke, connect
from broker import _gossip_ext as ext
from broker.errors import AccessDenied, CallTimeout, FileError, UsageError, ValidationFailed
from broker.protocol import files
from broker.spoke.files import fetcher
from broker.testing import in_memory
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, not_reading, until
from tests.spoke.files.rig import (
    OLD,
    STEP,
    TOPIC,
    Rig,
    a_rig,
    content,
    pieces,
    publish,
    rig,  # noqa: F401 - a fixture
)


@pytest.fixture
def quick_stall(monkeypatch):
    monkeypatch.setattr(files, "STALL_TIMEOUT", 0.5)
    monkeypatch.setattr(fetcher, "STALL_TIMEOUT", 0.0)


@pytest.mark.parametrize("size", [0, 23_040, 23_040 * 16 + 1])
async def test_a_waiting_receiver_gets_the_file_and_the_sender_a_receipt(rig, size):
    rig.path.chmod(0o750)
    data, acknowledged = content(1, size), []
    waiting = await rig.start_receiving()
    with rig.path.open("rb") as reader:
        sent = await rig.send(data, progress=lambda *done: acknowledged.append(done))
        assert await waiting == (size, hashlib.sha256(data).hexdigest(), rig.sender.node_id, True)
        assert reader.read() == OLD
    assert (rig.path.read_bytes(), rig.path.stat().st_mode & 0o777, rig.leftovers()) == (data, 0o750, [])
    assert (rig.progress[-1], acknowledged[-1]) == (size, (size, size))
    receipts = await rig.sender.receipts(TOPIC, sent.first, sent.last, timeout=TIMEOUT)
    assert (receipts.complete, [one.name for one in receipts.subscribers]) == (True, ["device"])


async def test_a_late_receiver_downloads_only_the_newest_file_and_only_once(rig):
    secret = ext.generate_secret()
    await rig.send(content(1))
    for seed in (2, 3):  # two epochs of one publisher
        async with connect(rig.hub.ticket, secret=secret) as keyed:
            await rig.send(content(seed), keyed)
    assert (await rig.receive()).changed
    assert rig.path.read_bytes() == content(3)
    sent = await rig.send(content(4))  # the oldest sequence has the newest file
    assert (await rig.receive()).changed
    assert rig.path.read_bytes() == content(4)
    assert not (await rig.receive()).changed
    assert rig.device.stats().bytes_received < 3.3 * len(content(4))
    async with connect(rig.hub.ticket, name="restored") as restored:  # it has the file without any of its events
        assert not (await restored.receive_file(TOPIC, rig.path)).changed
    receipts = await rig.sender.receipts(TOPIC, sent.first, sent.last, timeout=TIMEOUT)
    assert sorted(one.name for one in receipts.received) == ["device", "restored"]


async def test_until_changed_waits_for_another_file(rig):
    await rig.send(OLD)
    waiting = await rig.start_receiving(until_changed=True)
    again = await rig.send(OLD)
    assert await rig.sender.receipts(TOPIC, again.first, again.last, timeout=TIMEOUT)
    assert not waiting.done()
    await rig.send(content(1))
    assert (await waiting).changed


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_an_interrupted_receiver_resumes(rig, is_damaged):
    details = pieces(data := content(1))
    first = await rig.start_receiving()
    await publish(rig.sender, details[:70])
    await rig.until_received(70 * STEP)
    first.cancel()
    await asyncio.wait([first])
    assert rig.path.read_bytes() == OLD
    (part,) = filter(Path.is_file, rig.leftovers())
    part.write_bytes(b"?" * 100 if is_damaged else part.read_bytes()[:-300])  # as after a power cut
    await publish(rig.sender, details[70:])
    before = rig.device.stats().bytes_received
    await rig.receive()
    assert (rig.path.read_bytes(), rig.leftovers()) == (data, [])
    assert (rig.device.stats().bytes_received - before < len(data)) != is_damaged


@pytest.mark.slow
async def test_a_sender_that_stops_halfway_leaves_the_old_file(rig, quick_stall, caplog):
    await rig.send(OLD)
    await publish(rig.sender, pieces(content(1))[:50])
    with pytest.raises(FileError, match=r"stopped halfway .* send the file again"):
        await rig.receive()
    assert rig.path.read_bytes() == OLD

    rig.path.write_bytes(b"older still")
    assert (await rig.receive()).changed  # the newest whole file lies before the unfinished one
    assert rig.path.read_bytes() == OLD
    assert "stopped halfway" in caplog.text
    caplog.clear()

    following = await rig.start_receiving(until_changed=True)
    await until(lambda: "stopped halfway" in caplog.text)
    await rig.send(content(1), rig.other)
    await following
    assert (rig.path.read_bytes(), rig.leftovers()) == (content(1), [])


async def stall(rig, sender, data, caplog):
    """Send 80 pieces of a file to a waiting receiver, which then notices that the transfer has stalled."""
    rig.progress.clear()
    with patch.object(files, "STALL_TIMEOUT", TIMEOUT):
        await publish(sender, pieces(data)[:80])
        await rig.until_received(80 * STEP)
    await until(lambda: f"{sender.node_id[:10]} stopped halfway" in caplog.text)


@pytest.mark.slow
async def test_the_part_of_the_last_stalled_transfer_stays_and_continues(rig, quick_stall, caplog):
    waiting = await rig.start_receiving(until_changed=True)
    await stall(rig, rig.other, content(1), caplog)
    await stall(rig, rig.sender, content(2), caplog)
    assert rig.part_bytes() == 80 * STEP
    before = rig.device.stats().bytes_received
    await publish(rig.sender, pieces(content(2))[80:])
    await waiting
    assert (rig.path.read_bytes(), rig.leftovers()) == (content(2), [])
    assert rig.device.stats().bytes_received - before < 80 * STEP


@pytest.mark.slow
async def test_a_stalled_part_gives_way_to_a_file_that_needs_its_space(rig, quick_stall, caplog, monkeypatch):
    def disk_usage(path, real=shutil.disk_usage):
        return Mock(free=150 * STEP - rig.part_bytes()) if Path(path).is_relative_to(rig.path.parent) else real(path)

    waiting = await rig.start_receiving(until_changed=True)
    await stall(rig, rig.other, content(1), caplog)
    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    await stall(rig, rig.sender, content(2), caplog)
    await publish(rig.sender, pieces(content(2))[80:])
    await waiting
    assert (rig.path.read_bytes(), rig.leftovers()) == (content(2), [])


async def test_a_newer_file_ends_the_wait_for_a_sender_that_has_stopped(rig, caplog):
    waiting = await rig.start_receiving()
    await publish(rig.other, pieces(content(1))[:50])
    await rig.send(content(2))
    await waiting
    assert (rig.path.read_bytes(), rig.leftovers()) == (content(2), [])
    assert "is sending another file" not in caplog.text


@pytest.mark.slow
async def test_a_timeout_after_the_path_was_replaced_is_no_error(tmp_path):
    async with a_rig(tmp_path) as rig:
        whole = pieces(content(1))
        waiting = await rig.start_receiving(timeout=3)
        await publish(rig.sender, whole[:-1])
        await rig.until_begun(content(1))
        await publish(rig.other, pieces(content(2))[:1])
        await publish(rig.sender, whole[-1:])
        assert (await waiting).changed
        assert rig.path.read_bytes() == content(1)


async def test_of_two_senders_at_once_the_last_to_finish_wins(rig):
    early, late = pieces(content(1)), pieces(content(2))
    waiting = await rig.start_receiving()
    await asyncio.gather(publish(rig.sender, early[:-1]), publish(rig.other, late[:-2]))
    await rig.until_begun(content(1))
    await publish(rig.other, late[-2:-1])
    await publish(rig.sender, early[-1:])
    await until(lambda: rig.path.read_bytes() == content(1))
    assert not waiting.done()
    await publish(rig.other, late[-1:])
    assert (await waiting).author == rig.other.node_id
    assert (rig.path.read_bytes(), rig.leftovers()) == (content(2), [])
    await rig.sender.receive_file(TOPIC, rig.directory / "late")
    assert (rig.directory / "late").read_bytes() == content(2)


async def test_a_receiver_skips_a_file_that_it_has_not_begun_for_one_being_sent(rig):
    await rig.send(content(1))
    *most, last = pieces(content(2))
    await publish(rig.other, most)
    waiting = rig.receive()
    await rig.until_begun(content(2))
    assert rig.path.read_bytes() == OLD
    await publish(rig.other, [last])
    await waiting
    assert (rig.path.read_bytes(), rig.leftovers()) == (content(2), [])


async def test_a_sender_learns_that_another_has_overtaken_it(tmp_path):
    class Overtaken(Spoke):
        async def publish(self, *args, confirm, **options):
            published = await super().publish(*args, confirm=confirm, **options)
            if confirm:
                await rig.send(content(2))
            return published

    async with a_rig(tmp_path) as rig, (overtaken := Overtaken()).running(rig.hub.ticket):
        with pytest.raises(FileError, match="sent another file"):
            await rig.send(content(1), overtaken)


async def test_one_spoke_sends_its_files_in_turn(rig):
    await asyncio.gather(*(rig.send(content(seed, 500_000)) for seed in (1, 2)))
    await rig.receive()
    assert rig.path.read_bytes() == content(2, 500_000)


@pytest.mark.parametrize("fails", ["at once", "at the end"])
async def test_a_full_disk_leaves_the_old_file_and_gives_no_receipt(tmp_path, monkeypatch, fails):
    def no_space(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async with a_rig(tmp_path) as rig:
        if fails == "at once":
            usage = shutil.disk_usage(tmp_path)._replace(free=9)
            monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        else:
            monkeypatch.setattr(os, "fsync", no_space)
        waiting = await rig.start_receiving()
        sent = await rig.send(content(1))
        with pytest.raises(FileError, match=r"firmware cannot be replaced: (No space|.* the disk has 9 free)"):
            await waiting
        assert (rig.path.read_bytes(), rig.leftovers()) == (OLD, [])
        await rig.device.close()
        receipts = await rig.sender.receipts(TOPIC, sent.first, sent.last)
        assert [one.name for one in receipts.missing] == ["device"]


@pytest.mark.parametrize(
    ("topics", "names"),
    [
        ({"retention": {"fleet.*": {"bytes": 120_000}}}, r'the rule "fleet\.\*" = .*bytes = 120000'),
        ({"retention": {"fleet.*": {"events": 4}}}, "events = 4"),
        ({"ring_bytes": 120_000}, r"not stored.*topics\.ring_bytes"),
    ],
)
async def test_a_file_larger_than_the_topic_retains_is_not_sent(tmp_path, topics, names):
    async with a_rig(tmp_path, topics=topics) as rig:
        await rig.send(content(1, 1_000))
        with pytest.raises(FileError, match=rf"(?s)was not sent.*{names}"):
            await rig.send(content(2))
        await rig.receive()
        assert rig.path.read_bytes() == content(1, 1_000)


@pytest.mark.slow
async def test_a_late_receiver_names_the_rule_that_removed_the_start_of_the_file(tmp_path):
    async with a_rig(tmp_path, data=tmp_path / "data", topics={"retention": {TOPIC: {"events": 50}}}) as rig:
        await publish(rig.sender, pieces(content(1)))
        await until(lambda: MetricValues(rig.hub)("store_removed_total"))
        with pytest.raises(FileError, match=rf'(?s)no longer has a whole file.*the rule "{TOPIC}" = .*events = 50'):
            await rig.receive()
        assert (rig.path.read_bytes(), rig.leftovers()) == (OLD, [])


@pytest.mark.parametrize(
    "change", [{"data": b64encode(bytes(STEP)).decode()}, {"data": "not base64"}, {"sha256": "../../firmware"}]
)
async def test_a_damaged_file_is_never_installed(tmp_path, change):
    details = pieces(content(1, 5_000))
    details[2] |= change
    async with a_rig(tmp_path) as rig:
        await publish(rig.sender, details)
        with pytest.raises(FileError, match="is damaged"):
            await rig.receive()
        assert rig.path.read_bytes() == OLD


@pytest.mark.parametrize("at", [0, 499_990, 500_000], ids=["sent already", "not yet read", "appended"])
async def test_a_file_that_changes_while_it_is_sent_is_not_finished(tmp_path, at):
    class Editing(Spoke):
        async def publish(self, *args, **options):
            with source.open("r+b") as file:
                os.pwrite(file.fileno(), b"edited", at)
            return await super().publish(*args, **options)

    (source := tmp_path / "source").write_bytes(content(1, 500_000))
    os.utime(source, (0, 0))
    async with a_rig(tmp_path) as rig, (editing := Editing()).running(rig.hub.ticket):
        with pytest.raises(FileError, match="changed while it was being sent"):
            await editing.send_file(TOPIC, source)
        await editing.flush()
        found = await editing.call("hub.files", {"topic": TOPIC})
        assert [one["state"] for one in found["transfers"]] == ["sending"]


async def test_a_send_that_is_cancelled_while_its_link_stands_still_is_not_finished(tmp_path):
    class Stuck(Spoke):
        async def publish(self, *args, confirm, **options):
            if not confirm:
                return await super().publish(*args, **options)
            with not_reading(self):
                asyncio.get_running_loop().call_soon(sending.cancel)
                return await super().publish(*args, confirm=True, **options)

    async with a_rig(tmp_path) as rig, (stuck := Stuck()).running(rig.hub.ticket):
        await asyncio.wait([sending := asyncio.create_task(rig.send(content(1), stuck))])
        await stuck.flush()
        found = await stuck.call("hub.files", {"topic": TOPIC})
        assert [one["state"] for one in found["transfers"]] == ["sending"]


async def test_extended_attributes_stay_and_an_unmapped_owner_is_no_error(tmp_path, monkeypatch):
    async with a_rig(tmp_path) as rig:
        os.setxattr(rig.path, "user.label", b"kept")
        monkeypatch.setattr(os, "fchown", Mock(side_effect=OSError(errno.EINVAL, "")))
        await rig.send(content(1))
        assert (await rig.receive()).changed
        assert os.getxattr(rig.path, "user.label") == b"kept"


@pytest.mark.parametrize(
    ("method", "code", "message"),
    [("mkdir", errno.EROFS, "Read-only"), ("replace", errno.EBUSY, "mount its directory")],
)
async def test_a_mounted_path_fails_only_if_it_lacks_the_file(tmp_path, monkeypatch, method, code, message):
    async with a_rig(tmp_path) as rig:
        monkeypatch.setattr(Path, method, Mock(side_effect=OSError(code, os.strerror(code))))
        await rig.send(OLD)
        assert not (await rig.receive()).changed
        await rig.send(content(1))
        with pytest.raises(FileError, match=message):
            await rig.receive()
        monkeypatch.undo()
        assert [one.read_bytes() for one in rig.leftovers() if one.is_file()] == [content(1)] * (method == "replace")


async def test_other_events_are_skipped_and_small_frames_suffice(tmp_path):
    async with a_rig(tmp_path, limits={"max_frame_bytes": 4096}) as rig:
        await publish(rig.sender, [None])
        await rig.send(content(1))
        await publish(rig.sender, [{"size": 1}, "text"])
        await rig.receive()
        assert rig.path.read_bytes() == content(1)
        await publish(rig.sender, range(70))
        with pytest.raises(FileError, match="has other events"):
            await rig.receive()


async def test_unusable_paths_are_refused_at_once(tmp_path):
    async with a_rig(tmp_path) as rig:
        for path, message in [(tmp_path, "not a regular file"), (tmp_path / "none", "cannot be read")]:
            with pytest.raises(UsageError, match=message):
                await rig.sender.send_file(TOPIC, path)
        for path in (tmp_path, os.devnull, "/"):
            with pytest.raises(UsageError, match="not a regular file"):
                await rig.device.receive_file(TOPIC, path)
        with pytest.raises(FileError, match="No such file"):
            await rig.device.receive_file(TOPIC, tmp_path / "none" / "file")
        with pytest.raises(ValidationFailed):
            await rig.device.call("hub.files", {"topic": "fleet.*"})
        with pytest.raises(CallTimeout, match="no file of"):
            await rig.receive(timeout=0.01)
        (link := tmp_path / "link").symlink_to(rig.path)
        waiting = await rig.start_receiving()
        with pytest.raises(FileError, match="another receiver"):
            await rig.other.receive_file(TOPIC, link)
        await rig.send(content(1))
        await waiting


@pytest.mark.slow
async def test_a_receiver_goes_on_after_a_restart_of_the_hub(tmp_path):
    details, config = pieces(content(1)), {"data": tmp_path / "data"}
    sender, device = Spoke(options=FAST), Spoke(options=FAST)
    try:
        async with a_hub(**config) as hub:
            sender.start(hub.ticket)
            device.start(hub.ticket)
            rig = Rig(hub, tmp_path, sender, None, device)
            waiting = rig.receive()
            await publish(sender, details[:50])
            await rig.until_received(50 * STEP)
        async with a_hub(**config):
            await publish(sender, details[50:])
            await waiting
            assert rig.path.read_bytes() == content(1)
    finally:
        await asyncio.gather(sender.close(), device.close())


def test_the_blocking_client_needs_only_the_rights_to_the_topic(tmp_path):
    config = {"access": {"scopes": {"send": {"publish": [TOPIC]}, "receive": {"subscribe": [TOPIC]}}}}
    (source := tmp_path / "source").write_bytes(content(1))
    with (
        in_memory(config=config, scopes={"test": ["send"], "device": ["receive"]}) as sender,
        Client(sender.ticket, name="device") as device,
    ):
        sent = sender.send_file(TOPIC, source)
        assert device.receive_file(TOPIC, tmp_path / "copy", timeout=TIMEOUT).sha256 == sent.sha256
        assert sender.receipts(TOPIC, sent.first, sent.last, timeout=TIMEOUT).complete
        for denied in (
            lambda: device.send_file(TOPIC, source),
            lambda: sender.receive_file(TOPIC, tmp_path / "other"),
            lambda: device.call("hub.files", {"topic": "other"}),
        ):
            with pytest.raises(AccessDenied):
                denied()
    assert (tmp_path / "copy").read_bytes() == content(1)
