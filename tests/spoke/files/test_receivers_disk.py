"""A receiver checks its disk before a download, and hashes a file while it writes it."""

import errno
import hashlib
import os
import shutil
from unittest.mock import Mock

import pytest

from broker.errors import FileError
from broker.runtime import system
from broker.spoke.files import target
from tests.rig import TIMEOUT, MetricValues, until
from tests.spoke.files.rig import OLD, TOPIC, a_rig, content, pieces, publish, use_events

DATA = content(1)


@pytest.fixture
async def rig(tmp_path):
    async with a_rig(tmp_path, data=tmp_path / "data") as rig:
        yield rig


@pytest.fixture
def read_for_hashes(monkeypatch):
    """Return the sizes of the files that the receiver reads only to hash them."""
    sizes = []

    def file_digest(file, name):
        sizes.append(os.fstat(file.fileno()).st_size)
        return hashlib.file_digest(file, name)

    monkeypatch.setattr(target, "hashlib", Mock(sha256=hashlib.sha256, file_digest=file_digest))
    return sizes


@pytest.mark.parametrize("way", ["exchange", "events", "paced"])
@pytest.mark.parametrize("disk", ["full", "read-only"])
async def test_a_device_that_cannot_store_a_file_downloads_none_of_it(rig, monkeypatch, way, disk):
    await rig.send(DATA)
    if way != "exchange":
        use_events(monkeypatch)
    if disk == "full":
        monkeypatch.setattr(target, "shutil", Mock(disk_usage=lambda _: Mock(free=len(DATA) - 1)))
    else:
        error = OSError(errno.EROFS, os.strerror(errno.EROFS))
        monkeypatch.setattr(target, "tempfile", Mock(TemporaryFile=Mock(side_effect=error)))
    with pytest.raises(FileError, match="has 99999 free" if disk == "full" else "(?i)read-only"):
        await rig.receive(limit_rate="10MB" if way == "paced" else None)
    assert (MetricValues(rig.hub)("file_pieces_total", kind="file"), rig.device.counts()["received"]) == (0, 0)
    assert (rig.path.read_bytes(), rig.progress) == (OLD, [])


async def test_what_has_arrived_of_a_file_counts_as_room_for_it(rig, monkeypatch):
    await rig.send(DATA)
    part = rig.path.with_name(".firmware.parts") / hashlib.sha256(DATA).hexdigest()
    part.parent.mkdir(mode=0o700)
    part.write_bytes(DATA[:70_000])
    usage = shutil.disk_usage(part)._replace(free=30_000)
    monkeypatch.setattr(target, "shutil", Mock(disk_usage=lambda _: usage))
    await rig.receive()
    assert rig.path.read_bytes() == DATA


async def test_a_whole_file_and_the_result_of_a_patch_are_each_hashed_once(rig, read_for_hashes):
    changed = DATA[:50_000] + b"changed" + DATA[50_000:]
    for data in DATA, changed:
        await rig.send(data)
        await rig.receive()
        assert rig.path.read_bytes() == data
    assert MetricValues(rig.hub)("file_pieces_total", kind="patch")
    assert read_for_hashes == [len(OLD), len(DATA), len(DATA), len(changed)]  # at each run, the path and the part


async def test_a_part_that_something_else_has_changed_never_replaces_the_path(rig, monkeypatch):
    """The time of a change shows nothing if it is as coarse as on FAT, or if the receiver writes at the same moment."""
    monkeypatch.setattr(system, "changed_at", lambda _: 0)
    seen = []
    await publish(rig.sender, pieces(DATA)[:50])
    receiving = rig.receive()
    await until(lambda: rig.part_bytes() == 50_000)
    part = next(one for one in rig.leftovers() if one.is_file())
    part.write_bytes(bytes(50_000))
    await publish(rig.sender, pieces(DATA)[50:])
    await until(lambda: seen.append(rig.path.read_bytes()) or receiving.done())
    assert set(seen) - {OLD} == {DATA}


@pytest.mark.parametrize("owns_parent", [True, False])
async def test_the_parts_may_belong_to_the_owner_of_their_parent(rig, monkeypatch, owns_parent):
    """FAT and CIFS give all files one owner."""
    await rig.send(DATA)
    stat = os.stat

    def stat_with_another_parent(path, **options):
        return Mock(st_uid=-1) if path == ".." else stat(path, **options)

    monkeypatch.setattr(os, "geteuid", lambda: rig.path.stat().st_uid + 1)
    if owns_parent:
        await rig.device.receive_file(TOPIC, rig.path, timeout=TIMEOUT)
    else:
        monkeypatch.setattr(os, "stat", stat_with_another_parent)
        with pytest.raises(FileError, match="belongs to another user"):
            await rig.device.receive_file(TOPIC, rig.path, timeout=TIMEOUT)
    assert rig.path.read_bytes() == (DATA if owns_parent else OLD)
