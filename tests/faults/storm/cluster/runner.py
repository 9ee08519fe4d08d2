"""Executes the plan of one seed. campaign.py starts it in a new network namespace and an empty working directory."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.faults.storm.cluster.checker import SPREAD
from tests.faults.storm.cluster.clients import (
    Backlog,
    Clients,
    Crowd,
    Fleet,
    Publisher,
    Reader,
    Stuck,
    publish_briefly,
    replay,
)
from tests.faults.storm.cluster.faults import Injection
from tests.faults.storm.cluster.plan import Plan, Round, draw
from tests.faults.storm.cluster.servers import Cluster, poll
from tests.faults.storm.plan import Rollback
from tests.faults.storm.publisher import pause
from tests.faults.storm.records import Record
from tests.faults.storm.restores import ANSWERS

LEDGER = Path("ledger.ndjson")
START_DEADLINE = 300.0
"""Seconds for a step that starts hubs. One start has taken 95 s on two cores with a load average of 45."""


class Storm:
    def __init__(self, plan: Plan, clients: Clients) -> None:
        self._plan, self._clients, self._cluster = plan, clients, clients.cluster
        self._fleet, self._backlog = Fleet(clients), Backlog(clients)
        kinds = ("stream", "log", "group")
        self._homes = {Reader(clients, kind): hub for hub in self._cluster.hubs for kind in kinds}
        self._roamers = [Reader(clients, kind) for kind in kinds[:2]]
        """Readers that resume from saved positions during the faults too."""
        self._calm = asyncio.Event()

    async def run(self) -> None:
        clients = self._clients
        async with clients.deadline("the cluster to start", START_DEADLINE):
            await self._cluster.start()
            clients.spawn(self._cluster.follow_primary())
            if self._plan.has("fill with backlog"):
                await self._backlog.create_groups()
            if self._plan.has_crowd:
                await Crowd(clients).start()
            readers = (*self._homes, *self._roamers)
            await asyncio.gather(self._fleet.start(), *(one.open(self._homes.get(one)) for one in readers))
        for one in self._plan.rounds:
            await self._round(one)
        if self._plan.has_crowd:
            async with clients.deadline("a replay of the crowded topic"):
                await Crowd(clients).read()
        async with clients.deadline("complete receipts"):
            await self._fleet.finish(may_have_lost=any(one.may_lose for one in self._plan.rounds))
        if self._plan.rollback:
            await self._roll_back(self._plan.rollback)

    async def _start_round(self) -> tuple[list[Publisher], str]:
        """Make the cluster whole, and return a new publisher at each hub and the group coordinator."""
        clients, cluster = self._clients, self._cluster
        async with clients.deadline("the round to start", START_DEADLINE):
            await asyncio.gather(poll(cluster.is_whole), *(hub.start() for hub in cluster.hubs))
            # Those of earlier rounds stay connected, with events that they could send again.
            publishers = [await Publisher.at(clients, hub) for hub in cluster.hubs]
            await asyncio.gather(*(one.burst() for one in publishers))
            return publishers, await poll(cluster.coordinator)

    async def _round(self, plan: Round) -> None:
        clients = self._clients
        publishers, coordinator = await self._start_round()
        load = self._start_load(publishers)
        await asyncio.sleep(1)
        clients.record("round", plan=str(plan), may_lose=plan.may_lose, may_be_unknown=plan.may_be_unknown)
        await self._inject(plan, publishers, coordinator)
        await self._backlog.work_off()
        await self._end_round(load)

    async def _roll_back(self, plan: Rollback) -> None:
        """Copy all servers' files under load, and restore them once the readers can witness a later commit."""
        clients, cluster = self._clients, self._cluster
        publishers, _ = await self._start_round()
        probes = [one.probe() for one in self._homes if one.kind == "stream"]
        probing = [clients.spawn(one.run()) for one in probes]
        load = self._start_load(publishers)
        await asyncio.sleep(plan.copy_at)
        clients.record("round", plan=str(plan), may_lose=True, may_be_unknown=True)
        copy = await cluster.snapshot()
        async with clients.deadline("a commit that the copy lacks"):
            await asyncio.gather(*(publish_briefly(clients, hub) for hub in cluster.hubs))
            await asyncio.gather(asyncio.sleep(plan.loses), *(one.wait(ANSWERS) for one in probes))
        async with clients.deadline("the restored servers and the witnesses", START_DEADLINE):
            await cluster.restore(copy, plan.down)
            await asyncio.gather(poll(cluster.is_whole), *(one.wait(1) for one in probes))
        for task in probing:
            task.cancel()
        await asyncio.sleep(SPREAD)
        await self._end_round(load)

    async def _end_round(self, load: list[asyncio.Task[None]]) -> None:
        clients, cluster = self._clients, self._cluster
        async with clients.deadline("acknowledgements after the faults"):
            await asyncio.gather(*(publish_briefly(clients, hub) for hub in cluster.running_hubs))
            self._calm.set()
            await asyncio.wait(load)
        await self._read_everything()

    def _start_load(self, publishers: list[Publisher]) -> list[asyncio.Task[None]]:
        self._calm.clear()
        load = [
            *(one.run(self._calm) for one in publishers),
            *(self._repeat(3, partial(publish_briefly, self._clients, hub)) for hub in self._cluster.hubs),
            *(self._repeat(2, one.ask) for one in self._homes),
            *(self._repeat(2, one.move, one.ask) for one in self._roamers),
            self._repeat(2, self._fleet.ask),
        ]
        return list(map(self._clients.spawn, load))

    async def _repeat(self, interval: float, *steps: Callable[[], Awaitable[object]]) -> None:
        while not self._calm.is_set():
            for step in steps:
                await pause(self._calm, self._clients.rng.uniform(0, 2 * interval))
                await step()

    async def _inject(self, plan: Round, publishers: list[Publisher], coordinator: str) -> None:
        clients, running = self._clients, []
        pair = [Injection(fault, self._cluster, self._backlog, coordinator) for fault in plan.faults]
        for one, seconds in zip(pair, (plan.gap, plan.hold), strict=True):
            clients.record("fault", fault=one.fault.kind, machine=one.machine, date=time.strftime("%X"))
            running.append(clients.spawn(one.run()))
            await asyncio.sleep(seconds)
        if plan.must_progress:
            async with clients.deadline("acknowledgements while a healthy hub can store"):
                await asyncio.gather(*(one.publish() for one in publishers))
            clients.record("progress")
        clients.record("repairing")
        for one in pair:
            asyncio.get_running_loop().call_later(one.fault.lingers, one.over.set)
        async with clients.deadline("the servers to come back", START_DEADLINE):
            await asyncio.wait(running)
            await poll(self._cluster.is_whole)
        clients.record("repaired")

    async def _read_everything(self) -> None:
        clients, hubs = self._clients, self._cluster.running_hubs
        await asyncio.gather(self._fleet.ask(), *(one.settle() for one in (*self._homes, *self._roamers)))
        async with clients.deadline("readers to resume and replay"):
            await asyncio.gather(*(one.move(hub) for one, hub in self._homes.items()))
            await asyncio.gather(
                *(one.settle() for one in self._homes),
                *(replay(clients, kind, hub) for hub in hubs for kind in ("log", "stream")),
            )


async def main(plan: Plan) -> None:
    record = Record(LEDGER)
    cluster = Cluster(plan, Path.cwd(), record)
    async with asyncio.TaskGroup() as tasks:
        with suppress(Stuck):
            await Storm(plan, Clients(cluster, record, random.Random(plan.seed), tasks)).run()
        for server in cluster.servers:
            server.check()
            server.close()
        os._exit(0)  # the ledger is complete, and clients of a stuck cluster may never finish closing


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING, format="%(asctime)s %(message)s")
    asyncio.run(main(draw(*map(int, sys.argv[1:]))))
