"""The model of a cloud volume, on which the benchmark of an old hub runs."""

import subprocess
import sys

import pytest

from benchmarks.old.volume import Usage, Volume

pytestmark = pytest.mark.system
PAGE = 4096


def use(volume, path, *, read=(), write=()):
    """Read and write some pages of a file in a new process, and return what that cost the volume."""
    program = f"""
import os
fd = os.open({str(path)!r}, os.O_RDWR | os.O_CREAT)
for page in {read}:
    os.pread(fd, {PAGE}, page * {PAGE})
for page in {write}:
    os.pwrite(fd, b"x", page * {PAGE})
os.fsync(fd)
"""
    subprocess.run([sys.executable, "-S", "-c", program], env=volume.environment, check=True)
    return volume.lap()


def test_a_sync_writes_each_changed_page_of_the_store_once_and_adjacent_ones_together(tmp_path):
    volume = Volume(tmp_path / "topics.db", tmp_path)
    assert use(volume, tmp_path / "topics.db", write=[9, 1, 2, 1]) == Usage(3 * PAGE, writes=2, reads=0)
    assert use(volume, tmp_path / "topics.db-wal", write=range(65)) == Usage(65 * PAGE, writes=2, reads=0)
    assert use(volume, tmp_path / "backup.db", read=[5], write=[1]) == Usage(0, writes=0, reads=0)


def test_processes_share_a_cache_that_reads_ahead_and_keeps_written_pages(tmp_path):
    path = tmp_path / "topics.db"
    volume = Volume(path, tmp_path)
    assert use(volume, path, read=range(33), write=[100]).reads == 2
    assert use(volume, path, read=[10, 32, 100]).reads == 0
    volume.evict()
    assert use(volume, path, read=[10, 32, 100]).reads == 2
