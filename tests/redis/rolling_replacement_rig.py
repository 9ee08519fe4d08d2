"""Hubs that are replaced one by one, and the load that runs meanwhile."""

import asyncio
import secrets
import signal
import time
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count, pairwise

from broker import Spoke, SpokeOptions, connect
from broker.errors import CallError, ConnectError
from tests.rig import TIMEOUT, until

INTERVAL = 0.04
"""Seconds that each caller and publisher rests between two requests."""
STEPS = 10
"""How often each part of the load must have progressed before the next hub is touched."""
THROUGH_HUB = SpokeOptions(direct=False)


class Hubs:
    """Hub processes with the same config and no disk. Each has a new NodeId and UDP port.

    They take their HTTP ports in turn from four, which the ticket names as DNS names or a load balancer would.
    """

    def __init__(self, start, server, ports):
        self._start, self._free, self.running, self._all = start, list(ports), [], []
        self._env = {
            "BROKER_STORE_ENGINE": server.url,
            "BROKER_CLUSTER_SECRET": secrets.token_hex(32),
            "BROKER_CLUSTER_URLS": ",".join(f"http://127.0.0.1:{port}" for port in ports),
        }

    async def add(self, **env):
        port = self._free.pop(0)
        hub = self._start("hub", "--open", "--json", "--http", f"127.0.0.1:{port}", **self._env, **env)
        hub.port, hub.ready = port, await asyncio.to_thread(hub.row)
        self.running.append(hub)
        self._all.append(hub)
        return hub

    async def end(self, hub, number):
        self.running.remove(hub)
        assert await asyncio.to_thread(hub.end, number) == (0 if number is signal.SIGTERM else -number), hub.errors
        self._free.append(hub.port)

    def of(self, spoke):
        return next(hub for hub in self.running if hub.ready["node_id"] == spoke.hub_node_id)

    def tracebacks(self):
        return [hub.errors for hub in self._all if "Traceback" in hub.errors]


class Load:
    """Three callers, a sole provider, two publishers, a live subscriber and a consumer group, and their ledger."""

    def __init__(self, ticket, stack):
        self._ticket, self._stack, self._numbers = ticket, stack, count()
        self._senders, self._readers, self._is_over = [], [], False
        self.acknowledged, self.failed_calls, self.runs = set(), [], Counter()
        self.received = defaultdict(Counter)
        self.subscriptions = {}
        self._may_send = asyncio.Event()
        self._may_send.set()
        self.progress = defaultdict(list)
        """The times at which each part of the load has completed a step."""

    async def start(self):
        self.service = Spoke("service", options=THROUGH_HUB)
        self.service.operation("work")(self._work)
        self._stack.push_async_callback(self.service.close)
        self.service.start(self._ticket)
        await self.service.wait_connected(TIMEOUT)
        await self.read("live")
        for _ in range(2):
            await self.read("group", group="workers", since="start")
        self._stack.push_async_callback(_cancel, self._senders)
        for name in ("caller 1", "caller 2", "caller 3"):
            self._senders.append(asyncio.create_task(self._repeat(name, self._call, await self._connect())))
        for name in ("publisher 1", "publisher 2"):
            self._senders.append(asyncio.create_task(self._repeat(name, self._publish, await self._connect())))
        self._parts = ("live", "group", "caller 1", "caller 2", "caller 3", "publisher 1", "publisher 2")

    async def read(self, name, **options):
        """Connect a further spoke, which records under ``name`` what it receives."""
        spoke = await self._connect()
        events = await self._stack.enter_async_context(spoke.subscribe("orders", **options))
        self.subscriptions[name] = events

        async def record():
            async for event in events:
                self.received[name][event.detail] += 1
                self.progress[name].append(time.monotonic())

        self._readers.append(task := asyncio.create_task(record()))
        self._stack.push_async_callback(_cancel, [task])

    async def advance(self):
        """Wait until every part of the load has made some steps."""
        goals = {name: len(self.progress[name]) + STEPS for name in self._parts}
        tasks = (*self._senders, *self._readers)
        with suppress(TimeoutError):
            await until(lambda: not self._behind(goals) or any(task.done() for task in tasks), 2 * TIMEOUT)
        for task in tasks:
            assert not task.done(), task.result()
        assert not self._behind(goals), self.failed_calls[-3:]

    async def finish(self):
        self._is_over = True
        await asyncio.gather(*self._senders)

    def lost(self, name):
        return sorted(self.acknowledged - self.received[name].keys())

    async def verdicts(self):
        """Wait until each reader has all acknowledged events, or clearly never will. Return the verdicts."""
        self._may_send.clear()  # a consumer group is `pending` for as long as events keep coming
        with suppress(TimeoutError):
            expected = set(self.acknowledged)
            await until(lambda: all(expected <= self.received[name].keys() for name in self.subscriptions), TIMEOUT)
        settled = await asyncio.gather(*(one.settle(TIMEOUT / 2) for one in self.subscriptions.values()))
        self._may_send.set()
        return dict(zip(self.subscriptions, map(str, settled), strict=True))

    def longest_pauses(self, since):
        """Return the longest time without progress, in seconds, of the calls, the publishers and the readers."""
        pauses = defaultdict(float)
        for name in self._parts:
            gaps = (later - earlier for earlier, later in pairwise(self.progress[name]) if later > since)
            pauses[name.split()[0]] = max(pauses[name.split()[0]], round(max(gaps), 1))
        return dict(pauses)

    def _behind(self, goals):
        return [name for name, goal in goals.items() if len(self.progress[name]) < goal]

    async def _connect(self):
        return await self._stack.enter_async_context(connect(self._ticket, options=THROUGH_HUB, timeout=TIMEOUT))

    async def _work(self, number: int) -> int:
        self.runs[number] += 1
        await asyncio.sleep(INTERVAL)  # so that calls are in flight at any moment
        return number

    async def _repeat(self, name, step, spoke):
        while not self._is_over:
            if await step(spoke, next(self._numbers)):
                self.progress[name].append(time.monotonic())
            await asyncio.sleep(INTERVAL)
            await self._may_send.wait()

    async def _call(self, spoke, number):
        try:
            assert await spoke.call("work", {"number": number}, timeout=TIMEOUT) == number
        except (CallError, ConnectError) as error:
            self.failed_calls.append(error)
            return False
        return True

    async def _publish(self, spoke, number):
        await spoke.publish("orders", number, confirm=True, timeout=2 * TIMEOUT)
        self.acknowledged.add(number)
        return True


async def _cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
