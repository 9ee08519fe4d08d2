"""A hub's data directory: its lock, the paths of its key files, and ``state.json``. One running hub owns it."""

from __future__ import annotations

import errno
import os
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import orjson

from broker.errors import ConfigError
from broker.runtime.files import StrPath, describe_error, write_atomically

if sys.platform != "win32":
    import fcntl

__all__ = [
    "ADDRESS_FILE",
    "HubState",
    "admin_key_path",
    "claim_data_dir",
    "claim_node_id",
    "key_path",
    "read_state",
    "write_state",
]

KEY_FILE: Final = "hub.key"
ADMIN_KEY_FILE: Final = "admin.key"
ADDRESS_FILE: Final = "peers.json"
"""Name of the file that holds the addresses of the peers that the hub dials."""
STATE_FILE: Final = "state.json"
LOCK_FILE: Final = "lock"


@dataclass(frozen=True, slots=True, kw_only=True)
class HubState:
    """A hub's state in ``state.json``, which keeps its tickets valid and lets subscribers resume after a restart."""

    port: int | None = None
    """The UDP port that the hub was bound to."""
    node_id: str | None = None
    """The NodeId of the hub that last used the data directory."""
    mark: tuple[str, int] | None = None
    """The position up to which the hub had informed its subscribers when it shut down cleanly; otherwise None.

    It lets them resume after a restart without doubt about missed events. The tuple is the incarnation id and the
    watermark.
    """
    life: str | None = None
    """The id of the hub's unbroken event history (its incarnation id), or None if the hub had no persistent store.

    A store with a different id is missing part of the history.
    """
    engine: str | None = None
    """The ``store.engine`` that the hub ran with, without a URL's credentials and options; None if it is not known."""

    def has_run_with(self, record: Mapping[str, Any]) -> bool:
        """Return whether the store with this record of its incarnation is the one of the hub's last run.

        A hub that notices a restore while it runs begins a new incarnation, and may be killed before it saves that.
        """
        return self.life == record.get("life", "") or self.life in record.get("forks", ())


@contextmanager
def claim_data_dir(directory: StrPath) -> Iterator[Path]:
    """Create a data directory (mode 0700) and lock it against other hubs for the duration of the block.

    The lock is also released if the process dies.

    Raises:
        ConfigError: The directory is not writable, or another running hub has locked it.
    """
    if sys.platform == "win32":
        raise ConfigError("a data directory is not supported on Windows; leave it out, or use Linux", key="data")
    directory = Path(directory)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(
            f"the data directory {directory} cannot be used: {describe_error(error, directory / LOCK_FILE)}\n"
            "the hub stores its key and admissions there: make it writable for this user, or choose another directory",
            key="data",
        ) from None
    try:
        _lock(fd, directory)
        yield directory
    finally:
        os.close(fd)


def _lock(fd: int, directory: Path) -> None:
    if sys.platform != "win32":
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
            raise ConfigError(
                f"{directory} is in use by another live hub (process {holder or 'unknown'})\n"
                "stop that hub and any process that it has forked, or give this hub its own directory with --data",
                key="data",
            ) from None
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)


@contextmanager
def claim_node_id(node_id: str) -> Iterator[bool]:
    """Reserve a NodeId on this machine for the duration of the block, and yield False if another hub already has it.

    This detects a hub started with a copy of a key or a data directory. It uses an abstract socket name, which only
    Linux has; elsewhere it always yields True.
    """
    if sys.platform != "linux":
        yield True
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as claim:
        is_only_hub = True
        try:
            claim.bind(f"\0broker-hub-{node_id}")
        except OSError as error:
            is_only_hub = error.errno != errno.EADDRINUSE
        yield is_only_hub


def key_path(directory: StrPath) -> Path:
    """Return the path of the hub's own key file in a data directory."""
    return Path(directory, KEY_FILE)


def admin_key_path(directory: StrPath) -> Path:
    """Return the path of the administrator's key file in a data directory."""
    return Path(directory, ADMIN_KEY_FILE)


def read_state(directory: StrPath) -> HubState:
    """Read the state that the previous hub saved in a data directory. Returns an empty state if there is none.

    Raises:
        ConfigError: ``state.json`` is unreadable or malformed.
    """
    path = Path(directory, STATE_FILE)
    try:
        value = orjson.loads(path.read_bytes())
    except FileNotFoundError:
        return HubState()
    except PermissionError as error:
        raise ConfigError(f"the hub's state cannot be read: {describe_error(error, path)}", file=str(path)) from None
    except (OSError, orjson.JSONDecodeError) as error:
        raise _bad_state(path, str(error)) from None
    port, node_id = (value.get("port"), value.get("node_id")) if isinstance(value, dict) else (None, None)
    if not isinstance(value, dict) or not (port is None or (type(port) is int and 0 < port < 65_536)):
        raise _bad_state(path, "it must be an object with a valid port")
    if not (node_id is None or isinstance(node_id, str)):
        raise _bad_state(path, "node_id must be a string")
    stored = value["life"] if isinstance(value.get("life"), str) else None
    engine = value["engine"] if isinstance(value.get("engine"), str) else None
    match value.get("mark"):
        case [str(life), int(number)] if number > 0:
            return HubState(port=port, node_id=node_id, mark=(life, number), life=stored, engine=engine)
        case None:
            return HubState(port=port, node_id=node_id, life=stored, engine=engine)
    raise _bad_state(path, "mark must be [incarnation id, number]")


def _bad_state(path: Path, reason: str) -> ConfigError:
    return ConfigError(
        f"the hub's state cannot be read ({reason})\nremove the file to continue; the hub may then use another port, "
        "which invalidates its earlier tickets",
        file=str(path),
    )


def write_state(directory: StrPath, state: HubState) -> None:
    """Save a hub's state in its data directory, replacing the previous state atomically.

    Raises:
        ConfigError: The directory cannot be written.
    """
    try:
        write_atomically(Path(directory, STATE_FILE), orjson.dumps(asdict(state)) + b"\n", mode=0o600)
    except OSError as error:
        raise ConfigError(f"{directory} cannot be written: {describe_error(error, directory)}", key="data") from None
