"""Executes the plan of a storm: starts the processes, kills, freezes and cuts them off, and returns their records.

No process outlives the run: each is killed by its pid, and also dies with the parent process.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import orjson

from tests import releases
from tests.cli.processes import COMMAND, environment
from tests.faults.storm.plan import Fault, Plan, Program, Rollback
from tests.faults.storm.proxy import UdpProxy
from tests.faults.storm.records import Record, Row, read
from tests.faults.storm.restores import move, put_back, snapshot
from tests.redis.servers import DURABLE, RedisServer

__all__ = ["last_release", "storm"]

START_TIMEOUT = 40.0
"""Seconds that a process may take to report that it is ready."""
FINISH_TIMEOUT = 90.0
"""Seconds that a client process may take to finish. A subscriber waits up to 45 s for its final verdict."""
DIES_WITH_US = ("setpriv", "--pdeathsig", "KILL")


def last_release(folder: Path) -> dict[str, str]:
    """Return the variables with which a process runs this checkout's storm on the last release's package."""
    variables = releases.environment(releases.LAST)
    package = folder / "release" / "broker"  # alone, because the release has a storm of its own
    package.parent.mkdir(parents=True)
    package.symlink_to(Path(variables["PYTHONPATH"]) / "broker")
    return variables | {"PYTHONPATH": f"{package.parent}:{releases.ROOT}"}


class StormProcess:
    """A hub or client process of a storm, which can be killed and started again."""

    def __init__(self, name: str, folder: Path, record: Record) -> None:
        self.name, self.folder = name, folder
        self._record = record
        self.process: asyncio.subprocess.Process | None = None
        self.incarnation = 0
        self.release: Mapping[str, str] = {}
        """The variables that select another release of the product, if any."""

    async def launch(self, command: list[str], env: Mapping[str, str]) -> None:
        self.incarnation += 1
        with (self.folder / f"{self.name}.errors").open("ab") as errors:
            self.process = await asyncio.create_subprocess_exec(
                *DIES_WITH_US, *command, stdin=-1, stdout=-1, stderr=errors, env=environment(**env, **self.release)
            )

    async def start(self) -> None:
        raise NotImplementedError

    async def cut(self, seconds: float) -> None:
        """Drop the process's packets for a while."""
        raise NotImplementedError

    async def line(self, timeout: float) -> bytes:
        """Read the next line of the process's standard output."""
        assert self.running.stdout is not None
        async with asyncio.timeout(timeout):
            return await self.running.stdout.readline()

    @property
    def running(self) -> asyncio.subprocess.Process:
        assert self.process is not None
        return self.process

    def signal(self, number: int) -> None:
        if self.process is not None and self.process.returncode is None:
            self.process.send_signal(number)

    async def kill(self) -> None:
        self.check()
        self.signal(signal.SIGKILL)
        if self.process is not None:
            await self.process.wait()

    def check(self) -> None:
        """Record a violation if the process has exited with an error."""
        if self.process is not None and self.process.returncode:
            text = (self.folder / f"{self.name}.errors").read_text(errors="replace")
            self._record("died", process=self.name, error=f"status {self.process.returncode}, {text[-2_000:]}")


