"""The clients of a cluster storm. They run in one process, and write the ledger that checker.py describes."""

from __future__ import annotations

import asyncio
import itertools
import random
import secrets
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

from broker import Event, Spoke, SpokeOptions, connect
from broker.admin import Admin
from broker.errors import BrokerError, CallError, ConnectError
from broker.hub.cluster.secret import ClusterSecret
from tests.faults.storm.cluster.servers import MAXMEMORY, Cluster, Hub
from tests.faults.storm.publisher import pause
from tests.faults.storm.records import Record
from tests.faults.storm.restores import Probe
from tests.rig import a_peer

OPTIONS = SpokeOptions(backoff_most=1.0, gossip=False, direct=False)
ORDERS = "orders.*"
DEADLINE = 120.0
"""Seconds after which work that has not resumed counts as stuck."""
JOB_BYTES = 40_000
CROWD = 5_400
"""More runs of publishers than a hub remembers for one topic."""


class Clients:
    """What all clients share."""

    def __init__(self, cluster: Cluster, record: Record, rng: random.Random, tasks: asyncio.TaskGroup) -> None:
        self.cluster, self.record, self.rng, self._tasks = cluster, record, rng, tasks
        self._numbers = itertools.count()
        self._spokes: list[Spoke] = []

    def name(self, kind: str) -> str:
        return f"{kind}-{next(self._numbers)}"

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return self._tasks.create_task(work)

    async def connect(self, name: str, hub: Hub | None = None, **more: Any) -> Spoke:
        """Connect to ``hub``, or else to any hub that answers. The spoke learns of the others there."""
        while True:
            chosen = hub if hub and hub.is_running else self.rng.choice(self.cluster.running_hubs or self.cluster.hubs)
            with suppress(ConnectError):
                spoke = await connect(chosen.address, name=name, timeout=4, options=OPTIONS, **more)
                self._spokes.append(spoke)
                self.record("connected", client=name, hub=chosen.name, node=spoke.node_id)
                return spoke
            await asyncio.sleep(0.5)

    @asynccontextmanager
    async def deadline(self, what: str, seconds: float = DEADLINE) -> AsyncIterator[None]:
        """Record that the storm is stuck, and end it, if the block takes too long."""
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            self.record("stuck", waiting=what)
            raise Stuck from None


class Stuck(Exception):
    """A deadline has passed, and the ledger says which."""


class Publisher:
    """Publishes orders, which it numbers across their topics."""

    def __init__(self, clients: Clients, name: str, spoke: Spoke) -> None:
        self._clients, self.name, self.spoke = clients, name, spoke
        self._numbers = itertools.count()

    @classmethod
    async def at(cls, clients: Clients, hub: Hub | None = None) -> Publisher:
        return cls(clients, name := clients.name("publisher"), await clients.connect(name, hub))

    async def publish(self) -> None:
        rng, record = self._clients.rng, self._clients.record
        event, key = (self.name, next(self._numbers)), rng.choice("ab")
        # Its first event begins a topic, where no earlier event shields one with a wrong date from retention.
        topic = f"orders.{rng.randrange(3) if event[1] else self.name}"
        record("publishing", event=event, topic=topic, key=key)
        await self.spoke.publish(topic, event, key=key, confirm=True, timeout=10 * DEADLINE)
        record("acknowledged", event=event, hub=(self.spoke.hub_node_id or "")[:10])

    async def burst(self) -> None:
        await asyncio.gather(*(self.publish() for _ in range(self._clients.rng.randint(1, 3))))

    async def run(self, calm: asyncio.Event) -> None:
        """Publish until ``calm`` is set, and only then wait for the acknowledgements."""
        async with asyncio.TaskGroup() as bursts:
            while not calm.is_set():
                bursts.create_task(self.burst())
                await pause(calm, self._clients.rng.uniform(0.1, 0.7))


async def publish_briefly(clients: Clients, hub: Hub | None = None) -> None:
    """Publish under a new identity and leave, so that nobody can send the acknowledged events again."""
    publisher = await Publisher.at(clients, hub)
    await publisher.burst()
    await publisher.spoke.close()


