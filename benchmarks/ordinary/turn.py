"""The server and the participants of one turn, and the measurement of their work."""

from __future__ import annotations

import os
import pkgutil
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
from benchmarks.ordinary.systems import PEERS, SYSTEMS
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
    counts: list[int]
    """The number of events at each subscriber that decodes nothing."""


class Turn:
    """Starts processes that ``stack`` kills. Every wait ends at ``deadline``, a monotonic time."""

    def __init__(
        self,
        system: str,
        settings: Settings,
        files: dict[str, str],
        directory: Path,
        deadline: float,
        stack: ExitStack,
    ) -> None:
        self.system = SYSTEMS[system]
        self.deadline = deadline
        self.client_class: type[Client] = pkgutil.resolve_name(f"benchmarks.ordinary.{self.system.client}")
        self.files, self.directory, self._settings = files, directory, settings
        self.server: subprocess.Popen[bytes] | Participant
        self._participants: list[Participant] = []
        stack.callback(self._kill_participants)
        self._stack = stack
        self._hub_config: dict[str, dict[str, Any]] = {
            "topics": {"carrier": settings.carrier} if settings.carrier else {},
            "web": {"cert": files["cert"], "key": files["key"]} if self.system.transport == "websocket" else {},
        }

    @property
    def seconds_left(self) -> float:
        return max(self.deadline - time.monotonic(), POLL_SECONDS)

    def start_server(self, *, durable: bool = True, group: bool = False) -> None:
        """Start an empty server, and create its stream and ``group`` where the system needs it."""
        self._data = self.directory / "data" if durable else None
        if self._settings.embeds_hub:
            self._embed_server()
            return
        self.launch_server(self._data)
        self.spawn("setup", partial(roles.prepare, group=group))
        self.wait_until_ready()
        self._kill_participants()

    def restart_server(self) -> None:
        """Kill the server and start it on the same data."""
        assert isinstance(self.server, subprocess.Popen)
        _kill(self.server)
        self.launch_server(self._data)

    def launch_server(self, data: Path | None) -> None:
        """Run the server's own command, and wait until it is ready."""
        log, ticket, self.port = self.directory / "server.log", self.directory / "ticket", free_port()
        ticket.unlink(missing_ok=True)
        environment = dict(os.environ)
        if self.system.server == "redis":
            command = redis_command(self.port, self.files, data)
        elif self.system.server in PEERS:
            command = nats_command(self.port, self.files, data if self.system.server == "jetstream" else None)
        else:
            command = [sys.executable, "-m", "broker", "hub", "--open", "--http", f"127.0.0.1:{self.port}"]
            command += ["--ticket-file", str(ticket), *(["--data", str(data)] if data else [])]
            for section, values in self._hub_config.items():
                environment |= {f"BROKER_{section}_{key}".upper(): str(value) for key, value in values.items()}
        with log.open("w") as output:
            self.server = subprocess.Popen(
                [*KILL_WITH_PARENT, *command], env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self._stack.callback(_kill, self.server)
        if not self._wait(lambda: ticket.exists() or any(line in log.read_text() for line in READY_LINES)):
            raise TimeoutError("the server did not start in time")
        self._set_address(ticket.read_text().strip() if ticket.exists() else str(self.port))

    def _embed_server(self) -> None:
        """Fork a participant that runs our hub or a bare one. Bare WebSocket hubs are fastest on uvloop."""
        self.port, is_bare, settings = free_port(), self.system.server != "hub", self._settings
        if is_bare:
            settings = settings._replace(loop="uvloop")
        serve = pkgutil.resolve_name(f"benchmarks.tuned.{self.system.server if is_bare else 'hub:serve'}")
        role = partial(serve, config={"http": f"127.0.0.1:{self.port}", "data": self._data, **self._hub_config})
        self.server = server = Participant("server", role, self.client_class, Address("", ""), settings)
        self._stack.callback(server.kill)
        self._stack.callback(self._kill_participants)  # first, or they would log the lost connection
        if not self._wait(lambda: server.is_ready):
            raise TimeoutError("the server did not start in time")
        self._set_address(server.collect(COLLECT_TIMEOUT).ticket)

    def _set_address(self, ticket_or_port: str) -> None:
        server = f"wss://127.0.0.1:{self.port}/ws" if self.system.transport == "websocket" else ticket_or_port
        self.address = Address(server, self.files["ca"])

    def spawn(self, name: str, role: Role, loop: str = "") -> Participant:
        """Start a participant of the next measurement, on ``loop`` or on that of the row."""
        settings = self._settings._replace(loop=loop or self._settings.loop)
        self._participants.append(Participant(name, role, self.client_class, self.address, settings))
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
        counts: list[int] = []
        for one in everyone:
            records = one.collect(COLLECT_TIMEOUT)
            inboxes.setdefault(one.name, []).extend(records.inboxes)
            delays += records.delays
            counts += records.counts
        self._kill_participants()
        return Measurement(ended - began, received, cpu_seconds, switches, inboxes, delays, is_complete, counts)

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
        names = {one.sentinel: one.name for one in (self.server, *self._participants) if isinstance(one, Participant)}
        while not condition():
            if time.monotonic() > self.deadline:
                return False
            if exited := wait(list(names), POLL_SECONDS):
                raise RuntimeError(f"a {next(name for fd, name in names.items() if fd in exited)} exited")
            if isinstance(self.server, subprocess.Popen) and self.server.poll() is not None:
                raise RuntimeError(f"the server exited: {(self.directory / 'server.log').read_text()[-300:]}")
        return True

    def _kill_participants(self) -> None:
        while self._participants:
            self._participants.pop().kill()


def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()
