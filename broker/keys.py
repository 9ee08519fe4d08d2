"""What a program keeps in files: its identity, and a hub's data directory.

An identity file is 32 secret bytes as 64 hex digits and a newline, mode 0600. One that others can read is refused, for
whoever reads it *is* that NodeId. A data directory holds ``hub.key``, ``admin.key``, ``state.json`` and
``admissions.json`` (hub/access/admission.py), and belongs to one live hub.
Not here: what the secret signs.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import secrets
import socket
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import orjson

from broker import _gossip_ext as ext
from broker.errors import ConfigError, KeyFileError
from broker.protocol.access.login import secret_of
from broker.protocol.values import as_utf8

__all__ = [
    "HubState",
    "Watched",
    "admin_key_path",
    "check_node_ids",
    "claim_data_dir",
    "claim_node_id",
    "create",
    "key_path",
    "load",
    "load_or_create",
    "read_state",
    "save",
    "secret_of",
    "sync_directory",
    "write_atomically",
    "write_state",
]

SECRET_BYTES: Final = 32
KEY_FILE: Final = "hub.key"
ADMIN_KEY_FILE: Final = "admin.key"
STATE_FILE: Final = "state.json"
LOCK_FILE: Final = "lock"
MOST_BYTES: Final = 1_024
"""Far above the 65 of a good file: a wrong path to something large is seen without reading it."""


def load(path: Path) -> bytes:
    """The secret of an identity file. Raises :class:`KeyFileError`."""
    try:
        # O_NONBLOCK: a FIFO would block here before it can be refused.
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        raise KeyFileError(f"no identity file at {path}\nmake one with `broker key new {path}`") from None
    except OSError as error:
        raise KeyFileError(f"the identity file {path} cannot be read: {error.strerror}") from None
    try:
        _check_mode(path, os.fstat(fd).st_mode)
        return _parse(path, os.read(fd, MOST_BYTES))
    finally:
        os.close(fd)


def _check_mode(path: Path, mode: int) -> None:
    if not stat.S_ISREG(mode):
        raise KeyFileError(f"the identity file {path} is not a regular file")
    if mode & 0o077:
        raise KeyFileError(
            f"others can use the identity in {path} (mode {stat.S_IMODE(mode):04o}), so it is refused\n"
            f"close it with `chmod 600 {path}`; if somebody may have read it, make a new one"
        )


def _parse(path: Path, content: bytes) -> bytes:
    text = as_utf8(content).strip()
    if not text:
        raise KeyFileError(f"the identity file {path} is empty\nmake a new one with `broker key new --force {path}`")
    with contextlib.suppress(ValueError):
        return secret_of(text.split()[0].decode())  # `broker key token` prints the NodeId after it
    if not re.fullmatch(rb"[0-9a-fA-F]{64}", text):
        raise KeyFileError(f"{path} is not an identity file, which is one line of 64 hex digits, or a token")
    return bytes.fromhex(text.decode())


def create(path: Path, overwrite: bool = False) -> bytes:
    """Makes an identity file. An existing one is kept, with :class:`KeyFileError`, unless ``overwrite``."""
    secret = secrets.token_bytes(SECRET_BYTES)
    try:
        write_atomically(path, _text(secret), mode=0o600, overwrite=overwrite)
    except FileExistsError:
        raise KeyFileError(f"{path} exists and is kept\nreplace it, and lose that NodeId, with --force") from None
    except OSError as error:
        raise KeyFileError(f"the identity file {path} cannot be made: {error.strerror}") from None
    return secret


def load_or_create(path: Path) -> bytes:
    """The identity at ``path``; a new one when there is none."""
    if not path.exists():
        try:
            return create(path)
        except KeyFileError:
            if not path.exists():  # else another process was first
                raise
    return load(path)


def save(path: Path, secret: bytes) -> None:
    """Keeps a secret that somebody else has made, in place of what is there."""
    try:
        write_atomically(path, _text(secret), mode=0o600)
    except OSError as error:
        raise KeyFileError(f"the identity file {path} cannot be made: {error.strerror}") from None


def _text(secret: bytes) -> bytes:
    return secret.hex().encode() + b"\n"


def write_atomically(path: Path, content: bytes, *, mode: int = 0o644, overwrite: bool = True) -> None:
    """A reader of ``path`` sees the old content or the new one, never a part, and so does a machine that lost power.
    FileExistsError when there is an old one that is not to be overwritten."""
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(fd, "wb") as file:
            _write_through(file.fileno(), content)
        if overwrite:
            temporary.replace(path)
        else:
            path.hardlink_to(temporary)
        sync_directory(path.parent)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def check_node_ids(node_ids: Iterable[str]) -> None:
    """Those that a file of the data directory names. ValueError when one is nobody's: half of all 64 hex digits are no
    key."""
    for node_id in node_ids:
        if not ext.is_node_id(node_id):
            raise ValueError(f"{node_id} is not a NodeId: no key has these digits")


def sync_directory(directory: Path) -> None:
    """A name that was changed is on the disk only after this, where the file system knows of it: shares and some disks
    answer EINVAL, and have written."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(fd)