class HubProcess(StormProcess):
    ticket = ""
    command: Sequence[str] = COMMAND

    def __init__(self, name: str, folder: Path, record: Record, config: Mapping[str, object]) -> None:
        super().__init__(name, folder, record)
        self._env = {f"BROKER_{key.upper()}": str(value) for key, value in {"http": "off", **config}.items()}

    @property
    def data(self) -> Path:
        return self.folder / self.name

    async def start(self) -> None:
        if self.incarnation % 2:  # at every other restart, since a hub must not take a move for a restore
            await asyncio.to_thread(move, self.data)
        await self.launch([*self.command, "hub", "--data", str(self.data), "--open", "--json"], self._env)
        self.ticket = orjson.loads(await self.line(START_TIMEOUT))["ticket"]

    async def snapshot(self) -> dict[str, float]:
        """Make an unmarked copy of the data directory, and return the fields for `restore`."""
        return await asyncio.to_thread(snapshot, [self.data], [self.running.pid])

    async def restore(self, copy: Mapping[str, float]) -> None:
        """Put the copy in the place of the data directory. The hub must be down."""
        await asyncio.to_thread(put_back, self.data)
        self._record("restore", **copy)

    async def invite(self) -> str:
        """Create an invite with which another hub can join this hub's cluster."""
        admin = ("--key", str(self.data / "admin.key"), "--scopes", "realm", "--json")
        process = await asyncio.create_subprocess_exec(
            *DIES_WITH_US, *COMMAND, "invite", self.ticket, *admin, stdout=-1, env=environment()
        )
        async with asyncio.timeout(START_TIMEOUT):
            out, _ = await process.communicate()
        return str(orjson.loads(out)["ticket"])

    def set_invite(self, invite: str) -> None:
        self._env["BROKER_JOIN"] = invite


class ProgramProcess(StormProcess):
    def __init__(self, program: Program, folder: Path, record: Record, hub: HubProcess, seed: int) -> None:
        super().__init__(program.name, folder, record)
        self.module, self._arguments, self._hub, self._seed = program.module, program.arguments, hub, seed
        self.proxy: UdpProxy | None = None

    def file(self, incarnation: int) -> Path:
        return self.folder / f"{self.name}.{incarnation}.ndjson"

    async def start(self) -> None:
        ticket = await self._route_to_hub()
        incarnation = self.incarnation + 1
        arguments = {**self._arguments, "ticket": ticket, "seed": f"{self._seed} {self.name} {incarnation}"}
        command = [sys.executable, "-m", f"tests.faults.storm.{self.module}", str(self.file(incarnation))]
        before = self.file(self.incarnation)
        previous = [str(before)] if self.module == "subscriber" and before.exists() else []
        await self.launch([*command, orjson.dumps(arguments).decode(), *previous], {})

    async def _route_to_hub(self) -> str:
        """Return the ticket for a new incarnation, which leads through a new proxy."""
        self.close_proxy()
        self.proxy, ticket = await UdpProxy.to(self._hub.ticket)
        return ticket

    async def cut(self, seconds: float) -> None:
        if (proxy := self.proxy) is not None:
            proxy.cut = True
            await asyncio.sleep(seconds)
            proxy.cut = False

    def close_proxy(self) -> None:
        if self.proxy is not None:
            self.proxy.close()

    async def finish(self) -> None:
        """Tell a publisher process to stop publishing, and wait until all its events are acknowledged."""
        assert self.running.stdin is not None
        self.running.stdin.write(b"\n")
        await self.line(FINISH_TIMEOUT)

    async def end(self) -> None:
        """Close the process's standard input, and wait until it has recorded its results and exited."""
        assert self.running.stdin is not None
        self.running.stdin.close()
        async with asyncio.timeout(FINISH_TIMEOUT):
            await self.running.wait()
        self.check()


class Client(ProgramProcess):
    """A client process that reports when it is ready, and takes commands (client.py)."""

    async def start(self) -> None:
        await super().start()
        await self._wait_ready()

    async def command(self, text: str) -> None:
        assert self.running.stdin is not None
        self.running.stdin.write(f"{text}\n".encode())
        await self._wait_ready()

    async def run_once(self) -> None:
        await super().start()
        await self.end()

    async def _wait_ready(self) -> None:
        try:
            if await self.line(FINISH_TIMEOUT):
                return
        except TimeoutError:
            pass
        errors = (self.folder / f"{self.name}.errors").read_text(errors="replace")
        raise RuntimeError(f"{self.name} has exited or does not answer: {errors[-2_000:]}")


