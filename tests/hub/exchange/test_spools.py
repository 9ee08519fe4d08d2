"""The hub serves a file and its patches without reading its store, and never depends on the spools that allow this."""

import errno
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest

from broker import connect, keys
from broker.admin import Admin
from broker.hub.exchange import file_spools, followers, sources, spool
from broker.hub.files import FileSearch
from broker.runtime.tasks import cancel_and_wait
from tests.rig import FAST, MetricValues, until
from tests.spoke.files.exchange_rig import CHANGED, COUNT, DATA, a_fleet
from tests.spoke.files.rig import STEP, TOPIC, content, pieces, publish

ALONE = replace(FAST, gossip=False)


@pytest.fixture(autouse=True)
def reads(monkeypatch):
    """Make the file count as large, and return the list of the pieces that the hub reads from its store."""
    monkeypatch.setattr(file_spools, "MIN_SPOOLED_BYTES", 0)
    monkeypatch.setattr(sources, "CACHE_BYTES", 25 * STEP)
    monkeypatch.setattr(spool, "CHECK_INTERVAL", 0.01)
    indexes = []
    read_pieces = FileSearch.read_pieces

    def counted(files, topic, transfer, wanted, *others):
        indexes.extend(wanted)
        read_pieces(files, topic, transfer, wanted, *others)

    monkeypatch.setattr(FileSearch, "read_pieces", counted)
    return indexes


@pytest.fixture
async def fleet(tmp_path):
    async with a_fleet(tmp_path) as fleet:
        yield fleet


async def upload(fleet, data, part=slice(None)):
    """Send a file after asking for the topic's files, as a sender does."""
    await fleet.sender.call("hub.files", {"topic": TOPIC})
    await fleet.send(data, part)


async def until_spooled(fleet, *files):
    await until(lambda: spooled(fleet) == pytest.approx(sum(map(len, files)), rel=0.02))


async def patch(fleet, old, new):
    device = await fleet.add(old, options=ALONE)
    await until(lambda: device.has(new))
    await cancel_and_wait(device.task)
    assert device.pieces("received") < COUNT / 2


def spooled(fleet):
    return MetricValues(fleet.hub)("file_spool_bytes")


async def download(fleet, options=ALONE):
    device = await fleet.add(options=options)
    await until(lambda: device.has(DATA))
    assert device.pieces("received") == COUNT
    return device


async def test_an_uploaded_file_and_its_patch_need_no_read_from_the_store(fleet, reads):
    await upload(fleet, DATA)
    await until_spooled(fleet, DATA)
    await cancel_and_wait((await download(fleet)).task)
    await upload(fleet, CHANGED)
    await patch(fleet, DATA, CHANGED)
    assert reads == []


async def test_equal_pieces_in_a_row_come_out_of_a_spool_unchanged(fleet, reads):
    old = DATA[:20_000] + bytes(30_500) + DATA[20_000:60_000] + bytes(10_500)
    new = old[:30_000] + b"changed" + old[30_000:]
    device = await fleet.add(options=ALONE)
    for data in old, new:
        await upload(fleet, data)
        await fleet.until_installed(data)
    assert (fleet.sent("patch") > 0, device.spoke.counts()["received"], reads) == (True, 0, [])


async def test_a_restarted_hub_reads_the_store_once_for_receivers_that_come_one_after_the_other(tmp_path, reads):
    async with a_fleet(tmp_path) as fleet:
        await upload(fleet, DATA)
    (tmp_path / "later").mkdir()
    async with a_fleet(tmp_path / "later", data=tmp_path / "data") as fleet:
        for _ in range(3):
            await cancel_and_wait((await download(fleet)).task)
        assert reads == list(range(COUNT))
        await until_spooled(fleet, DATA)


async def test_the_first_receiver_completes_a_spool_that_fell_behind(fleet, reads, monkeypatch):
    await upload(fleet, DATA, slice(30))
    with monkeypatch.context() as slow_disk:
        slow_disk.setattr(file_spools, "MAX_WAITING_BYTES", 0)
        await upload(fleet, DATA, slice(30, 50))
    await upload(fleet, DATA, slice(50, None))
    await cancel_and_wait((await download(fleet)).task)
    await download(fleet)
    assert reads == list(range(30, COUNT))


async def test_a_spool_takes_no_pieces_after_some_that_it_could_not_write(fleet, reads, monkeypatch):
    await upload(fleet, DATA, slice(30))
    await until_spooled(fleet, DATA[:30_000])
    with monkeypatch.context() as failing_disk:
        failing_disk.setattr(spool.Spool, "append", append := Mock(return_value=False))
        await upload(fleet, DATA, slice(30, 50))
        await until(lambda: append.called)
    await upload(fleet, DATA, slice(50, None))
    await download(fleet)
    assert 30 in reads
    assert 0 not in reads


