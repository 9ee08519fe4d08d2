"""The code paths of systems other than Linux, run on Linux with the names that only Linux has removed."""

import asyncio
import errno
import fcntl
import os
import stat
import sys

import pytest

from broker.runtime.files import write_atomically
from tests.install.environments import ROOT, run_smoke
from tests.rig import a_hub, spokes

WITHOUT_LINUX = """
import fcntl, os, select, selectors, socket, time

for module, prefixes in {
    fcntl: ("F_SETSIG", "F_GETSIG", "F_SETPIPE", "F_GETPIPE", "F_OFD"),
    os: ("eventfd", "fdatasync", "memfd", "pidfd", "pipe2", "posix_fa", "sched_get", "sched_set", "splice", "O_TMP"),
    select: ("epoll", "EPOLL", "POLLRDHUP"),
    socket: ("AF_NETLINK", "SO_PEERCRED", "TCP_CORK", "TCP_KEEPIDLE", "TCP_NOTSENT", "TCP_QUICKACK", "TCP_USER"),
    time: ("CLOCK_BOOTTIME",),
}.items():
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)
del selectors.EpollSelector
selectors.DefaultSelector = selectors.PollSelector
"""


@pytest.mark.slow
@pytest.mark.timeout(200)
def test_the_package_works_without_the_names_that_only_linux_has(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX)  # so that the commands lack them too
    facts = run_smoke(sys.executable, tmp_path / "run", PYTHONPATH=f"{tmp_path}{os.pathsep}{ROOT}")
    assert facts["plain_loop"]


async def test_a_quick_operation_works_without_the_private_functions_of_asyncio(monkeypatch):
    monkeypatch.delattr(asyncio, "_enter_task")
    monkeypatch.delattr(asyncio, "_leave_task")
    async with a_hub() as hub, spokes(hub.ticket, "provider") as (provider,):

        @provider.operation("double", quick=True)
        def double(number: int) -> int:
            return 2 * number

        async with spokes(hub.ticket, "caller") as (caller,):
            assert await caller.call("double", {"number": 2}) == 4


@pytest.mark.parametrize("supported", [True, False])
def test_files_are_flushed_from_the_drives_cache_where_that_is_a_separate_call(supported, tmp_path, monkeypatch):
    flushed = []

    def full_sync(fd, command):
        if not supported:
            raise OSError(errno.ENOTSUP, "not supported")
        flushed.append((command, stat.S_ISDIR(os.fstat(fd).st_mode)))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda fd: flushed.append(("plain", stat.S_ISDIR(os.fstat(fd).st_mode))))
    write_atomically(tmp_path / "file", b"content")
    kind = "full" if supported else "plain"
    assert flushed == [(kind, False), (kind, True)]