class Reader:
    """Reads all orders. Its ``kind`` is ``stream``, ``log`` or ``group``."""

    def __init__(self, clients: Clients, kind: str) -> None:
        self._clients, self.kind, self.name = clients, kind, clients.name(kind)
        self._since: Any = "start"

    def _record(self, what: str, **fields: Any) -> None:
        self._clients.record(what, reader=self.name, kind=self.kind, **fields)

    async def open(self, hub: Hub | None = None) -> None:
        self._spoke = await self._clients.connect(self.name, hub)
        self._record("subscribe", resumes=self._since != "start")
        how = {"group": "workers"} if self.kind == "group" else {"carrier": self.kind}
        self._events = await self._spoke.subscribe(ORDERS, since=self._since, **how).__aenter__()
        self._reading = self._clients.spawn(self._read())

    def probe(self) -> Probe:
        return Probe(self._spoke, self._clients.record)

    async def _read(self) -> None:
        async for event in self._events:
            self._record("got", event=event.detail, redelivered=event.redelivered)

    async def close(self) -> None:
        self._reading.cancel()
        if self.kind != "group":
            self._since = self._events.positions()
            self._record("verdict", asked=0, verdict=self._events.verdict, why=self._events.why, saved=self._since)
        await self._spoke.close()

    async def move(self, hub: Hub | None = None) -> None:
        """Resume from saved positions, on a new spoke."""
        await self.close()
        await self.open(hub)

    async def ask(self, seconds: float = 1.0) -> str:
        """Record the verdict, after the events that it covers."""
        asked, verdict = time.monotonic(), await self._events.settle(seconds)
        while self.kind != "group" and self._events.queued:  # noqa: ASYNC110 - nothing signals an empty queue
            await asyncio.sleep(0.01)
        hub = (self._spoke.hub_node_id or "")[:10]
        self._record("verdict", asked=asked, verdict=verdict, why=self._events.why, hub=hub)
        return verdict

    async def settle(self, *, is_replay: bool = False) -> None:
        async with self._clients.deadline(f"the verdict of {self.name}"):
            while await self.ask(2 * DEADLINE) == "pending":  # noqa: ASYNC110 - only the hub knows
                await asyncio.sleep(0.2)
        self._record("settled", is_replay=is_replay)


async def replay(clients: Clients, kind: str, hub: Hub) -> None:
    reader = Reader(clients, kind)
    await reader.open(hub)
    await reader.settle(is_replay=True)
    await reader.close()