def _write_through(fd: int, content: bytes) -> None:
    rest = memoryview(content)
    while rest:
        rest = rest[os.write(fd, rest) :]
    os.fsync(fd)


@dataclass(frozen=True, slots=True, kw_only=True)
class HubState:
    """What makes a ticket outlive the hub that wrote it."""

    port: int | None = None
    """The UDP port that was bound."""
    node_id: str | None = None
    """Who the hub was."""
    mark: tuple[str, int] | None = None
    """Its last mark (hub/topics/watermarks.py), if it ended in order: what its subscribers knew then."""
    life: str | None = None
    """That of its marks, if it had a store that lasts. A store that names another one has missed something."""


@contextmanager
def claim_data_dir(directory: Path) -> Iterator[Path]:
    """Makes ``directory`` (mode 0700) and holds it against other hubs until the process ends, however it ends."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(
            f"the data directory {directory} cannot be used: {error.strerror}\n"
            "the hub writes its identity and who is admitted there: make it writable for this user, or give another",
            key="data",
        ) from None
    try:
        _lock(fd, directory)
        yield directory
    finally:
        os.close(fd)


def _lock(fd: int, directory: Path) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
        raise ConfigError(
            f"{directory} is in use by another live hub (process {holder or 'unknown'})\n"
            "stop that one, and what it has forked, or give this hub a directory of its own with --data",
            key="data",
        ) from None
    os.ftruncate(fd, 0)
    os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)


@contextmanager
def claim_node_id(node_id: str) -> Iterator[bool]:
    """Whether no other hub of this machine has this identity, which a copied directory has too. It is held as long as
    the process lives: a name of a socket that is no file, which Linux alone has. Elsewhere nobody is found."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
        alone = True
        try:
            claim.bind(f"\0broker-hub-{node_id}")
        except OSError as error:
            alone = error.errno != errno.EADDRINUSE
        yield alone


def key_path(directory: Path) -> Path:
    """Where a data directory has its hub's identity."""
    return directory / KEY_FILE


def admin_key_path(directory: Path) -> Path:
    """Where a data directory has the identity of its administrator."""
    return directory / ADMIN_KEY_FILE


def read_state(directory: Path) -> HubState:
    """What the last hub on this directory left; an empty one when there was none."""
    path = directory / STATE_FILE
    try:
        value = orjson.loads(path.read_bytes())
    except FileNotFoundError:
        return HubState()
    except (OSError, orjson.JSONDecodeError) as error:
        raise _bad_state(path, str(error)) from None
    port, node_id = (value.get("port"), value.get("node_id")) if isinstance(value, dict) else (None, None)
    if not isinstance(value, dict) or not (port is None or (type(port) is int and 0 < port < 65_536)):
        raise _bad_state(path, "it needs an object with a port")
    if not (node_id is None or isinstance(node_id, str)):
        raise _bad_state(path, "its node_id is no text")
    stored = value["life"] if isinstance(value.get("life"), str) else None
    match value.get("mark"):
        case [str(life), int(number)] if number > 0:
            return HubState(port=port, node_id=node_id, mark=(life, number), life=stored)
        case None:
            return HubState(port=port, node_id=node_id, life=stored)
    raise _bad_state(path, "its mark is no [life, number]")


def _bad_state(path: Path, why: str) -> ConfigError:
    return ConfigError(
        f"the hub's state cannot be read ({why})\nremove the file to go on; the hub may then take another port, "
        "and tickets from before stop working",
        file=str(path),
    )


def write_state(directory: Path, state: HubState) -> None:
    """Replaces what the next hub on this directory will read."""
    try:
        write_atomically(directory / STATE_FILE, orjson.dumps(asdict(state)) + b"\n", mode=0o600)
    except OSError as error:
        raise ConfigError(f"{directory} cannot be written: {error.strerror}", key="data") from None


class Watched:
    """Files that may be replaced at any time."""

    def __init__(self, *paths: Path | None) -> None:
        self._paths = [path for path in paths if path is not None]
        self._seen = self._stamps()

    def changed(self) -> bool:
        """Whether they have, since this was last asked."""
        before, self._seen = self._seen, self._stamps()
        return before != self._seen

    def _stamps(self) -> list[tuple[int, int, int] | None]:
        return [_stamp(path) for path in self._paths]


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino
