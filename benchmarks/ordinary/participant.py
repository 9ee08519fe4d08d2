"""A client process of a turn. It is forked, because starting an interpreter for each would outlast the measurement."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import uvloop

from benchmarks.ordinary.client import Address, Client, Message, Sink

__all__ = ["Context", "Participant", "Records", "Role", "Settings"]

PR_SET_PDEATHSIG = 1
READY, RECEIVED, FINISHED, LAST_TIME = range(4)
"""The indexes of a participant's shared counters, which the runner reads without disturbing it."""


class Settings(NamedTuple):
    """The settings that a row gives to the processes of a turn."""

    loop: str
    gc_threshold: int | None
    """None leaves Python's default."""
    carrier: str = ""
    """The hub's ``topics.carrier``. An empty string leaves its default."""
    embeds_hub: bool = False


@dataclass
class Records:
    """What a participant has seen: the ids in each of its inboxes, and the seconds that timed messages took."""

    inboxes: list[list[int]] = field(default_factory=list)
    delays: list[float] = field(default_factory=list)
    counts: list[int] = field(default_factory=list)
    """The number of events at each subscriber that decodes nothing."""
    ticket: str = ""
    """The ticket of a participant that is a server."""


class Context:
    """A role's access to its system, to the start signal and to the records. It exists in the forked process."""

    def __init__(self, client_class: type[Client], address: Address, counters: Any) -> None:
        self._client_class, self.address, self._counters = client_class, address, counters
        self.records = Records()
        self.started = asyncio.Event()
        self._clients: list[Client] = []  # keeps idle connections from being collected

    async def connect(self, *, direct: bool = True) -> Client:
        self._clients.append(client := self._client_class())
        await client.connect(self.address, direct=direct)
        return client

    def report_ready(self) -> None:
        self._counters[READY] = 1

    async def wait_for_start(self) -> None:
        self.report_ready()
        await self.started.wait()

    async def serve_at(self, ticket: str = "") -> None:
        """Report that this participant's server is ready, and wait for ever."""
        self.records.ticket = ticket
        self.report_ready()
        await asyncio.Event().wait()

    def record_counts(self, counts: list[int]) -> None:
        self.records.counts = counts
        if (total := sum(counts)) != self._counters[RECEIVED]:
            self._counters[LAST_TIME], self._counters[RECEIVED] = time.monotonic(), total

    def open_inbox(self, *, timed: bool = False) -> Sink:
        """Return a function that records a message. It ignores warm-up messages, whose ids are negative."""
        ids: list[int] = []
        self.records.inboxes.append(ids)
        counters, delays, clock = self._counters, self.records.delays, time.monotonic

        def record(message: Message) -> None:
            if (id := message["id"]) >= 0:
                ids.append(id)
                counters[LAST_TIME] = now = clock()
                counters[RECEIVED] += 1
                if timed:
                    delays.append(now - message["sent"])

        return record


Role = Callable[[Context], Coroutine[Any, Any, None]]


class Participant:
    """The runner's handle on a process that plays ``role``. The process lives until it is killed or its parent dies."""

    def __init__(self, name: str, role: Role, client_class: type[Client], address: Address, settings: Settings) -> None:
        self.name = name
        self._counters: Any = memoryview(multiprocessing.RawArray("d", 4)).cast("B").cast("d")
        self._pipe, child_end = multiprocessing.Pipe()
        context = Context(client_class, address, self._counters)
        self._process = multiprocessing.get_context("fork").Process(
            target=_run, args=(role, context, settings, child_end, self._counters, os.getpid())
        )
        self._process.start()
        child_end.close()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def is_ready(self) -> bool:
        return bool(self._counters[READY])

    @property
    def is_finished(self) -> bool:
        return bool(self._counters[FINISHED])

    @property
    def received(self) -> int:
        return int(self._counters[RECEIVED])

    @property
    def last_time(self) -> float:
        """The monotonic time of its last message, or at which its role returned."""
        return float(self._counters[LAST_TIME])

    @property
    def sentinel(self) -> int:
        """A file descriptor that becomes readable when the process exits."""
        return self._process.sentinel

    def start(self) -> None:
        self._pipe.send("start")

    def collect(self, timeout: float) -> Records:
        self._pipe.send("collect")
        if not self._pipe.poll(timeout):
            raise TimeoutError(f"a {self.name} did not answer within {timeout} s")
        records: Records = self._pipe.recv()
        return records

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _run(role: Role, context: Context, settings: Settings, pipe: Connection, counters: Any, parent: int) -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        return
    if settings.gc_threshold:
        gc.set_threshold(settings.gc_threshold)
    gc.collect()  # touches every object, so that pages shared with the parent are copied before the measurement

    def on_request() -> None:
        if pipe.recv() == "start":
            context.started.set()
        else:
            pipe.send(context.records)

    async def main() -> None:
        asyncio.get_running_loop().add_reader(pipe.fileno(), on_request)
        await role(context)
        counters[LAST_TIME], counters[FINISHED] = time.monotonic(), 1
        await asyncio.Event().wait()

    if settings.loop == "driven":
        from broker import run  # the clients of other systems must not carry this package

        run(main())
    elif settings.loop == "uvloop":
        uvloop.run(main())
    else:
        asyncio.run(main())