class Fleet:
    """A broadcast for each hub, which the operator has and an offline device of that hub lacks."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._keys = {f"fleet.{hub.name}": secrets.token_bytes(32) for hub in clients.cluster.hubs}

    async def start(self) -> None:
        self._operator = await self._clients.connect("operator")
        await self._subscribe(self._operator, "fleet.*")
        for topic, hub in zip(self._keys, self._clients.cluster.hubs, strict=True):
            device = await self._clients.connect(topic, hub, secret=self._keys[topic])
            await self._subscribe(device, topic)
            await device.close()
        await self._broadcast()
        await asyncio.sleep(5)  # docs/reference/limits.md gives a hub this long to save its subscribers

    async def _subscribe(self, spoke: Spoke, topic: str) -> None:
        await (await spoke.subscribe(topic).__aenter__()).settle(DEADLINE)

    async def _broadcast(self) -> None:
        self._events = {topic: await self._operator.publish(topic, None) for topic in self._keys}

    async def ask(self) -> None:
        await asyncio.gather(*map(self._ask, self._keys))

    async def _ask(self, topic: str) -> bool:
        asked = time.monotonic()
        with suppress(CallError):
            receipts = await self._operator.receipts(topic, self._events[topic])
            listed = {one.name or one.node_id: one.status for one in receipts.subscribers}
            why = {"partial": receipts.partial, "unanswered": receipts.unanswered, "listed": listed}
            self._clients.record("receipts", topic=topic, asked=asked, complete=receipts.complete, **why)
            return receipts.complete
        return False

    async def finish(self, *, may_have_lost: bool) -> None:
        """Bring the devices back, and wait until the receipts of a new broadcast are complete."""
        self._clients.record("devices return")
        for topic, key in self._keys.items():
            await self._subscribe(await self._clients.connect(topic, secret=key), topic)
        if may_have_lost:  # subscribers may be lost too, so receipts are partial until an administrator accepts that
            admin_key = ClusterSecret(self._clients.cluster.secret).admin_key()
            await Admin(await self._clients.connect("admin", secret=admin_key)).accept_loss()
        await self._broadcast()
        for topic in self._keys:
            while not await self._ask(topic):  # noqa: ASYNC110 - each answer is recorded
                await asyncio.sleep(0.5)


class Crowd:
    """A topic on which a service at each hub has published, and after them so many others that they are forgotten."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    async def start(self) -> None:
        hubs = self._clients.cluster.hubs
        for hub in hubs:
            service = await self._clients.connect("service", hub)
            await service.publish("crowd", hub.name, confirm=True)
        async with (
            service.subscribe("crowd", carrier="log", since="start") as events,
            a_peer(hubs[0].address, bind="0.0.0.0:0") as peer,
        ):
            for run in range(CROWD):
                peer.send("crowd", run, meta={"author": peer.endpoint.node_id, "epoch": f"{run:016}", "seq": 1})
                while run % 200 == 199 and (await anext(events)).detail != run:
                    pass

    async def read(self) -> None:
        spoke, details = await self._clients.connect("crowd reader"), []
        await spoke.publish("crowd", "end", confirm=True)
        async with spoke.subscribe("crowd", carrier="log", since="start") as events:
            while (detail := (await anext(events)).detail) != "end":
                details.append(detail)
        published = CROWD + len(self._clients.cluster.hubs)
        self._clients.record("crowd", published=published, stored=len(details), distinct=len(set(details)))


class Backlog:
    """An ``until_acked`` queue that would outgrow Redis while its workers are away."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._publisher: Spoke | None = None
        self._numbers = itertools.count()

    async def create_groups(self) -> None:
        """Create the queue's group, and one without members for which the hubs must retain all orders."""
        spoke = await self._clients.connect("founder")
        for group, pattern in (("backlog", "backlog"), ("absent", ORDERS)):
            async with spoke.subscribe(pattern, group=group, since="start"):
                pass
        await spoke.close()

    async def fill(self, hub: Hub) -> None:
        self._publisher = await self._clients.connect("backlog", hub)
        await self._publish_until_blocked()

    async def _publish_until_blocked(self) -> None:
        with suppress(BrokerError):
            for _ in range(MAXMEMORY // JOB_BYTES // 5):
                for job in itertools.islice(self._numbers, 6):
                    await self._publisher.publish("backlog", [job, "x" * JOB_BYTES])
                    self._clients.record("job queued", job=job)
                await self._publisher.flush(3)
                await asyncio.sleep(0.05)

    async def work_off(self) -> None:
        """If the queue was filled, see that other topics go on, and that a worker can empty it."""
        if self._publisher is None:
            return
        clients = self._clients

        async def work(event: Event) -> None:
            clients.record("job done", job=event.detail[0])

        async with clients.deadline("an acknowledgement on another topic beside a full queue"):
            await self._publish_until_blocked()  # the other fault may have held it up
            worker = await clients.connect("backlog worker")
            for _ in range(10):
                await worker.publish("other", "x" * JOB_BYTES, confirm=True, timeout=2 * DEADLINE)
        async with clients.deadline("a worker to empty the full queue"):
            jobs = await worker.subscribe("backlog", group="backlog", concurrency=8).__aenter__()
            working = clients.spawn(jobs.handle(work))
            await self._publisher.flush(2 * DEADLINE)
            clients.record("queue emptied", verdict=await jobs.settle(2 * DEADLINE))
        working.cancel()
        await asyncio.gather(worker.close(), self._publisher.close())
        self._publisher = None
