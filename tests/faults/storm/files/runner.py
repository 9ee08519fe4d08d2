"""Executes the plan of a file storm, and returns the records of its processes (see checker.py)."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from broker.lab.authority import Authority
from broker.lab.wan import HUB, MAX_SPOKE_HOSTS, UNBOUND, Wan, address, spoke_hosts
from tests.faults.storm.files.checker import lagging
from tests.faults.storm.files.hosts import ClientHost, Host, HubHost, until
from tests.faults.storm.files.paths import Paths
from tests.faults.storm.files.plan import MAX_FILE_BYTES, SENDERS, Plan, Round, Send, Strike
from tests.faults.storm.files.spokes import TOPIC
from tests.faults.storm.plan import IDLE_TIMEOUT, Fault, Program
from tests.faults.storm.records import Record, Row, read
from tests.faults.storm.runner import files, inject

__all__ = ["storm"]

HUB_ADDRESS = f"{address(HUB)}:4433"
HUB_MBIT = 30
"""Less than the receivers' lines together, so that neighbours are of use."""
SPOKE_MBIT = 30
STRIKE_PATIENCE = 10.0
"""Seconds after a round's sends at which a fault stops waiting for a transfer."""
AFTER_PURGE = 2.5
"""Seconds for which a purged topic stays empty after the fault, so that postponed installers are due."""


