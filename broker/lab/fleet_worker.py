"""A child process of the testbed (a "fleet") that runs many spokes, each bound to its own address, and records the
events that they receive.

fleet.py starts this file as a script and calls its methods with JSON lines over a socket on standard input. Benchmarks
also run it with the package of another checkout, so it uses only the public API.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import socket
import time
import traceback
import zlib
from abc import ABC, abstractmethod
from contextlib import AsyncExitStack
from typing import Any, Final

import broker
from broker.spoke import Subscription
from broker.spoke.draining import LEAVE_TIMEOUT

__all__ = ["MAX_MESSAGE_BYTES", "FleetWorker", "Inbox", "serve"]

MAX_MESSAGE_BYTES: Final = 256 << 20
POLL_SECONDS: Final = 0.02

Json = dict[str, Any]


class Inbox:
    """The events that one subscriber has received. The inbox outlives its spoke, to detect duplicates
    across a restart."""

    def __init__(self) -> None:
        self.deliveries: list[tuple[str, int, int, float, float]] = []
        self.duplicates = self.out_of_order = 0
        self._seen: set[tuple[float, int]] = set()
        self._newest: dict[tuple[str, int], tuple[float, int]] = {}

    def record(self, topic: str, detail: Json) -> None:
        publisher = detail["publisher"]
        number = detail["number"]
        sent_at = detail["sent_at"]
        # Event numbers restart with each publishing process; the send time tells such events apart and orders them.
        identity = sent_at, number
        if identity in self._seen:
            self.duplicates += 1
            return
        self._seen.add(identity)
        if zlib.crc32(detail["padding"].encode(), number) != detail["crc"]:
            return  # a damaged event counts as missing
        if identity < self._newest.get((topic, publisher), identity):
            self.out_of_order += 1
        else:
            self._newest[topic, publisher] = identity
        self.deliveries.append((topic, publisher, number, sent_at, time.monotonic()))

    def reset(self) -> None:
        self.deliveries = []
        self.duplicates = 0
        self.out_of_order = 0


class FleetWorker(ABC):
    """The base class of a load-test process that runs many clients, publishes test events and records their arrival,
    independently of the broker under test.

    Benchmarks subclass it, so that they treat other brokers identically. The public methods are documented at their
    callers in ``Fleet``.
    """

    def __init__(self) -> None:
        self.inboxes: dict[int, Inbox] = {}
        self._hosts: list[int] = []
        self._next_number = 0

    @abstractmethod
    async def open_client(self, host: int, address: str, settings: Json) -> None:
        """Connect one client of the broker under test from ``address``, and subscribe it to ``settings["topics"]`` if
        there are any."""

    @abstractmethod
    async def close_client(self, host: int) -> None: ...

    @abstractmethod
    async def send(self, host: int, topic: str, detail: Json, options: Json) -> None: ...

    @abstractmethod
    async def flush_client(self, host: int, timeout: float) -> None: ...

    def describe(self, host: int) -> Json:
        """Return the broker-specific status fields, such as counters, to add to the delivery report of the client on
        ``host``."""
        return {}

    async def connect(self, addresses: list[tuple[int, str]], interval: float, settings: Json) -> None:
        async def connect_one(index: int, host: int, address: str) -> None:
            await asyncio.sleep(index * interval)
            if host in self._hosts:
                raise ValueError("already connected")
            if settings["topics"]:
                self.inboxes.setdefault(host, Inbox())
            await self.open_client(host, address, settings)
            self._hosts.append(host)

        attempts = (connect_one(index, *pair) for index, pair in enumerate(addresses))
        results = await asyncio.gather(*attempts, return_exceptions=True)
        if failures := {host: error for (host, _), error in zip(addresses, results, strict=True) if error}:
            raise RuntimeError(f"{len(failures)} of {len(addresses)} hosts failed to connect: {failures}")

    async def close(self, hosts: list[int]) -> None:
        if unknown := set(hosts) - set(self._hosts):
            raise ValueError(f"hosts {sorted(unknown)} are not connected")
        self._hosts = [host for host in self._hosts if host not in hosts]
        await asyncio.gather(*map(self.close_client, hosts))

    async def publish(
        self, topics: list[str], count: int, size: int, rate: float, hosts: list[int] | None, options: Json
    ) -> tuple[int, float]:
        if not (hosts := hosts or sorted(self._hosts)):
            raise ValueError("no host is connected")
        first = self._next_number
        started_at = time.monotonic()
        self._next_number += count
        for index in range(count):
            # Latency counts from when the event was due, so a blocked publisher does not hide its own delay.
            due = started_at + (index / rate if rate else 0)
            if (early := due - time.monotonic()) > 0:
                await asyncio.sleep(early)
            host = hosts[index % len(hosts)]
            padding = base64.b64encode(os.urandom(size))[:size]
            detail = {"publisher": host, "number": first + index, "sent_at": due, "padding": padding.decode()}
            detail["crc"] = zlib.crc32(padding, first + index)
            await self.send(host, topics[index % len(topics)], detail, options)
        return first, started_at

    async def flush(self, timeout: float) -> None:
        await asyncio.gather(*(self.flush_client(host, timeout) for host in self._hosts))

    async def wait(self, count: int, timeout: float, hosts: list[int] | None) -> bool:
        deadline = time.monotonic() + timeout
        if hosts is None:
            hosts = [host for host in self._hosts if host in self.inboxes]
        while any(len(self.inboxes[host].deliveries) < count for host in hosts):
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    async def report(self, reset: bool) -> dict[int, Json]:
        reports = {}
        for host, inbox in sorted(self.inboxes.items()):
            reports[host] = {
                "deliveries": list(inbox.deliveries),
                "duplicates": inbox.duplicates,
                "out_of_order": inbox.out_of_order,
                **(self.describe(host) if host in self._hosts else {"verdict": "closed"}),
            }
            if reset:
                inbox.reset()
        return reports


class SpokeWorker(FleetWorker):
    """A load-test process whose clients are this package's spokes, as opposed to the clients of another broker."""

    def __init__(self) -> None:
        super().__init__()
        self._spokes: dict[int, broker.Spoke] = {}
        self._subscriptions: dict[int, Subscription] = {}
        self._cleanups: dict[int, AsyncExitStack] = {}
        self._topics_seen: dict[int, set[str]] = {}
        self._errors: dict[int, str] = {}

    async def open_client(self, host: int, address: str, settings: Json) -> None:
        options = broker.SpokeOptions(bind=f"{address}:0", **settings["options"])
        secret = settings["secrets"][str(host)]
        spoke = broker.Spoke(f"host-{host}", secret=bytes.fromhex(secret), options=options)
        async with AsyncExitStack() as cleanup:
            spoke.start(settings["server"])
            cleanup.push_async_callback(spoke.close, LEAVE_TIMEOUT)  # a scenario may have taken the hub away
            await spoke.wait_connected(settings["timeout"])
            self._topics_seen[host] = set()
            self._errors[host] = ""
            if settings["topics"]:
                arguments = dict(settings["subscribe"])
                if (positions := settings["positions"].get(str(host))) is not None:
                    arguments["since"] = positions
                subscription = await cleanup.enter_async_context(spoke.subscribe(*settings["topics"], **arguments))
                self._subscriptions[host] = subscription
                cleanup.callback(asyncio.create_task(self._read(host, subscription)).cancel)
            self._spokes[host], self._cleanups[host] = spoke, cleanup.pop_all()

    async def _read(self, host: int, subscription: Subscription) -> None:
        inbox = self.inboxes[host]
        topics = self._topics_seen[host]
        try:
            async for event in subscription:
                topics.add(event.topic)
                inbox.record(event.topic, event.detail)
        except Exception as error:
            traceback.print_exc()
            self._errors[host] = repr(error)

    async def close_client(self, host: int) -> None:
        del self._spokes[host]
        await self._cleanups.pop(host).aclose()

    async def send(self, host: int, topic: str, detail: Json, options: Json) -> None:
        await self._spokes[host].publish(topic, detail, **options)

    async def flush_client(self, host: int, timeout: float) -> None:
        await self._spokes[host].flush(timeout)

    def describe(self, host: int) -> Json:
        spoke = self._spokes[host]
        return {
            "verdict": str(self._subscriptions[host].verdict),
            "carriers": {topic: spoke.carrier(topic) for topic in sorted(self._topics_seen[host])},
            "counts": spoke.counts(),
            "gossip_counts": spoke.gossip_counts(),
            "error": self._errors[host],
            "connected": spoke.connected,
        }

    async def carriers(self, topic: str) -> dict[int, str]:
        return {host: spoke.carrier(topic) for host, spoke in self._spokes.items()}

    async def positions(self) -> dict[int, Any]:
        return {host: subscription.positions() for host, subscription in self._subscriptions.items()}

    async def progress(self) -> dict[int, tuple[int, int]]:
        return {
            host: (len(self.inboxes[host].deliveries), subscription.summary.lost)
            for host, subscription in self._subscriptions.items()
        }

    async def settle(self, timeout: float) -> dict[int, str]:
        subscriptions = dict(self._subscriptions)
        verdicts = await asyncio.gather(*(subscription.settle(timeout) for subscription in subscriptions.values()))
        # A verdict covers events that are still queued, so the inboxes must have them before the two are compared.
        deadline = time.monotonic() + timeout
        while any(one.queued for one in subscriptions.values()) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        return dict(zip(subscriptions, verdicts, strict=True))

    async def package(self) -> str:
        return broker.__file__


async def serve(worker: FleetWorker) -> None:
    """Run the parent process's JSON requests as method calls on ``worker``, concurrently, until the parent closes the
    socket on standard input."""
    reader, writer = await asyncio.open_connection(sock=socket.socket(fileno=0), limit=MAX_MESSAGE_BYTES)

    async def answer(request: Json) -> None:
        try:
            reply = json.dumps(
                {"id": request["id"], "result": await getattr(worker, request["method"])(**request["args"])}
            )
        except Exception as error:
            traceback.print_exc()
            reply = json.dumps({"id": request["id"], "error": f"{type(error).__name__}: {error}"})
        writer.write(reply.encode() + b"\n")

    running: set[asyncio.Task[None]] = set()
    while line := await reader.readline():
        task = asyncio.create_task(answer(json.loads(line)))
        running.add(task)
        task.add_done_callback(running.discard)


if __name__ == "__main__":
    broker.run(serve(SpokeWorker()))
