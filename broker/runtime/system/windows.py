"""Files, processes and event loops on Windows. unix.py says what each name is for."""

from __future__ import annotations

import sys

assert sys.platform == "win32"  # mypy skips the rest elsewhere

import asyncio
import concurrent.futures
import ctypes
import errno
import io
import logging
import msvcrt
import os
import select
import signal
import socket
import stat
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from ctypes import byref
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPVOID, LPWSTR
from functools import partial
from os import O_BINARY
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from broker.runtime.tasks import cancel_and_wait

__all__ = [
    "HANG_UP_SIGNAL",
    "O_BINARY",
    "O_NONBLOCK",
    "TIMER_SLACK",
    "Acceptor",
    "DirectoryLock",
    "FileInUse",
    "Output",
    "changed_at",
    "create_file",
    "describe_access",
    "is_on_read_only_mount",
    "link_or_move",
    "make_private_directory",
    "move_into_place",
    "new_plain_loop",
    "open_file_limit",
    "open_reader",
    "quote",
    "raise_open_file_limit",
    "read_at",
    "read_chunks",
    "register_at_fork",
    "replace",
    "shared_permissions",
    "start_flush",
    "sync_directory",
    "sync_file",
    "use_utf8_output",
    "watch_readable",
]

log = logging.getLogger("broker.transport")

T = TypeVar("T")

HANG_UP_SIGNAL: Final = signal.SIGBREAK
O_NONBLOCK: Final = 0
TIMER_SLACK: Final = time.get_clock_info("monotonic").resolution
MAX_HANDLES: Final = 1 << 24
IN_USE_SECONDS: Final = 2.0
"""Seconds for which a file that is in use is tried again. Virus scanners and indexers hold one briefly."""
IN_USE_INTERVAL: Final = 0.05
STOP_CHECK_INTERVAL: Final = 1.0
"""Seconds after which a thread that watches a socket checks whether it is still needed."""
ACCEPT_RETRY_SECONDS: Final = 0.1

# The Windows API, under the names of its headers.

GENERIC_READ: Final = 0x8000_0000
GENERIC_WRITE: Final = 0x4000_0000
FILE_SHARE_READ: Final = 1
FILE_SHARE_WRITE: Final = 2
FILE_SHARE_DELETE: Final = 4
CREATE_NEW: Final = 1
OPEN_EXISTING: Final = 3
OPEN_ALWAYS: Final = 4
FILE_FLAG_DELETE_ON_CLOSE: Final = 0x0400_0000
MOVEFILE_REPLACE_EXISTING: Final = 1
MOVEFILE_WRITE_THROUGH: Final = 8
INVALID_HANDLE_VALUE: Final = HANDLE(-1).value
ERROR_ACCESS_DENIED: Final = 5
ERROR_SHARING_VIOLATION: Final = 32
OWNER_SECURITY_INFORMATION: Final = 1
DACL_SECURITY_INFORMATION: Final = 4
SDDL_REVISION_1: Final = 1
TOKEN_QUERY: Final = 8
TOKEN_USER: Final = 1
MAX_SECURITY_BYTES: Final = 1 << 17
"""More than a security descriptor with an access control list (ACL) of the largest size."""
TRUSTED_OWNERS: Final = ("S-1-5-18", "S-1-5-32-544", "S-1-1-0")
"""The system; the administrators, who own what an elevated process creates; and everyone, as on FAT."""

_kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.CreateFileW.restype = HANDLE
_kernel.GetCurrentProcess.restype = HANDLE
_security: Final = ctypes.WinDLL("advapi32", use_last_error=True)


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", DWORD), ("descriptor", LPVOID), ("is_inherited", BOOL))


def _check(has_succeeded: object, path: Path | None = None) -> None:
    """Raise the error of the last call, unless that has succeeded."""
    if not has_succeeded:
        code = ctypes.get_last_error()
        raise OSError(0, ctypes.FormatError(code).strip(". \r\n"), path and str(path), code)


def _open(path: Path, access: int, sharing: int, creation: int, *, flags: int = 0, security: object = None) -> int:
    handle = _kernel.CreateFileW(str(path), DWORD(access), sharing, security, creation, flags, None)
    _check(handle != INVALID_HANDLE_VALUE, path)
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


def _move(source: Path, target: Path, flags: int) -> None:
    _check(_kernel.MoveFileExW(str(source), str(target), flags | MOVEFILE_WRITE_THROUGH), target)


def _read_security(path: Path, part: int) -> ctypes.Array[ctypes.c_char]:
    descriptor = ctypes.create_string_buffer(MAX_SECURITY_BYTES)
    _check(_security.GetFileSecurityW(str(path), part, descriptor, len(descriptor), byref(DWORD())), path)
    return descriptor


def _sid_text(sid: LPVOID) -> str:
    text = LPWSTR()
    _check(_security.ConvertSidToStringSidW(sid, byref(text)))
    try:
        return str(text.value)
    finally:
        _kernel.LocalFree(text)


