"""Executes the plan of a storm's fleet at a hub of its own, and returns the records (see checker.py)."""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import orjson

from broker import keys
from broker.lab.wan import HUB, MAX_SPOKE_HOSTS, UNBOUND, Wan, address, spoke_hosts
from tests.cli.processes import COMMAND
from tests.faults.storm.client import TIMEOUT
from tests.faults.storm.files.fleet.checker import LEAVES
from tests.faults.storm.files.fleet.plan import PROGRAMS, WITH_HANDLER, Plan, topics
from tests.faults.storm.files.fleet.versions import read_version
from tests.faults.storm.files.hosts import ClientHost, Host, HubHost, until
from tests.faults.storm.files.paths import Paths
from tests.faults.storm.plan import Program
from tests.faults.storm.records import Record, Row, read
from tests.faults.storm.runner import files

__all__ = ["storm"]

MBIT = 30
SETTLE_SECONDS = 25.0
START_SECONDS = 45.0
"""The time after a hub's start for which installers may wait, and after a kill the receipts are partial."""
REPAIR_SECONDS = 80.0
"""About a minute to notice a damaged file, and the time to fetch it."""
REINSTALL_SECONDS = 3.0
"""The time in which an installer would run for a file that was fetched again."""
SAVE_SECONDS = 5.0
"""The time within which a hub saves its subscribers."""
RETENTION_SECONDS = 2.5
"""Two runs of a hub's retention."""


