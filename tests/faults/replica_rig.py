"""Runs replicas and callers of one operation as processes (replica_program.py), and checks their ledgers."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any, Self

from tests.rig import until

PROGRAM = Path(__file__).with_name("replica_program.py")
TIMEOUT = 60.0


class ReplicatedService:
    """The processes of one test, by name. Leaving the context kills those that still run."""

    def __init__(self, directory: Path, ticket: str) -> None:
        self.directory, self.ticket = directory, ticket
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._replicas: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes.values():
            process.kill()
            process.communicate()

    def launch(self, name: str, command: list[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, cwd=self.directory, stdout=subprocess.PIPE)

    def start(self, role: str, name: str) -> None:
        (self.directory / f"{name}.ledger").touch()
        self.processes[name] = self.launch(name, [sys.executable, str(PROGRAM), role, self.ticket, name])
        if role == "serve":
            self._replicas.append(name)

    def ledger(self, name: str) -> list[str]:
        return (self.directory / f"{name}.ledger").read_text().split("\n")[:-1]

    async def wait_for_shortcuts(self, caller: str, shortcuts: int) -> None:
        """Wait until a caller has made a further 100 calls while it had that many shortcuts."""
        known = len(self.ledger(caller))
        await until(lambda: sum(row.endswith(f" {shortcuts}") for row in self.ledger(caller)[known:]) >= 100, TIMEOUT)

    async def stop(self, name: str) -> dict[str, Any]:
        """End a process with SIGTERM, and return its summary if it is a caller."""
        process = self.processes[name]
        process.terminate()
        output, _ = await asyncio.to_thread(process.communicate, timeout=TIMEOUT)
        del self.processes[name]
        return json.loads(output or "{}")

    async def finish(self, *callers: str) -> dict[str, str]:
        """Stop the callers, and assert that no call ran twice and each successful one ran. Return the errors of the
        failed calls, by id."""
        summaries = await asyncio.gather(*map(self.stop, callers))
        failed = {id: error for summary in summaries for id, error in summary["failed"].items()}
        ran = Counter(id for name in self._replicas for id in self.ledger(name))
        assert max(ran.values()) == 1
        assert ran.keys() - failed.keys() == {row.split()[0] for name in callers for row in self.ledger(name)}
        return failed