async def test_a_wrong_piece_is_not_spooled(fleet):
    details = pieces(DATA)
    details[40]["data"] = details[40]["data"][:-8]
    await upload(fleet, DATA, slice(40))
    await publish(fleet.sender, details[40:])
    await upload(fleet, DATA)
    await download(fleet)
    await until_spooled(fleet, DATA[:40_000], DATA)


@pytest.mark.parametrize("limit", ["bytes", "number"])
async def test_the_spool_that_was_used_longest_ago_makes_room(tmp_path, reads, monkeypatch, limit):
    if limit == "bytes":
        monkeypatch.setattr(followers, "SPOOLS_SHARE", 0.025)
    else:
        monkeypatch.setattr(spool, "MAX_DISK_SPOOLS", 2)
    async with a_fleet(tmp_path, store={"bytes": 100 * len(DATA)}) as fleet:
        for data in content(3), content(4), DATA:
            await upload(fleet, data)
        await cancel_and_wait((await download(fleet)).task)
        await until_spooled(fleet, DATA, DATA)
        assert reads == []


async def test_a_patch_displaces_the_spools_from_which_it_is_made(fleet, monkeypatch):
    for data in DATA, CHANGED:
        await upload(fleet, data)
    await until_spooled(fleet, DATA, CHANGED)
    usage = shutil.disk_usage(fleet.directory)
    room = fleet.hub.config.store.free_bytes + spool.DISK_MARGIN + spooled(fleet) + 5 * STEP
    spools = fleet.hub.router.store.retention.cached_bytes
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=room - spools()))
    await patch(fleet, DATA, CHANGED)
    assert spooled(fleet) < 1.5 * len(DATA)


async def test_a_patch_goes_on_from_the_store_if_a_spool_is_lost(fleet, reads, monkeypatch):
    for data in DATA, CHANGED:
        await upload(fleet, data)
    await until_spooled(fleet, DATA, CHANGED)
    unpack = Mock(unpack_pieces=lambda *_: None)
    monkeypatch.setattr(spool, "ext", unpack)
    await patch(fleet, DATA, CHANGED)
    assert set(reads) == set(range(105))


@pytest.mark.parametrize("is_cached", [True, False])
async def test_a_hub_without_a_data_directory_reads_a_file_again_only_if_it_exceeds_the_cache(
    tmp_path, reads, monkeypatch, is_cached
):
    if is_cached:
        monkeypatch.setattr(sources, "CACHE_BYTES", 2 * len(DATA))
    async with a_fleet(tmp_path, data=None) as fleet:
        await fleet.send(DATA)
        await download(fleet)
        reads.clear()
        await download(fleet)
        assert (reads == []) == is_cached
        assert spooled(fleet) == 0


async def test_the_store_has_the_pieces_beyond_the_limit_of_the_spools(tmp_path, monkeypatch):
    monkeypatch.setattr(followers, "SPOOLS_SHARE", 0.007)
    async with a_fleet(tmp_path, store={"bytes": 100 * len(DATA)}) as fleet:
        await upload(fleet, DATA, slice(50))
        await upload(fleet, DATA, slice(50, None))
        await download(fleet)
        assert 0 < spooled(fleet) <= 0.7 * len(DATA)


@pytest.mark.parametrize("operation", ["open", "write", "read"])
async def test_a_failing_disk_stops_no_exchange(fleet, monkeypatch, operation):
    failing = Mock(side_effect=OSError(errno.EIO, "failed"))
    create = failing if operation == "open" else lambda **_: Mock(**{operation: failing})
    monkeypatch.setattr(spool, "tempfile", Mock(TemporaryFile=create))
    await upload(fleet, DATA)
    await download(fleet)
    assert failing.called


async def test_a_spool_gives_way_before_the_disk_is_full_for_the_store(fleet, monkeypatch, caplog):
    await upload(fleet, DATA)
    await download(fleet)
    assert spooled(fleet)
    usage = shutil.disk_usage(fleet.directory)._replace(free=fleet.hub.config.store.free_bytes + spool.DISK_MARGIN - 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    await until(lambda: not spooled(fleet) and "deletes its spools" in caplog.text)  # a thread may delete them first
    await download(fleet)
    assert not spooled(fleet)


@pytest.mark.parametrize("is_followed", [False, True])
async def test_a_spool_ends_with_a_purge(fleet, is_followed):
    await upload(fleet, DATA)
    device = await download(fleet, FAST)
    if not is_followed:
        await cancel_and_wait(device.task)
    assert spooled(fleet)
    async with connect(fleet.hub.ticket, secret=keys.load(fleet.directory / "data/admin.key")) as admin:
        await Admin(admin).purge(TOPIC)
    await until(lambda: not spooled(fleet))


async def test_a_spool_ends_when_retention_deletes_its_send(tmp_path):
    async with a_fleet(tmp_path, topics={"retention": {TOPIC: {"bytes": 2 * len(DATA)}}}) as fleet:
        await upload(fleet, DATA)
        await until_spooled(fleet, DATA)
        await upload(fleet, new := content(2, 90 * STEP))
        await until_spooled(fleet, new)
