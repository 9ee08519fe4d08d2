"""Runs programs that get signals, and observes whether an event loop keeps running."""

from __future__ import annotations

import asyncio
import hashlib
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from broker.protocol.address import split_address
from broker.runtime.tasks import in_background
from tests.rig import TIMEOUT, until

MIN_TURNS = 2
ROOT = Path(__file__).parents[2]
PRELUDE = """
import asyncio, multiprocessing, os, signal, sys, time
import broker
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job is started with it ignored

def ready():
    print("ready", flush=True)
"""


async def runs_beside_the_loop(close, endpoint):
    """Await ``close``, and return whether another task ran repeatedly while the endpoint was closing.

    That is never so if closing blocks, however fast the machine is.
    """
    turns = 0

    async def count_turns():
        nonlocal turns
        while turns < MIN_TURNS:
            turns += endpoint.is_closing()
            await asyncio.sleep(0)

    async with in_background(count_turns()):
        await close
        assert not endpoint.is_closing(), "the close was not awaited"
    return turns == MIN_TURNS


def assert_free(address):
    """Raise OSError if a UDP address is in use."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(split_address(address))


class WatchedDisk:
    """Notes each flush, rename and hash of a file that this thread makes. Those of other threads can be held up."""

    def __init__(self, monkeypatch):
        self.on_the_loop = []
        """The stack of each such call."""
        self.elsewhere = set()
        """The names of the functions that other threads have called."""
        self._loop_thread = threading.current_thread()
        self._is_free = threading.Event()
        self._is_free.set()
        self._held = 0
        for module, name in ((os, "fsync"), (os, "replace"), (hashlib, "file_digest")):
            monkeypatch.setattr(module, name, self._watched(name, getattr(module, name)))

    def _watched(self, name, function):
        def watched(*args, **named):
            if threading.current_thread() is self._loop_thread:
                self.on_the_loop.append("".join(traceback.format_stack(limit=8)))
            else:
                self.elsewhere.add(name)
                self._held += not self._is_free.is_set()
                self._is_free.wait(TIMEOUT)
            return function(*args, **named)

        return watched

    def stall(self):
        self._held = 0
        self._is_free.clear()

    async def until_a_write_is_held(self):
        await until(lambda: self._held)

    def resume(self):
        self._is_free.set()


class Program:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def line(self) -> str:
        assert self.process.stdout is not None
        return (await self.process.stdout.readline()).decode().strip()

    def send_signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    async def end(self) -> tuple[int, str]:
        """Wait for the program to exit, and return its exit status and its stderr."""
        _, errors = await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode, errors.decode()


@asynccontextmanager
async def program(text: str, *args: str) -> AsyncIterator[Program]:
    """Start a Python program, and wait until it prints "ready"."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", PRELUDE + text, *args), stdin=pipe, stdout=pipe, stderr=pipe, cwd=ROOT
    )
    try:
        async with asyncio.timeout(2 * TIMEOUT):
            started = Program(process)
            assert await started.line() == "ready", await started.end()
            yield started
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
