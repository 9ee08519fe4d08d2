"""Detects whether a process is the command of the project's image, and tells the image's health check where to ask.

Outside the image, where ``BROKER_CONTAINER`` is not 1, nothing here has an effect.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

if sys.platform == "linux":
    import fcntl

__all__ = ["health_endpoint", "in_image", "is_main_process", "no_health_endpoint", "on_host_network"]

INIT_PROGRAMS: Final = ("tini", "docker-init", "podman-init", "catatonit", "dumb-init")
"""Programs that start a container's command and pass signals on to it."""
WILDCARDS: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""The address at which to reach a socket that listens on all addresses."""


def in_image() -> bool:
    """Return whether this process runs in the project's image, or in one that is built from it."""
    return os.environ.get("BROKER_CONTAINER") == "1"


def is_main_process() -> bool:
    """Return whether this process is the command of a container of the image.

    Processes that a script or ``docker exec`` starts are not. An init program adopts the orphans of ``docker exec``,
    but those are in another session. ``broker lab supervise`` passes the role on to the command that it runs.
    """
    if sys.platform != "linux" or not in_image():
        return False
    own = os.getpid()
    parent = os.getppid()
    try:
        if _is_supervisor(own):
            return False
        if own == 1 or _is_supervisor(parent):
            return True
        return Path(f"/proc/{parent}/comm").read_text().strip() in INIT_PROGRAMS and os.getsid(parent) == os.getsid(0)
    except OSError:
        return False


def _is_supervisor(pid: int) -> bool:
    return b"broker\0lab\0supervise\0" in Path(f"/proc/{pid}/cmdline").read_bytes()


def on_host_network() -> bool:
    """Return whether this process uses the host's own network, as with ``docker run --network host``.

    Linux has the setting that this looks for only in its first network namespace.
    """
    return Path("/proc/sys/net/core/netdev_max_backlog").exists()


def health_endpoint(host: str, port: int, *, tls: bool) -> AbstractContextManager[None]:
    """Direct the image's health check to an HTTP server with ``/readyz``, for the duration of the block.

    If a container has several servers, the check asks the one that started first.
    """
    return _record(f"{'https' if tls else 'http'} {WILDCARDS.get(host, host)} {port}" if in_image() else None)


def no_health_endpoint() -> AbstractContextManager[None]:
    """Tell the image's health check that the container's command has no HTTP port, and is healthy while it runs."""
    return _record("none" if is_main_process() else None)


@contextmanager
def _record(line: str | None) -> Iterator[None]:
    """Write the file that healthcheck.sh reads, unless ``line`` is None or another running server has written it.

    ``/dev/shm`` is writable for any user, also with a read-only root. Containers can share it, so the file is named
    after the PID namespace. If it cannot be written, the check asks the exposed port.
    """
    with ExitStack() as stack:
        if sys.platform == "linux" and line is not None:
            with suppress(OSError):
                path = Path(f"/dev/shm/broker-health-{os.stat('/proc/self/ns/pid').st_ino}")
                file = stack.enter_context(path.open("ab", buffering=0))
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                stack.callback(_remove, path)
                file.truncate(0)
                file.write(f"{line}\n".encode())
        yield


def _remove(path: Path) -> None:
    with suppress(OSError):
        path.unlink()
