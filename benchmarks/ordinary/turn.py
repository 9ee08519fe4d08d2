"""The server and the participants of one turn, and the measurement of their work."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.ordinary import roles
from benchmarks.ordinary.client import Address, Client
from benchmarks.ordinary.participant import Participant, Role, Settings
from benchmarks.processes import KILL_WITH_PARENT, CpuMeter
from benchmarks.servers import free_port, nats_command, redis_command

__all__ = ["Measurement", "Turn"]

POLL_SECONDS = 0.01
SETTLE_SECONDS = 0.1
"""The wait before a measurement, for connections to fall idle, and after it, for duplicates to arrive."""
COLLECT_TIMEOUT = 30.0
VOLUNTARY_SWITCHES = re.compile(r"^voluntary_ctxt_switches:\s+(\d+)", re.MULTILINE)
READY_LINES = ("Server is ready", "Ready to accept connections")
"""What nats-server and redis-server log once they have loaded their data."""


class Measurement(NamedTuple):
    """What happened between the start signal and the last message."""

    seconds: float
    received: int
    cpu_seconds: dict[str, float]
    """By role, including ``server``."""
    switches: dict[str, int]
    """Voluntary context switches by role: how often its threads went to sleep."""
    inboxes: dict[str, list[list[int]]]
    """The ids in each inbox, by role."""
    delays: list[float]
    is_complete: bool


class Turn:
    """Starts processes that ``stack`` kills. Every wait ends at ``deadline``, a monotonic time."""

    def __init__(
        self,
        system: str,
        client_class: type[Client],
        settings: Settings,
        files: dict[str, str],
        directory: Path,
        deadline: float,
        stack: ExitStack,
    ) -> None:
        self.client_class, self.deadline = client_class, deadline
        self._system, self._settings, self._files, self._directory = system, settings, files, directory
        self._participants: list[Participant] = []
        stack.callback(self._kill_participants)
        self._stack = stack

    def start_server(self, *, durable: bool = True, group: bool = False) -> None:
        """Start an empty server, and create its stream and ``group`` where the system needs it."""
        self._durable = durable
        self._launch_server()
        self.spawn("setup", partial(roles.prepare, group=group))
        self.wait_until_ready()
        self._kill_participants()

    def restart_server(self) -> None:
        """Kill the server and start it on the same data."""
        _kill(self.server)
        self._launch_server()

    def _launch_server(self) -> None:
        log, ticket, port = self._directory / "server.log", self._directory / "ticket", free_port()
        data = self._directory / "data" if self._durable else None
        ticket.unlink(missing_ok=True)
        if self._system == "redis":
            command = redis_command(port, self._files, data)
        elif self._system in ("nats", "jetstream"):
            command = nats_command(port, self._files, data if self._system == "jetstream" else None)
        else:
            command = [sys.executable, "-m", "broker", "hub", "--open", "--http", "127.0.0.1:0"]
            command += ["--ticket-file", str(ticket), *(["--data", str(data)] if data else [])]
        with log.open("w") as output:
            self.server = subprocess.Popen(
                [*KILL_WITH_PARENT, *command], stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self._stack.callback(_kill, self.server)
        if not self._wait(lambda: ticket.exists() or any(line in log.read_text() for line in READY_LINES)):
            raise TimeoutError("the server did not start in time")
        self.address = Address(ticket.read_text().strip() if ticket.exists() else str(port), self._files["ca"])

    def spawn(self, name: str, role: Role) -> Participant:
        """Start a participant of the next measurement."""
        self._participants.append(Participant(name, role, self.client_class, self.address, self._settings))
        return self._participants[-1]

    def wait_until_ready(self) -> None:
        if not self._wait(lambda: all(one.is_ready for one in self._participants)):
            raise TimeoutError("the clients did not connect in time")

    def measure(self, senders: Sequence[Participant], receivers: Sequence[Participant], due: int) -> Measurement:
        """Run the participants until the senders have finished and the receivers have ``due`` messages."""
        self.wait_until_ready()
        time.sleep(SETTLE_SECONDS)
        everyone = self._participants
        switches_before = self.count_switches()
        meters = [("server", CpuMeter(self.server.pid)), *((one.name, CpuMeter(one.pid)) for one in everyone)]
        began = time.monotonic()
        for one in everyone:
            one.start()
        is_complete = self._wait(
            lambda: sum(one.received for one in receivers) >= due and all(one.is_finished for one in senders)
        )
        ended = max(one.last_time for one in everyone) if is_complete else time.monotonic()
        received = sum(one.received for one in receivers)
        cpu_seconds: dict[str, float] = {}
        for name, meter in meters:
            cpu_seconds[name] = cpu_seconds.get(name, 0) + meter.lap()["all"]
        switches = {name: count - switches_before[name] for name, count in self.count_switches().items()}
        time.sleep(SETTLE_SECONDS)
        inboxes: dict[str, list[list[int]]] = {}
        delays: list[float] = []
        for one in everyone:
            records = one.collect(COLLECT_TIMEOUT)
            inboxes.setdefault(one.name, []).extend(records.inboxes)
            delays += records.delays
        self._kill_participants()
        return Measurement(ended - began, received, cpu_seconds, switches, inboxes, delays, is_complete)

    def count_switches(self) -> Counter[str]:
        """Return the voluntary context switches of all living threads so far, by role."""
        counts = Counter[str]()
        for name, pid in (("server", self.server.pid), *((one.name, one.pid) for one in self._participants)):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(OSError):  # the thread has ended meanwhile
                    counts[name] += int(VOLUNTARY_SWITCHES.findall((thread / "status").read_text())[0])
        return counts

    def _wait(self, condition: Callable[[], Any]) -> bool:
        """Wait for ``condition``, and return False at the deadline. Raise RuntimeError if a process exits."""
        names = {one.sentinel: one.name for one in self._participants}
        while not condition():
            if time.monotonic() > self.deadline:
                return False
            if exited := wait(list(names), POLL_SECONDS):
                raise RuntimeError(f"a {next(name for fd, name in names.items() if fd in exited)} exited")
            if self.server.poll() is not None:
                raise RuntimeError(f"the server exited: {(self._directory / 'server.log').read_text()[-300:]}")
        return True

    def _kill_participants(self) -> None:
        while self._participants:
            self._participants.pop().kill()


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()