class Fleet:
    """The processes of one run, the steps of a plan, and what the receipts should therefore become."""

    def __init__(self, plan: Plan, wan: Wan, release: Mapping[str, str]) -> None:
        self._plan, self._wan, self._release = plan, wan, release
        self._folder = wan.directory
        self._record = Record(self._folder / "runner.ndjson")
        self._paths = Paths(self._folder, PROGRAMS)
        self._free_hosts = iter(spoke_hosts(MAX_SPOKE_HOSTS))
        self._hub = HubHost("hub", self._folder, self._record, {"bind": f"{address(HUB)}:4433"})
        self._hub.attach(wan, HUB, MBIT, release)
        self._hub.hurry(is_long=plan.is_long)
        self._cron = Host("cron", self._folder, self._record)
        self._cron.attach(wan, UNBOUND, MBIT, release)
        self._arguments = {name: dict(one) for name, one in PROGRAMS.items() if not one.get("is_command")}
        """What each device's next incarnation is started with."""
        self._devices = {name: self._make_client(name, "device", one) for name, one in self._arguments.items()}
        self._office = self._make_client("office", "office", {"key": f"{self._folder}/hub/admin.key"})
        self._hosts: dict[str, Host] = {**self._devices, "office": self._office, "cron": self._cron, "hub": self._hub}
        self._down: dict[str, str] = {}
        """The fault of each process that has one."""
        self._versions: dict[str, dict[str, Any]] = {}
        """The newest version of each channel."""
        self._sends = 0
        self._fetched: dict[str, int] = {}
        """By topic, the version for which the command has run last."""
        self._members = {(one["key"], topic) for name, one in PROGRAMS.items() for topic in self._followed_by(name)}
        self._leaving = set[tuple[str, str]]()
        """The keys and topics for which nothing is expected yet."""
        self._hub_started = -math.inf
        self._copy: dict[str, float] = {}

    def _make_client(self, name: str, module: str, arguments: dict[str, Any]) -> ClientHost:
        number = next(self._free_hosts)
        arguments |= {"name": name, "bind": f"{address(number)}:0"}
        program = Program(name, f"files.fleet.{module}", 0, arguments)
        client = ClientHost(program, self._folder, self._record, self._hub, self._plan.seed)
        client.attach(self._wan, number, MBIT, self._release)
        return client

    async def run(self) -> None:
        self._record("fleet", is_long=self._plan.is_long)
        await self._hub.start()
        clients = [*self._devices.values(), self._office]
        await asyncio.gather(*(one.start() for one in clients))
        for method, *arguments in self._plan.steps:
            await getattr(self, method)(*arguments)
        await asyncio.gather(*(one.end() for one in clients))
        self._hub.check()
        for name in self._hosts:
            self._record("log", process=name, text=(self._folder / f"{name}.errors").read_text(errors="replace"))

    async def close(self) -> None:
        for host in self._hosts.values():
            host.signal(signal.SIGKILL)
        await asyncio.gather(*(one.process.wait() for one in self._hosts.values() if one.process is not None))

    def _followed_by(self, name: str) -> tuple[str, ...]:
        channel = self._arguments.get(name, {}).get("channel")
        return topics(channel) if channel else ()

    def _expect(self, key: str, topic: str, version: dict[str, Any]) -> str | list[str]:
        if (key, topic) not in self._members:
            return "absent"
        if key == "cron":
            return "received" if self._fetched.get(topic) == version["number"] else "listed"
        names = [name for name, one in PROGRAMS.items() if one["key"] == key and topic in self._followed_by(name)]
        if live := [name for name in names if name not in self._down]:
            return [name for name in live if name in version.get("fails", ())] or "received"
        return "listed"

    @property
    def _patience(self) -> float:
        """The seconds within which the fleet must have caught up."""
        return SETTLE_SECONDS + max(0.0, self._hub_started + START_SECONDS - time.monotonic())

    async def _tell_office(self, *command: Any) -> None:
        await self._office.command(orjson.dumps(command).decode())

    # The steps.

    async def settle(self) -> None:
        all_keys = sorted({one["key"] for one in PROGRAMS.values()})
        expected = {
            topic: {key: self._expect(key, topic, version) for key in all_keys if (key, topic) not in self._leaving}
            for channel, version in self._versions.items()
            for topic in topics(channel)
        }
        await self._tell_office("settle", expected, self._patience)

    async def send(self, channel: str, behaviour: dict[str, Any]) -> None:
        self._sends += 1
        self._versions[channel] = {"number": self._sends, **behaviour}
        await self._tell_office("send", channel, self._versions[channel])

    async def fetch(self, channel: str) -> None:
        """Run ``broker receive`` once, as cron does."""
        topic, path, key = topics(channel)[0], self._paths.by_name["cron"], self._folder / "cron.key"
        keys.load_or_create(key)
        self._members.add(("cron", topic))
        self._fetched[topic] = self._versions[channel]["number"]
        self._record("following", name="cron", topic=topic)
        since = time.monotonic()
        flags = ["--key", str(key), "--spoke-name", "cron", "--timeout", str(self._patience)]
        await self._cron.launch([*COMMAND, "receive", self._hub.ticket, topic, str(path), *flags], {})
        await self._cron.running.communicate()
        if self._cron.running.returncode or not (version := read_version(path)):
            self._record("not fetched", name="cron", topic=topic, error=f"status {self._cron.running.returncode}")
            return
        for what in ("began", "done"):
            self._record(what, name="cron", topic=topic, version=version["number"], since=since)

    async def visit(self, channel: str) -> None:
        self._leaving.add(("visitor", topics(channel)[0]))
        await self._devices["visitor"].command(f"visit {channel}")

    async def move(self, channel: str | None) -> None:
        self._leaving |= {("mover", topic) for topic in self._followed_by("mover")}
        self._arguments["mover"]["channel"] = channel
        self._members |= {("mover", topic) for topic in self._followed_by("mover")}
        await self._devices["mover"].command(f"move {channel or ''}")

    async def await_leaves(self) -> None:
        self._members -= self._leaving
        self._leaving.clear()
        await self.settle()

    async def outwait_leaves(self) -> None:
        """Give the hub the time to drop a member that it should keep."""
        self._leaving.clear()
        await asyncio.sleep(LEAVES + 1)

    async def await_save(self) -> None:
        await asyncio.sleep(SAVE_SECONDS)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def await_download(self, name: str) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_SECONDS):
                await until(lambda: self._paths.is_downloading(name))
                self._record("overtaking")

    async def down(self, name: str, fault: str) -> None:
        host = self._hosts[name]
        self._down[name] = fault
        self._record("down", name=name, fault=fault)
        if fault == "kill":
            await host.kill()
        elif fault == "freeze":
            host.signal(signal.SIGSTOP)
        elif fault == "cut":
            self._wan.configure(host.number, loss=1)
        elif host is self._hub:
            host.signal(signal.SIGTERM)
            async with asyncio.timeout(TIMEOUT):
                await host.running.wait()
            host.check()
        else:
            await self._devices[name].end()

    async def up(self, name: str) -> None:
        host, fault = self._hosts[name], self._down.pop(name)
        if fault == "freeze":
            host.signal(signal.SIGCONT)
        elif fault == "cut":
            self._wan.configure(host.number, loss=0)
        else:
            await host.start()
        if name == "hub":
            self._hub_started = time.monotonic()
        self._record("up", name=name)

    async def up_broken(self, name: str) -> None:
        """Start a device whose program follows nothing. It counts as down."""
        arguments = self._arguments[name]
        channel, arguments["channel"] = arguments["channel"], None
        await self._devices[name].start()
        arguments["channel"] = channel
        self._record("broken", name=name)

    async def jump(self, weeks: int) -> None:
        await self.down("hub", "stop")
        self._hub.days_ahead += 7 * weeks
        self._record("jump", weeks=weeks)
        await self.up("hub")
        await asyncio.sleep(RETENTION_SECONDS)

    async def copy(self) -> None:
        self._copy = await self._hub.snapshot()

    async def replace_sender(self) -> None:
        await self._tell_office("replace_sender")

    async def witness(self, answers: int) -> None:
        """Have the hub answer each running device that has a handler, and so follows the stable channel."""
        running = [self._devices[name] for name in WITH_HANDLER if name not in self._down]
        await asyncio.gather(*(one.command(f"probe {answers}") for one in running))

    async def restore(self, first: str, lead: float) -> None:
        """Start the hub from the copy. The device ``first`` boots ``lead`` seconds before any other spoke returns."""
        others = [self._office, *(one for name, one in self._devices.items() if name not in self._down)]
        for host in others:
            host.signal(signal.SIGSTOP)
        await self.down("hub", "kill")
        await self._hub.restore(self._copy)
        self._fetched.clear()  # a restored hub trusts no receipt of a device that is off
        await self.up("hub")
        await self.up(first)
        await asyncio.sleep(lead)
        for host in others:
            host.signal(signal.SIGCONT)

    async def await_version(self, name: str) -> None:
        """Wait until a device has the newest file of the stable channel."""
        path, version = self._paths.by_name[name], self._versions["stable"]
        try:
            async with asyncio.timeout(SETTLE_SECONDS):
                await until(lambda: read_version(path) == version)
        except TimeoutError:
            self._record("not fetched", name=name, topic=topics("stable")[0], error="it still waits after a new send")

    async def accept_loss(self) -> None:
        await self._tell_office("accept_loss")

    async def damage(self, kinds: dict[str, str]) -> None:
        await asyncio.gather(*(self._damage(name, how) for name, how in kinds.items()))

    async def _damage(self, name: str, how: str) -> None:
        path = self._paths.by_name[name]
        version, whole = read_version(path), path.read_bytes()
        self._record("damaged", name=name, how=how)
        if how == "deleted":
            path.unlink()
        else:
            path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
        try:
            async with asyncio.timeout(REPAIR_SECONDS):
                await until(lambda: read_version(path) == version)
        except TimeoutError:
            self._record("not repaired", name=name, how=how)
        else:
            self._record("repaired", name=name, how=how)
            await asyncio.sleep(REINSTALL_SECONDS)


async def storm(plan: Plan, folder: Path, release: Mapping[str, str]) -> list[Row]:
    """Run a fleet in the new ``folder``, and return the rows that its processes recorded there."""
    with Wan(folder, seed=plan.seed) as wan:
        fleet = Fleet(plan, wan, release)
        try:
            await fleet.run()
        finally:
            await fleet.close()
    return [row for file in files(folder) for row in read(file)]
