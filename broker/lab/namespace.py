"""An unnamed network namespace and the processes that run in it.

Linux tracks the network namespace per thread. Each :class:`Namespace` therefore owns one thread that lives inside it,
and the caller's threads never leave their own. The namespace has no name under /run/netns, and its processes are killed
when that thread ends, so nothing remains even after SIGKILL. Devices and routes are set up in wan.py.

Creating a namespace takes the capability SYS_ADMIN. A user without root gets it from :func:`enter_user_namespace`. A
container does not need it if it was started without a network, because its own namespace is then as good as a new one.
"""

from __future__ import annotations

import ctypes
import os
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeVar

import psutil

import broker
from broker.errors import UsageError

__all__ = ["Namespace", "enter_user_namespace"]

T = TypeVar("T")

CLONE_NEWUSER: Final = 0x10000000
CLONE_NEWNET: Final = 0x40000000
KILL_WITH_PARENT: Final = ("setpriv", "--pdeathsig", "KILL", "--")
"""A command prefix that kills the command when its parent ends. ``preexec_fn`` is unsafe in a process with threads."""


class Namespace:
    """An unnamed network namespace. ``directory`` is the working directory of its processes and receives their logs.

    Without ``isolate``, it is the caller's own namespace.
    """

    def __init__(self, directory: Path, *, isolate: bool = True) -> None:
        self.directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="namespace")
        try:
            if isolate:
                self.call(_isolate_thread)
        except BaseException:
            self._thread.shutdown()
            raise

    def call(self, function: Callable[[], T]) -> T:
        """Run a short function inside the network namespace, and return its result. Sockets that it creates stay there,
        whichever thread uses them."""
        return self._thread.submit(function).result()

    def start(
        self, command: Sequence[str], *, log: str, env: Mapping[str, str] | None = None, **options: Any
    ) -> subprocess.Popen[bytes]:
        """Start a process inside the network namespace.

        Args:
            command: The program and its arguments.
            log: Output is appended to ``LOG.log`` in the directory.
            env: Variables to add to the environment or to replace in it.
            options: Passed to ``subprocess.Popen``.
        """
        arguments = [*KILL_WITH_PARENT, *command]
        with self._log_path(log).open("ab") as output:
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, **options}
            # A separate process group keeps Ctrl-C from reaching the child: close() decides when it ends.
            options |= {"cwd": self.directory, "env": {**_environment(), **(env or {})}, "process_group": 0}
            process: subprocess.Popen[bytes] = self.call(lambda: subprocess.Popen(arguments, **options))
        self._processes.append(process)
        return process

    def read_log(self, log: str) -> str:
        return self._log_path(log).read_text(errors="replace")

    def close(self) -> None:
        """Kill all processes that were started in the network namespace. The kernel removes the namespace when its last
        socket is closed."""
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()
        self._thread.shutdown()

    def _log_path(self, log: str) -> Path:
        return self.directory / f"{log}.log"


def enter_user_namespace() -> None:
    """Make this process root in a new user namespace, unless it is root already. It can then create networks of its
    own, and gains no rights over files or the machine's network. Linux allows this only before a thread is started.

    Raises:
        UsageError: The system does not allow user namespaces.
    """
    user = os.geteuid()
    group = os.getegid()
    if user == 0:
        return
    try:
        _unshare(CLONE_NEWUSER)
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
            Path("/proc/self", name).write_text(text)
    except OSError as error:
        raise UsageError(
            f"the emulated network needs root, because this user cannot create a user namespace ({error.strerror})\n"
            "use sudo, or `docker compose run --rm experiment`"
        ) from None


def _isolate_thread() -> None:
    """Move this thread to a new network namespace. If that is not allowed, accept one that has no network."""
    try:
        _unshare(CLONE_NEWNET)
    except OSError as error:
        addresses = psutil.net_if_addrs()
        if any(
            one.family in (socket.AF_INET, socket.AF_INET6)
            for name in addresses.keys() - {"lo"}
            for one in addresses[name]
        ):
            raise UsageError(
                f"cannot create a network namespace: {error.strerror}\n"
                f"start a container with `--network none --cap-add NET_ADMIN --device /dev/net/tun`"
            ) from None


def _unshare(flags: int) -> None:
    # os.unshare needs Python 3.12.
    if ctypes.CDLL(None, use_errno=True).unshare(flags):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _environment() -> dict[str, str]:
    """Return the environment for child processes: this process's own, without ``BROKER_*`` and proxy variables, and
    with a PYTHONPATH that selects this ``broker`` package."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("BROKER_") and not name.lower().endswith("_proxy")
    }
    paths = [str(Path(broker.__file__).resolve().parent.parent), inherited.get("PYTHONPATH", "")]
    return {**inherited, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