def _user() -> str:
    """Return the security identifier (SID) of this process's user."""
    token = HANDLE()
    _check(_security.OpenProcessToken(HANDLE(_kernel.GetCurrentProcess()), TOKEN_QUERY, byref(token)))
    try:
        answer = ctypes.create_string_buffer(MAX_SECURITY_BYTES)
        _check(_security.GetTokenInformation(token, TOKEN_USER, answer, len(answer), byref(DWORD())))
        return _sid_text(LPVOID.from_buffer(answer))
    finally:
        _kernel.CloseHandle(token)


@contextmanager
def _for_user_only(*, is_directory: bool) -> Iterator[object]:
    """Yield security attributes with an ACL that inherits nothing, and gives full access to this user."""
    inheritance = "OICI" if is_directory else ""
    acl = f"D:P(A;{inheritance};FA;;;{_user()})"
    descriptor = LPVOID()
    convert = _security.ConvertStringSecurityDescriptorToSecurityDescriptorW
    _check(convert(acl, SDDL_REVISION_1, byref(descriptor), None))
    try:
        yield byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False))
    finally:
        _kernel.LocalFree(descriptor)


# Files.


class FileInUse(PermissionError):
    """Another program keeps a file from being read or replaced."""


def _when_free(attempt: Callable[[], T], codes: Container[int], reason: str) -> T:
    """Repeat an attempt that fails with one of the codes, and finally raise `FileInUse`."""
    deadline = time.monotonic() + IN_USE_SECONDS
    while True:
        try:
            return attempt()
        except OSError as error:
            if error.winerror not in codes:
                raise
            if time.monotonic() >= deadline:
                raise FileInUse(errno.EACCES, reason, error.filename) from None
        time.sleep(IN_USE_INTERVAL)


def create_file(path: Path, mode: int) -> int:
    create = partial(_open, path, GENERIC_WRITE, FILE_SHARE_READ | FILE_SHARE_WRITE, CREATE_NEW)
    if mode & 0o077:
        return create()
    with _for_user_only(is_directory=False) as security:
        return create(security=security)


def open_reader(path: Path) -> io.BufferedReader:
    attempt = partial(_open, path, GENERIC_READ, FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE, OPEN_EXISTING)
    return open(_when_free(attempt, [ERROR_SHARING_VIOLATION], "another program has it open"), "rb")


def read_at(file: BinaryIO, size: int, offset: int) -> bytes:
    file.seek(offset)
    return file.read(size)


def changed_at(status: os.stat_result) -> int:
    return status.st_mtime_ns  # st_ctime is the time of creation here


def replace(source: Path, target: Path) -> None:
    # Windows reports an open target in the same way as one that is protected.
    reason = "another program has it open, or it is read-only for this user"
    attempt = partial(_move, source, target, MOVEFILE_REPLACE_EXISTING)
    _when_free(attempt, [ERROR_SHARING_VIOLATION, ERROR_ACCESS_DENIED], reason)


def link_or_move(source: Path, target: Path) -> None:
    _when_free(partial(_move, source, target, 0), [ERROR_SHARING_VIOLATION], "another program has it open")


def move_into_place(source: Path, target: Path) -> os.stat_result:
    with source.open("r+b") as file:  # a flush needs the right to write
        sync_file(file.fileno())
        status = os.fstat(file.fileno())
    private = _read_security(source, DACL_SECURITY_INFORMATION)
    _set_acl(source, _acl_for(target))
    try:
        replace(source, target)
    except OSError:
        _set_acl(source, private)  # the target's ACL may forbid the next attempt
        raise
    return status


def _acl_for(path: Path) -> object:
    """Return the ACL of a file or, if there is none, the one that a new file would inherit there."""
    try:
        return _read_security(path, DACL_SECURITY_INFORMATION)
    except FileNotFoundError:
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".") as sample:
            return _read_security(Path(sample.name), DACL_SECURITY_INFORMATION)


def _set_acl(path: Path, acl: object) -> None:
    _security.SetFileSecurityW(str(path), DACL_SECURITY_INFORMATION, acl)  # fails on a file system without ACLs


def sync_file(fd: int) -> None:
    os.fsync(fd)


def start_flush(fd: int, offset: int) -> None:
    """Do nothing, because Windows has no such call."""


def sync_directory(directory: str | os.PathLike[str]) -> None:
    """Do nothing, because `_move` asks for its change to be written through."""


def make_private_directory(path: Path) -> None:
    if not path.is_dir():
        with _for_user_only(is_directory=True) as security:
            _check(_kernel.CreateDirectoryW(str(path), security), path)


