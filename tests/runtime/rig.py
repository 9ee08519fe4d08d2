"""Observes whether an event loop keeps running while an endpoint closes or the disk is busy."""

import asyncio
import hashlib
import os
import socket
import threading
import traceback
from contextlib import asynccontextmanager

from broker.protocol.address import split_address
from broker.runtime.tasks import in_background
from tests.rig import TIMEOUT, until

MIN_TURNS = 2
"""A close that blocks lets another task see it in progress once at most, however fast or slow the machine is."""


@asynccontextmanager
async def closing_beside_the_loop(closable):
    """Assert that the block closes an endpoint or a relay, and that another task runs while it is closing."""
    turns = 0

    async def count_turns():
        nonlocal turns
        while turns < MIN_TURNS:
            turns += closable.is_closing()
            await asyncio.sleep(0)

    async with in_background(count_turns()):
        yield
    assert turns == MIN_TURNS, "no other task ran during the close"
    assert not closable.is_closing(), "the close was not awaited"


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
