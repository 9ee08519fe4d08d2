"""The hub reads a file from its store once, and never depends on the spool that makes this possible."""

import errno
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest

from broker import connect, keys
from broker.admin import Admin
from broker.hub.exchange import followers, sources, spool
from broker.hub.files import FileSearch
from broker.runtime.tasks import cancel_and_wait
from tests.rig import FAST, MetricValues, until
from tests.spoke.files_rig import content
from tests.spoke.test_exchange import COUNT, DATA, a_fleet
from tests.spoke.test_files import STEP, TOPIC

ALONE = replace(FAST, gossip=False)


@pytest.fixture(autouse=True)
def reads(monkeypatch):
    """Make the file count as large, and return the list of the pieces that the hub reads from its store."""
    monkeypatch.setattr(sources, "MIN_SPOOLED_BYTES", 0)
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
        await fleet.send(DATA)
        yield fleet


def spooled(fleet):
    return MetricValues(fleet.hub)("file_spool_bytes")


async def download(fleet, options=ALONE):
    device = await fleet.add(options=options)
    await until(lambda: device.has(DATA))
    assert device.pieces("received") == COUNT
    return device


async def test_the_store_is_read_once_for_receivers_that_come_one_after_the_other(fleet, reads):
    for _ in range(3):
        await cancel_and_wait((await download(fleet)).task)
    assert reads == list(range(COUNT))
    assert spooled(fleet) == pytest.approx(len(DATA), rel=0.02)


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
        await fleet.send(DATA)
        await download(fleet)
        assert 0 < spooled(fleet) <= 0.7 * len(DATA)


@pytest.mark.parametrize("operation", ["open", "write", "read"])
async def test_a_failing_disk_stops_no_exchange(fleet, monkeypatch, operation):
    failing = Mock(side_effect=OSError(errno.EIO, "failed"))
    create = failing if operation == "open" else lambda **_: Mock(**{operation: failing})
    monkeypatch.setattr(spool, "tempfile", Mock(TemporaryFile=create))
    await download(fleet)
    assert failing.called


async def test_a_spool_gives_way_before_the_disk_is_full_for_the_store(fleet, monkeypatch, caplog):
    await download(fleet)
    assert spooled(fleet)
    usage = shutil.disk_usage(fleet.directory)._replace(free=fleet.hub.config.store.free_bytes + spool.DISK_MARGIN - 1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    await until(lambda: not spooled(fleet))
    assert "deletes its spools" in caplog.text
    await download(fleet)
    assert not spooled(fleet)


@pytest.mark.parametrize("is_followed", [False, True])
async def test_a_spool_ends_with_a_purge(fleet, is_followed):
    device = await download(fleet, FAST)
    if not is_followed:
        await cancel_and_wait(device.task)
    assert spooled(fleet)
    async with connect(fleet.hub.ticket, secret=keys.load(fleet.directory / "data/admin.key")) as admin:
        await Admin(admin).purge(TOPIC)
    await until(lambda: not spooled(fleet))


async def test_the_spool_of_a_replaced_file_ends(fleet):
    await download(fleet, FAST)
    await fleet.send(new := content(2, 5 * STEP))
    await fleet.until_installed(new)
    await until(lambda: spooled(fleet) < 2 * len(new))
