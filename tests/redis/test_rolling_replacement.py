"""Three hub processes on one Redis are replaced one after another under steady load, and then one is killed.

Every client has the ticket that the first hub printed. A ledger of the acknowledged events is compared with what a live
subscriber, a consumer group and a later replay have received. The long form prints its figures::

    python -m pytest -m soak -s tests/redis/test_rolling_replacement.py
"""

import asyncio
import secrets
import signal
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, suppress
from itertools import count, pairwise

import pytest

from broker import Spoke, SpokeOptions, connect
from broker.errors import CallError, ConnectError
from tests.rig import TIMEOUT, until

INTERVAL = 0.04
"""Seconds that each caller and publisher rests between two requests."""
STEPS = 10
"""How often each part of the load must have progressed before the next hub is touched."""
THROUGH_HUB = SpokeOptions(direct=False)
EXACT = ("complete", "repaired")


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


def report(title, load, failed, verdicts, pauses):
    lost = {name: len(load.lost(name)) for name in load.subscriptions}
    print(  # noqa: T201
        f"\n{title}\n  calls so far {len(load.runs)}, failed {len(failed)} {dict(Counter(map(str, failed)))}\n"
        f"  events acknowledged so far {len(load.acknowledged)}, lost {lost}\n"
        f"  verdicts {verdicts}\n  longest pause in seconds {pauses}"
    )


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param(1, marks=[pytest.mark.system, pytest.mark.timeout(240)]),
        pytest.param(10, marks=[pytest.mark.soak, pytest.mark.timeout(1_800)]),
    ],
)
@pytest.mark.extended
async def test_replacing_every_hub_fails_no_call_and_killing_one_loses_no_event(
    rounds, start, server, unused_tcp_port_factory
):
    hubs = Hubs(start, server, [unused_tcp_port_factory() for _ in range(4)])
    ticket = (await hubs.add()).ticket
    await asyncio.gather(hubs.add(), hubs.add())
    async with AsyncExitStack() as stack:
        load = Load(ticket, stack)
        await load.start()
        await load.advance()

        # The old hub stops as soon as its successor is ready, as in a rolling update.
        load.failed_calls.clear()  # the first ones may precede the provider's announcement to the other hubs
        began = time.monotonic()
        for number in range(1, rounds + 1):
            for _ in range(3):
                await hubs.add()
                await hubs.end(hubs.running[0], signal.SIGTERM)
                await load.advance()
            seconds, failures = time.monotonic() - began, len(load.failed_calls)
            print(f"round {number} after {seconds:.0f} s: {failures} of {len(load.runs)} calls failed", flush=True)  # noqa: T201
        pauses = load.longest_pauses(began)
        after_replacement = await load.verdicts()
        await load.advance()  # so that the kill meets the full load again
        failed = list(load.failed_calls)

        load.failed_calls.clear()
        began = time.monotonic()
        await hubs.end(hubs.of(load.service), signal.SIGKILL)
        await load.advance()
        await load.finish()
        await load.read("replay", since="start")  # none of the hubs that its ticket names is left
        after_kill = await load.verdicts()

        report(f"{rounds} round(s) of replacing 3 hubs", load, failed, after_replacement, pauses)
        report("kill -9 of the provider's hub", load, load.failed_calls, after_kill, load.longest_pauses(began))
        assert failed == []
        assert all(error.retryable for error in load.failed_calls)
        assert set(load.runs.values()) == {1}
        for name in load.subscriptions:
            assert load.lost(name) == [], f"{name} says {after_kill[name]}"
        assert set(load.received["live"].values()) == set(load.received["replay"].values()) == {1}
        for verdict in (*after_replacement.values(), *after_kill.values()):
            assert verdict.startswith(EXACT)
    assert hubs.tracebacks() == []
