"""Starts ``python -m broker`` without paying for its imports, which are most of what a short command costs.

The command is forked from fork_server.py. It is still a child of the test with its own streams, signals and exit, but
has the server's command line, limits and umask. Use `subprocess` to test those, or the start itself.
"""

import atexit
import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import cache
from pathlib import Path

COMMAND = (sys.executable, "-m", "broker")
ROOT = Path(__file__).parents[2]

COMMAND_MODULES = ("broker.cli.app", "broker.cli.options", "pydantic.fields")
"""What every command imports. Each still imports the rest itself, so a missing import fails as it would for a user."""
HUB_MODULES = (*COMMAND_MODULES, "broker.cli.hub", "broker.hub.hub", "redis.asyncio")

CAN_FORK = sys.platform == "linux"  # other systems cannot adopt a process
PR_SET_CHILD_SUBREAPER = 36

_starting = threading.Lock()


def environment(**more: str) -> dict[str, str]:
    """Return an environment that runs the source tree, without the ``BROKER_*`` variables of whoever runs the tests."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("BROKER_")}
    return {**clean, "PYTHONPATH": str(ROOT), "COLUMNS": "200", **more}


def _read_at_start(env):
    """Return the variables that Python, the loader or an import may read."""
    return {name: value for name, value in env.items() if not name.startswith(("BROKER_", "PYTEST_"))}


SERVER_ENVIRONMENT = _read_at_start(environment())


def popen(command, *, env, cwd=None, stdin=None, stdout=None, stderr=None, text=False, process_group=None):
    """Start a process as `subprocess.Popen` does, but fork it if it is a ``broker`` command of this checkout."""
    is_broker = tuple(command[: len(COMMAND)]) == COMMAND
    can_fork = CAN_FORK and is_broker and _read_at_start(env) == SERVER_ENVIRONMENT
    start = _Forked if can_fork else subprocess.Popen
    return start(
        command, env=env, cwd=cwd, stdin=stdin, stdout=stdout, stderr=stderr, text=text, process_group=process_group
    )


def start_servers():
    """Start the fork servers, unless they run. Otherwise the first command that needs one blocks until it is ready."""
    if CAN_FORK:
        _server(COMMAND_MODULES)
        _server(HUB_MODULES)


class _Forked(subprocess.Popen):
    """A `subprocess.Popen` that asks a fork server for its child."""

    def __init__(self, command, *, env, cwd, process_group, **streams):
        self._request = {
            "args": list(map(os.fspath, command[len(COMMAND) :])),
            "env": env,
            "cwd": os.path.abspath(cwd or "."),
            "process_group": process_group,
        }
        super().__init__(command, **streams)

    def _execute_child(self, *arguments):
        pipes = arguments[10:16]  # both ends of stdin, stdout and stderr; -1 where the child inherits ours
        stdin, _, _, stdout, _, stderr = pipes
        streams = [number if given == -1 else given for number, given in enumerate((stdin, stdout, stderr))]
        self.pid = _fork(self._request, streams)
        self._child_created = True
        self._close_pipe_fds(*pipes)


def _fork(request, streams):
    """Have a server start a command, and return its process id."""
    ours, theirs = socket.socketpair()
    with ours, theirs, _starting:
        server = _server(HUB_MODULES if request["args"][:1] == ["hub"] else COMMAND_MODULES)
        with _adopting_orphans():
            socket.send_fds(server, [b"f"], [theirs.fileno(), *streams])
            theirs.close()
            ours.sendall(json.dumps(request).encode())
            ours.shutdown(socket.SHUT_WR)
            with ours.makefile() as answer:
                return int(answer.read())


@contextmanager
def _adopting_orphans():
    """Become the parent of descendants that lose theirs, so that `wait` works for them."""
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@cache
def _server(modules):
    """Start a server that has imported these modules, and return the socket for its requests."""
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-P", Path(__file__).with_name("fork_server.py"), *modules]
    with theirs:
        process = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, env=SERVER_ENVIRONMENT)

    @atexit.register
    def stop():
        process.kill()
        process.wait()
        ours.close()

    assert ours.recv(1), "the command line cannot be imported; the traceback is in the test's stderr"
    return ours