class DirectoryLock:
    """A file beside the directory that nobody else can open, and that is deleted when it is closed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._status = path.stat()
        try:
            self._fd = _open(Path(f"{path}.lock"), GENERIC_WRITE, 0, OPEN_ALWAYS, flags=FILE_FLAG_DELETE_ON_CLOSE)
        except OSError as error:
            if error.winerror == ERROR_SHARING_VIOLATION:
                raise BlockingIOError from None
            raise

    def is_own(self) -> bool:
        if self._path.lstat().st_reparse_tag in (stat.IO_REPARSE_TAG_MOUNT_POINT, stat.IO_REPARSE_TAG_SYMLINK):
            return False  # anybody may have made such a link
        descriptor = _read_security(self._path, OWNER_SECURITY_INFORMATION)
        owner = LPVOID()
        _check(_security.GetSecurityDescriptorOwner(descriptor, byref(owner), byref(BOOL())), self._path)
        return owner.value is None or _sid_text(owner) in (_user(), *TRUSTED_OWNERS)

    def is_in_place(self) -> bool:
        return os.path.samestat(self._status, self._path.stat())

    def close(self) -> None:
        os.close(self._fd)


# Permissions. A file's mode says nothing about them here.


def shared_permissions(mode: int) -> int:
    return 0


def is_on_read_only_mount(fd: int) -> bool:
    return False


def describe_access(path: Path) -> str:
    return ""


# The process.


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Do nothing, because no process forks."""


def open_file_limit() -> int:
    return MAX_HANDLES


def raise_open_file_limit() -> None:
    """Do nothing, because the limit is fixed."""


def quote(argument: str) -> str:
    """Quote an argument of a command that is shown as an example, for cmd."""
    escaped = argument.replace('"', '\\"')
    return f'"{escaped}"'


def use_utf8_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


# Event loops. The standard one cannot wait until a socket, pipe or console is ready, so threads do.


def new_plain_loop() -> asyncio.AbstractEventLoop:
    return asyncio.ProactorEventLoop()  # the selector loop runs no subprocesses, and Ctrl-C does not wake it


def watch_readable(loop: asyncio.AbstractEventLoop, fd: int, callback: Callable[[], None]) -> Callable[[], None]:
    stopped = threading.Event()
    handled = threading.Event()
    handled.set()

    def handle() -> None:
        try:
            if not stopped.is_set():
                callback()
        finally:
            handled.set()

    def watch() -> None:
        with suppress(OSError, RuntimeError):  # the socket or the loop was closed
            while not (stopped.is_set() or loop.is_closed()):
                if handled.wait(STOP_CHECK_INTERVAL) and select.select([fd], [], [], STOP_CHECK_INTERVAL)[0]:
                    handled.clear()
                    loop.call_soon_threadsafe(handle)

    threading.Thread(target=watch, name="broker-wake", daemon=True).start()
    return stopped.set


class Output:
    """Writes in a thread. It learns that its reader has gone only from the next write."""

    can_watch_reader = False

    def __init__(self, fd: int) -> None:
        # Unlike os.write, this converts UTF-8 for a console.
        self._file = open(fd, "wb", buffering=0, closefd=False)  # noqa: SIM115 - it does not own the descriptor
        self._turn = asyncio.Lock()

    async def write(self, content: bytes) -> None:
        async with self._turn:
            await _in_daemon_thread(partial(self._write, content))

    def _write(self, content: bytes) -> None:
        rest = memoryview(content)
        try:
            while rest:
                rest = rest[self._file.write(rest) :]
        except OSError as error:
            if error.errno == errno.EINVAL:  # the C library's code for a pipe that is being closed
                raise BrokenPipeError from None
            raise

    def has_lost_reader(self) -> bool:
        return False


async def read_chunks(fd: int, size: int) -> AsyncIterator[bytes]:
    file = open(fd, "rb", buffering=0, closefd=False)  # noqa: ASYNC230, SIM115 - as in Output
    while chunk := await _in_daemon_thread(partial(file.read, size)):
        yield chunk


async def _in_daemon_thread(work: Callable[[], T]) -> T:
    """Run work that may block for ever. Unlike an executor's thread, this one lets the process exit."""
    outcome = concurrent.futures.Future[T]()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, name="broker-stdio", daemon=True).start()
    return await asyncio.wrap_future(outcome)


class Acceptor:
    """The counterpart of http_server/acceptor.py. It serves connections in the order of their arrival."""

    def __init__(
        self,
        listeners: Sequence[socket.socket],
        serve: Callable[[socket.socket], Awaitable[object]],
        batch: int,
        on_turned_away: Callable[[], None] = lambda: None,
    ) -> None:
        self.listeners = listeners
        self._serve = serve
        for listener in listeners:
            listener.listen(socket.SOMAXCONN)
        self._tasks = [asyncio.create_task(self._accept(one), name="broker-http-accept") for one in listeners]

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        for listener in self.listeners:
            listener.close()

    async def _accept(self, listener: socket.socket) -> None:
        async with asyncio.TaskGroup() as starting:
            while True:
                try:
                    connection, _ = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:  # usually, the client has left
                    log.debug("cannot accept an HTTP connection: %s", error)
                    await asyncio.sleep(ACCEPT_RETRY_SECONDS)
                else:
                    starting.create_task(self._start(connection))

    async def _start(self, connection: socket.socket) -> None:
        with suppress(OSError):  # the client has left, or its TLS handshake has failed
            await self._serve(connection)
