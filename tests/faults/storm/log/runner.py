"""Executes the plan of a log storm, and returns the records of its processes.

Each step waits for the processes that it needs, so a busy machine makes the run longer but skips nothing.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

from tests.cli.processes import broker
from tests.faults.storm.log.plan import JOB_AGE, Plan
from tests.faults.storm.plan import Fault, Program
from tests.faults.storm.records import Record, Row, read
from tests.faults.storm.runner import Client, HubProcess, StormProcess, files, inject_in_turn

__all__ = ["storm"]

STALL = JOB_AGE + 1.5
"""Seconds for which the first events wait for frozen workers. Retention runs once a second."""


class Storm:
    """The processes of one run, and its steps."""

    def __init__(self, plan: Plan, folder: Path, release: Mapping[str, str]) -> None:
        self._plan, self._backup = plan, folder / "backup.db"
        self._record = record = Record(folder / "runner.ndjson")
        self._hub = hub = HubProcess("hub", folder, record, plan.hub)

        def clients(programs: Iterable[Program]) -> list[Client]:
            return [Client(one, folder, record, hub, plan.seed) for one in programs]

        self._publishers, self._workers, self._readers = map(clients, (plan.publishers, plan.workers, plan.readers))
        (self._cron,) = clients([plan.cron])
        self._clients = [*self._publishers, *self._workers, *self._readers, self._cron]
        self._processes: dict[str, StormProcess] = {one.name: one for one in (*self._clients, hub)}
        for process in self._processes.values():
            process.release = release
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """By process, held while a fault lasts, so that no process suffers two at once."""

    async def run(self) -> None:
        first, second = self._plan.rounds
        await self._start()
        await self._inject(first, self._plan.seconds / 2)
        await asyncio.gather(*(one.command("rejoin") for one in self._workers))
        await self._inject(self._plan.worker_kills, 0)
        await self._settle()
        await asyncio.gather(*(one.command("resume") for one in self._publishers))
        async with asyncio.TaskGroup() as group:
            group.create_task(self._inject(second, self._plan.seconds / 2))
            group.create_task(self._back_up_and_restore())
        await self._settle()
        for process in self._processes.values():
            process.check()

    async def _start(self) -> None:
        """Start all processes. The workers are frozen meanwhile, so that retention meets a backlog."""
        await self._hub.start()
        await asyncio.gather(*(one.start() for one in self._workers))
        for worker in self._workers:
            worker.signal(signal.SIGSTOP)
        await self._cron.run_once()
        await asyncio.gather(asyncio.sleep(STALL), *(one.start() for one in (*self._publishers, *self._readers)))
        for worker in self._workers:
            worker.signal(signal.SIGCONT)

    async def _inject(self, faults: list[Fault], seconds: float) -> None:
        """Apply faults and undo them, and take at least ``seconds``."""
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(seconds))
            for fault in faults:
                process, lock = self._processes[fault.target], self._locks[fault.target]
                group.create_task(inject_in_turn(fault, process, self._record, lock))

    async def _back_up_and_restore(self) -> None:
        """Copy the store under load, let a publisher come and go, and put the copy in the store's place."""
        plan, hub = self._plan.rollback, self._hub
        await asyncio.sleep(plan.copy_at)
        async with self._locks["hub"]:
            copy = await (self._back_up() if self._plan.is_marked else hub.snapshot())
        await asyncio.gather(self._outdate_copy(), asyncio.sleep(plan.loses))
        async with self._locks["hub"]:
            await hub.kill()
            if self._plan.is_marked:
                self._record("restore", **copy)
                for file in hub.data.glob("topics.db*"):
                    file.unlink()
                self._backup.rename(hub.data / "topics.db")
            else:
                await hub.restore(copy)
            await asyncio.sleep(plan.down)
            await hub.start()
        await self._cron.run_once()

    async def _back_up(self) -> dict[str, float]:
        began = time.monotonic()
        copied = await asyncio.to_thread(broker, "store", self._hub.data, "--copy", self._backup, **self._hub.release)
        assert copied.returncode == 0, copied.stderr
        return {"backup_began": began}

    async def _outdate_copy(self) -> None:
        """Store events that nobody can send again, and see that an unmarked copy has a witness."""
        await self._cron.run_once()
        if not self._plan.is_marked:
            witness = self._readers[-1]
            async with self._locks[witness.name]:
                await witness.command("witness")

    async def _settle(self) -> None:
        """Pause the publishers, and have every consumer record its verdict."""
        await asyncio.gather(*(one.command("pause") for one in self._publishers))
        first, *others = self._readers
        await asyncio.gather(
            first.command("settle and replay"), *(one.command("settle") for one in (*others, *self._workers))
        )

    async def close(self) -> None:
        for process in self._processes.values():
            process.signal(signal.SIGKILL)
        for client in self._clients:
            client.close_proxy()
        await asyncio.gather(*(one.process.wait() for one in self._processes.values() if one.process is not None))


async def storm(plan: Plan, folder: Path, release: Mapping[str, str] | None = None) -> list[Row]:
    """Run a log storm in the empty ``folder``, and return the rows that its processes recorded there."""
    run = Storm(plan, folder, release or {})
    try:
        await run.run()
    finally:
        await run.close()
    return [row for file in files(folder) for row in read(file)]
