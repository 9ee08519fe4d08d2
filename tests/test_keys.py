"""Identity files and the data directory."""

from __future__ import annotations

import errno
import os
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from broker import keys
from broker.config import load_config
from broker.errors import ConfigError, KeyFileError


def test_a_new_identity_is_private_and_can_be_loaded(tmp_path: Path) -> None:
    path = tmp_path / "k"
    secret = keys.create(path)
    assert path.read_bytes() == secret.hex().encode() + b"\n"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert len(secret) == 32
    assert keys.load(path) == secret == keys.load_or_create(path)


def test_an_identity_is_private_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        keys.create(tmp_path / "k")
        keys.create(tmp_path / "k", overwrite=True)
    finally:
        os.umask(before)
    assert stat.S_IMODE((tmp_path / "k").stat().st_mode) == 0o600


def test_an_identity_is_not_lost_by_accident(tmp_path: Path) -> None:
    secret = keys.create(tmp_path / "k")
    with pytest.raises(KeyFileError, match="already exists"):
        keys.create(tmp_path / "k")
    assert keys.load(tmp_path / "k") == secret
    assert keys.create(tmp_path / "k", overwrite=True) != secret
    assert [entry.name for entry in tmp_path.iterdir()] == ["k"]


@pytest.mark.slow
@pytest.mark.parametrize("overwrite", [False, True])
def test_an_identity_file_is_written_atomically(tmp_path: Path, overwrite: bool) -> None:
    """The process is killed before anything is in the file; the next one makes the identity."""
    code = (
        "import os, pathlib, sys; from broker import keys; from broker.runtime import files\n"
        "files._write_through = lambda fd, content: os._exit(9)\n"
        "keys.create(pathlib.Path(sys.argv[1]), overwrite=sys.argv[2] == 'True')"
    )
    path = tmp_path / "k"
    assert subprocess.call([sys.executable, "-c", code, str(path), str(overwrite)]) == 9
    assert not path.exists()
    assert keys.load_or_create(path) == keys.load(path)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o602, 0o666, 0o610])
def test_a_file_that_others_can_use_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "k"
    keys.create(path)
    path.chmod(mode)
    with pytest.raises(KeyFileError, match=rf"mode {mode:04o}.*\n.*chmod 600 {path}") as caught:
        keys.load(path)
    assert caught.value.exit_status == 2
    with pytest.raises(KeyFileError, match="chmod 600"):
        keys.load_or_create(path)


@pytest.mark.parametrize(
    ("content", "message"),
    [(b"", "empty"), (b"\n", "empty"), (b"ab" * 31, "64 hex"), (b"zz" * 32, "64 hex"), (b"ab" * 2_000_000, "1 MiB")],
)
def test_a_malformed_file_is_refused(tmp_path: Path, content: bytes, message: str) -> None:
    path = tmp_path / "k"
    path.touch(0o600)
    path.write_bytes(content)
    with pytest.raises(KeyFileError, match=message):
        keys.load(path)


def test_what_is_not_a_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="broker key new"):
        keys.load(tmp_path / "none")
    with pytest.raises(KeyFileError, match="regular file"):
        keys.load(tmp_path)
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    with pytest.raises(KeyFileError, match=r"loop cannot be read: .*symbolic links") as caught:
        keys.load(tmp_path / "loop")
    assert caught.value.exit_status == 2
    os.mkfifo(tmp_path / "fifo", 0o600)
    with pytest.raises(KeyFileError, match="regular file"):
        keys.load(tmp_path / "fifo")
    with pytest.raises(KeyFileError, match="cannot be made"):
        keys.load_or_create(tmp_path / "no" / "such" / "k")