async def inject(fault: Fault, process: StormProcess, record: Record) -> None:
    """Wait until a fault is due, apply it, and undo it when its time is over."""
    await asyncio.sleep(fault.at)
    record("fault", fault=fault.what, process=fault.target, seconds=fault.seconds)
    if fault.what == "kill":
        await process.kill()
        if isinstance(process, HubProcess):
            record("killed", process=process.name)
        await asyncio.sleep(fault.seconds)
        await process.start()
    elif fault.what == "freeze":
        process.signal(signal.SIGSTOP)
        await asyncio.sleep(fault.seconds)
        process.signal(signal.SIGCONT)
    else:
        await process.cut(fault.seconds)


async def inject_in_turn(fault: Fault, process: StormProcess, record: Record, turn: asyncio.Lock) -> None:
    """Inject a fault once it is due and the process has no other, which ``turn`` stands for."""
    await asyncio.sleep(fault.at)
    async with turn:
        await inject(replace(fault, at=0), process, record)


async def roll_back(plan: Rollback, hub: HubProcess, record: Record, turn: asyncio.Lock) -> None:
    """Copy a hub's data directory, and later kill the hub and start it from that copy."""
    await asyncio.sleep(plan.copy_at)
    async with turn:
        copy = await hub.snapshot()
    await asyncio.sleep(plan.loses)
    async with turn:
        await hub.kill()
        record("killed", process=hub.name)
        await hub.restore(copy)
        await asyncio.sleep(plan.down)
        await hub.start()


@asynccontextmanager
async def processes(
    plan: Plan, folder: Path, record: Record
) -> AsyncIterator[tuple[list[HubProcess], list[ProgramProcess]]]:
    """Yield the hub and client processes of a plan, not yet started, and kill them all on exit.

    The hubs of a cluster share a Redis server, which has no faults.
    """
    servers = ExitStack()
    shared = {}
    if len(plan.hubs) > 1:
        shared["store_engine"] = servers.enter_context(RedisServer(folder / "redis", *DURABLE)).url
    hubs = [HubProcess(f"hub{n}", folder, record, config | shared) for n, config in enumerate(plan.hubs)]
    programs = [ProgramProcess(one, folder, record, hubs[one.hub], plan.seed) for one in plan.programs]
    try:
        yield hubs, programs
    finally:
        for one in (*programs, *hubs):
            one.signal(signal.SIGKILL)
        servers.close()
        for one in programs:
            one.close_proxy()
        for one in (*programs, *hubs):
            if one.process is not None:
                await one.process.wait()


async def storm(plan: Plan, folder: Path, release: Mapping[str, str] | None = None) -> list[list[Row]]:
    """Run a storm in the empty ``folder``, and return the rows that each process recorded there."""
    record = Record(folder / "runner.ndjson")
    limits = {"evicts_topics": plan.evicts_topics, "ring_events": plan.ring_events}
    record("storm", hubs=len(plan.hubs), keeps_history=plan.keeps_history, **limits)
    async with processes(plan, folder, record) as (hubs, programs):
        by_name: dict[str, StormProcess] = {one.name: one for one in (*hubs, *programs)}
        for process in by_name.values():
            process.release = release or {}
        await hubs[0].start()
        for other in hubs[1:]:
            other.set_invite(await hubs[0].invite())
            await other.start()
        await asyncio.gather(*(one.start() for one in programs))
        turns = defaultdict[str, asyncio.Lock](asyncio.Lock)
        async with asyncio.TaskGroup() as group:
            for fault in plan.faults:
                group.create_task(inject_in_turn(fault, by_name[fault.target], record, turns[fault.target]))
            if plan.rollback:
                group.create_task(roll_back(plan.rollback, hubs[0], record, turns[hubs[0].name]))
            group.create_task(asyncio.sleep(plan.seconds))
        publishers = [one for one in programs if one.module == "publisher"]
        subscribers = [one for one in programs if one.module == "subscriber"]
        await asyncio.gather(*(one.finish() for one in publishers))
        for some in (subscribers, publishers):
            await asyncio.gather(*(one.end() for one in some))
        for hub in hubs:
            hub.check()
    return [read(file) for file in files(folder)]


def files(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.ndjson"))