class Storm:
    """The processes of one run, and its steps."""

    def __init__(self, plan: Plan, wan: Wan, release: Mapping[str, str]) -> None:
        self._release = release
        self._plan = plan
        self._wan = wan
        self._folder = wan.directory
        self._record = Record(self._folder / "runner.ndjson")
        self._paths = Paths(self._folder, plan.receivers)
        self._authority = Authority(self._folder)
        self._fleet = {"receivers": plan.receivers, "uninstallable": plan.uninstallable}
        self._free_hosts = iter(spoke_hosts(MAX_SPOKE_HOSTS))
        self._hub = self._make_hub()
        self._clients = {name: self._make_client(name, "receiver", one) for name, one in plan.receivers.items()}
        self._clients |= {name: self._make_client(name, "sender", {}) for name in SENDERS}
        self._clients["observer"] = self._make_client("observer", "observer", {"key": f"{self._folder}/hub/admin.key"})
        self._hosts: dict[str, Host] = {**self._clients, "hub": self._hub}
        self._traffic = wan.meter()
        """Gives a host's traffic in the current round."""
        self._sending: dict[str, asyncio.Task[None]] = {}
        """The latest send of each sender."""

    def _make_hub(self) -> HubHost:
        issued = self._authority.issue("web", [address(HUB)])
        config = {
            "bind": HUB_ADDRESS,
            "http": HUB_ADDRESS,
            "web_cert": issued.cert,
            "web_key": issued.key,
            "limits_idle_timeout": IDLE_TIMEOUT,
            "topics_retention": json.dumps({TOPIC: {"bytes": 6 * MAX_FILE_BYTES}}),
        }
        hub = HubHost("hub", self._folder, self._record, config)
        hub.attach(self._wan, HUB, HUB_MBIT, self._release)
        hub.hurry(is_long=self._plan.is_long)
        return hub

    def _make_client(self, name: str, module: str, own: dict[str, Any]) -> ClientHost:
        number = UNBOUND if own.get("websocket") else next(self._free_hosts)
        arguments = {
            "name": name,
            "bind": f"{address(number)}:0",
            "url": f"wss://{HUB_ADDRESS}/ws",
            "hub_ca": str(self._authority.file),
        }
        program = Program(name, f"files.{module}", 0, arguments | self._fleet | own)
        client = ClientHost(program, self._folder, self._record, self._hub, self._plan.seed)
        client.attach(self._wan, number, SPOKE_MBIT, self._release)
        return client

    async def run(self) -> None:
        self._record("storm", **self._fleet)
        await self._hub.start()
        await asyncio.gather(*(one.start() for one in self._clients.values()))
        for one in self._plan.rounds:
            await self._play(one)
            if one.settles and not await self._settle():
                break
            if one.settles and one.window == "opens":
                self._paths.window.touch()
                if not await self._settle():
                    break
        await asyncio.gather(*(one.end() for one in self._clients.values()))
        self._hub.check()
        for name in self._hosts:
            self._record("log", process=name, text=(self._folder / f"{name}.errors").read_text(errors="replace"))

    async def _play(self, plan: Round) -> None:
        """Send a round's files, and apply and undo its faults."""
        if plan.purge:
            await self._purge(plan.purge)
        if plan.window == "open":
            self._paths.window.touch()
        else:
            self._paths.window.unlink(missing_ok=True)
        changes = [send.change for send in plan.sends]
        self._record("round", changes=changes, size=len(plan.sends[0].content))
        self._traffic = self._wan.meter()
        async with asyncio.TaskGroup() as group:
            if plan.absence:
                group.create_task(inject(plan.absence, self._hosts[plan.absence.target], self._record))
            for send in plan.sends:
                (self._folder / send.sha256).write_bytes(send.content)
                self._start_send(send, group)
            arrival = group.create_task(self._wait_for_arrival(plan))
            await asyncio.gather(*(group.create_task(self._strike(one, plan, arrival, group)) for one in plan.strikes))
            arrival.cancel()

    async def _purge(self, fault: Fault) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(inject(fault, self._hosts[fault.target], self._record))
            await self._clients["observer"].command("purge")
        await asyncio.sleep(AFTER_PURGE)

    def _start_send(self, send: Send, group: asyncio.TaskGroup) -> None:
        self._sending[send.sender] = group.create_task(self._clients[send.sender].command(send.sha256))

    async def _wait_for_arrival(self, plan: Round) -> None:
        """Return when the round has no transfer left that a fault could meet."""
        hashes = {send.sha256 for send in plan.sends}
        await until(lambda: all(map(self._has_ended, plan.sends)))
        with suppress(TimeoutError):
            async with asyncio.timeout(STRIKE_PATIENCE):
                await until(lambda: hashes.issuperset(self._paths.hashes().values()))

    def _has_ended(self, send: Send) -> bool:
        task = self._sending[send.sender]
        awaits_retry = task.cancelled() and send.retries
        return task.done() and not awaits_retry

    def _is_due(self, strike: Strike) -> bool:
        target = strike.fault.target
        traffic = self._traffic(self._hosts[target].number)
        return traffic.sent_bytes + traffic.received_bytes >= strike.after_bytes and self._is_transferring(target)

    async def _strike(self, strike: Strike, plan: Round, arrival: asyncio.Task[None], group: asyncio.TaskGroup) -> None:
        fault = strike.fault
        await until(lambda: arrival.done() or self._is_due(strike))
        if self._is_transferring(fault.target):
            self._record("interrupted", fault=fault.what, process=fault.target)
        send = next((one for one in plan.sends if one.sender == fault.target), None)
        ends_send = send is not None and fault.what == "kill" and self._is_transferring(fault.target)
        if ends_send:
            self._sending[fault.target].cancel()
        await inject(fault, self._hosts[fault.target], self._record)
        if ends_send and send.retries:
            self._start_send(send, group)

    def _is_transferring(self, name: str) -> bool:
        if name == "hub":
            return any(map(self._is_transferring, [*self._sending, *self._plan.receivers]))
        if name in self._sending:
            return not self._sending[name].done()
        return self._paths.is_downloading(name)

    async def _settle(self) -> bool:
        """Wait until all receivers have the newest file and their receipts. Return False if that takes too long."""
        observer = self._clients["observer"]
        await observer.command("settle")
        downloads = {name: self._traffic(self._hosts[name].number).received_bytes for name in self._plan.receivers}
        self._record("downloads", bytes=downloads)
        *_, settled = (row for row in read(observer.file(observer.incarnation)) if row["what"] == "settled")
        return not lagging(self._fleet, settled)

    async def close(self) -> None:
        for host in self._hosts.values():
            host.signal(signal.SIGKILL)
        await asyncio.gather(*(one.process.wait() for one in self._hosts.values() if one.process is not None))


async def storm(plan: Plan, folder: Path, release: Mapping[str, str]) -> list[Row]:
    """Run the transfers in the new ``folder``, and return the rows that its processes recorded there."""
    with Wan(folder, seed=plan.seed) as wan:
        run = Storm(plan, wan, release)
        try:
            await run.run()
        finally:
            await run.close()
    return [row for file in files(folder) for row in read(file)]