def test_the_state_of_a_hub_is_saved(tmp_path: Path) -> None:
    assert keys.read_state(tmp_path) == keys.HubState()
    keys.write_state(tmp_path, keys.HubState(port=4433))
    keys.write_state(tmp_path, keys.HubState(port=4434))
    assert keys.read_state(tmp_path).port == 4434
    assert [entry.name for entry in tmp_path.iterdir()] == ["state.json"]


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b'{"port": 0}', b'{"port": "1"}', b'{"port": true}', b'{"node_id": 1}']
)
def test_an_unreadable_state_is_reported(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "state.json").write_bytes(content)
    with pytest.raises(ConfigError, match=r"state\.json: .*\nremove the file"):
        keys.read_state(tmp_path)


def test_an_unusable_data_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with (
        pytest.raises(ConfigError, match=r"data: .*/file/data cannot be used: Not a directory\n.*make it writable"),
        keys.claim_data_dir(tmp_path / "file" / "data"),
    ):
        pass


def test_a_later_version_may_add_to_the_state(tmp_path: Path) -> None:
    (tmp_path / "state.json").write_bytes(b'{"port": 5, "later": {}}')
    assert keys.read_state(tmp_path).port == 5


def test_a_data_directory_has_one_hub(tmp_path: Path) -> None:
    directory = tmp_path / "a" / "b"
    with keys.claim_data_dir(directory) as claimed:
        assert claimed == directory
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        with (
            pytest.raises(ConfigError, match=rf"in use by another live hub \(process {os.getpid()}\)"),
            keys.claim_data_dir(directory),
        ):
            pass
    with keys.claim_data_dir(directory):
        pass


@pytest.mark.slow
def test_a_killed_hub_releases_its_data_directory(tmp_path: Path) -> None:
    code = (
        "import sys, pathlib; from broker import keys\n"
        "with keys.claim_data_dir(pathlib.Path(sys.argv[1])): print(flush=True); input()"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    with holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        with pytest.raises(ConfigError, match=f"process {holder.pid}"), keys.claim_data_dir(tmp_path):
            pass
        holder.kill()
    with keys.claim_data_dir(tmp_path):
        pass


def test_a_data_directory_that_cannot_be_used(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot be used"), keys.claim_data_dir(tmp_path / "file"):
        pass


def test_a_reader_never_sees_half_a_file(tmp_path: Path) -> None:
    path, contents = tmp_path / "f", {b"a" * 50_000, b"b" * 50_000}
    keys.write_atomically(path, b"a" * 50_000)
    done = threading.Event()

    def write() -> None:
        for _ in range(20):
            for content in contents:
                keys.write_atomically(path, content)
        done.set()

    writer = threading.Thread(target=write)
    writer.start()
    seen = set()
    while not done.is_set():
        seen.add(path.read_bytes())
    writer.join()
    assert seen <= contents


def test_a_share_that_does_not_sync_directories_is_good_enough(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sync = os.fsync

    def fsync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        sync(fd)

    monkeypatch.setattr(os, "fsync", fsync)
    keys.write_atomically(tmp_path / "state", b"whole")
    assert (tmp_path / "state").read_bytes() == b"whole"


def test_a_path_may_be_a_string(tmp_path: Path) -> None:
    file, data = str(tmp_path / "device.key"), str(tmp_path / "data")
    watched = keys.Watched(file)
    assert keys.load_or_create(file) == keys.load(file)
    assert watched.changed()
    keys.save(file, bytes(32))
    assert keys.load(file) == bytes(32) != keys.create(file, overwrite=True)
    for write in (keys.load_or_create, lambda path: keys.save(path, bytes(32))):
        with pytest.raises(KeyFileError, match="cannot be made"):
            write(f"{data}/device.key")
    with keys.claim_data_dir(data) as claimed:
        keys.write_state(data, keys.HubState(port=7))
        assert keys.read_state(data).port == 7
        assert keys.key_path(data).parent == keys.admin_key_path(data).parent == claimed == Path(data)
    keys.write_atomically(f"{data}/hub.toml", b"open = true")
    assert load_config(f"{data}/hub.toml", {}).open
