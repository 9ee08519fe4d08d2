"""Controls a fleet: one process on the emulated network that runs many spokes, each on a host of its own.

The process itself is fleet_worker.py. ``Deployment.start_fleet`` (deployment.py) starts one.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import secrets
import socket
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self

from broker.errors import BrokerError
from broker.lab.fleet_worker import MAX_MESSAGE_BYTES
from broker.lab.namespace import Namespace
from broker.lab.wan import address

__all__ = ["Burst", "Fleet", "FleetDelivery", "FleetError", "FleetSubscriberReport"]

LOG: Final = "fleet"
LOG_TAIL_CHARS: Final = 2_000


class FleetError(BrokerError):
    """A process on the emulated network failed to start, ended, or could not do what it was asked."""


class Burst(NamedTuple):
    """The result of publishing a series of test events: the serial number that each event carries, and the monotonic
    time at which publishing began."""

    numbers: list[int]
    started_at: float


class FleetDelivery(NamedTuple):
    """One test event that a subscriber on the emulated network received, with the times of sending and arrival. Times
    are from ``time.monotonic()``, which all processes share."""

    topic: str
    publisher: int
    number: int
    sent_at: float
    received_at: float


@dataclass(frozen=True, slots=True)
class FleetSubscriberReport:
    """The test events that one subscriber on the emulated network has received since the last reset, and its current
    state."""

    deliveries: list[FleetDelivery]
    """The received events in order of arrival, without duplicates and those whose content is damaged."""
    duplicates: int
    out_of_order: int
    """The number of events that arrived after a later event of the same publisher and topic."""
    verdict: str = ""
    """The subscription's delivery status, such as ``complete`` or ``pending``; ``closed`` if its spoke is closed."""
    carriers: dict[str, str] = field(default_factory=dict)
    """The current delivery mode (stream or gossip) of each topic from which the spoke has received events."""
    counts: dict[str, int] = field(default_factory=dict)
    gossip_counts: dict[str, int] = field(default_factory=dict)
    error: str = ""
    """The exception that ended the subscription, if any."""
    connected: bool = False

    @property
    def numbers(self) -> list[int]:
        return [delivery.number for delivery in self.deliveries]

    @property
    def latencies(self) -> list[float]:
        """Seconds from when each event was due to be published until it was read."""
        return [delivery.received_at - delivery.sent_at for delivery in self.deliveries]


class Fleet:
    """A handle on a child process that runs many spokes on the emulated network. Its methods may run concurrently, and
    raise FleetError if they fail in the process."""

    def __init__(
        self,
        namespace: Namespace,
        process: subprocess.Popen[bytes],
        streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
        defaults: Callable[[], tuple[str, Mapping[str, Any]]],
    ) -> None:
        self.process = process
        self._namespace = namespace
        self._defaults = defaults
        self._reader, self._writer = streams
        self._ids = itertools.count()
        self._pending: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._secrets: dict[int, str] = {}
        self._receiver = asyncio.create_task(self._receive())

    @classmethod
    async def start(
        cls,
        namespace: Namespace,
        command: Sequence[str],
        defaults: Callable[[], tuple[str, Mapping[str, Any]]],
        env: Mapping[str, str] | None = None,
    ) -> Self:
        """Start a process that can run many spokes on the emulated network, and return its handle. ``defaults`` returns
        the ticket (or URL) and the spoke options for each :meth:`connect`."""
        ours, theirs = socket.socketpair()
        with theirs:
            process = namespace.start(command, log=LOG, env=env, stdin=theirs)
        return cls(namespace, process, await asyncio.open_connection(sock=ours, limit=MAX_MESSAGE_BYTES), defaults)

    async def connect(
        self,
        hosts: Iterable[int],
        *topics: str,
        options: Mapping[str, Any] | None = None,
        positions: Mapping[int, Any] | None = None,
        address: Callable[[int], str] = address,
        interval: float = 0.03,
        timeout: float = 30.0,
        **subscribe: Any,
    ) -> None:
        """Start a spoke on each of these emulated hosts, and return when the hub knows all their subscriptions.

        A host that this fleet has closed before comes back with the same NodeId, and its report continues.

        Args:
            hosts: Where to start spokes.
            topics: Patterns to subscribe to; none for spokes that only publish.
            options: Fields of ``SpokeOptions``.
            positions: Where each host resumes, from :meth:`positions` of this fleet or another.
            address: Returns the IP address of a host.
            interval: Seconds between the starts of two spokes.
            timeout: Seconds that each spoke has to connect.
            subscribe: Further arguments of ``Spoke.subscribe``, such as ``carrier`` or ``since``.
        """
        server, default_options = self._defaults()
        addresses = [(host, address(host)) for host in hosts]
        settings = {
            "server": server,
            "topics": topics,
            "options": {**default_options, **(options or {})},
            "positions": dict(positions or {}),
            "secrets": {host: self._secrets.setdefault(host, secrets.token_hex(32)) for host, _ in addresses},
            "timeout": timeout,
            "subscribe": subscribe,
        }
        await self._call("connect", addresses=addresses, interval=interval, settings=settings)

    async def close(self, hosts: Iterable[int]) -> None:
        """Close the spokes on these hosts in an orderly way. Their reports and positions remain available."""
        await self._call("close", hosts=list(hosts))

    async def publish(
        self,
        *topics: str,
        count: int = 1,
        size: int = 200,
        rate: float = 0,
        hosts: Sequence[int] | None = None,
        flush: bool = True,
        **options: Any,
    ) -> Burst:
        """Publish numbered test events from this process's spokes, rotating through the topics and the hosts.

        Args:
            topics: At least one topic.
            count: The total number of events.
            size: Bytes of random padding in each event; about 90 more identify it.
            rate: Events per second; 0 is as fast as possible.
            hosts: The publishers; by default every spoke of this fleet.
            flush: Whether to call :meth:`flush` at the end.
            options: Further arguments of ``Spoke.publish``, such as ``carrier``.
        """
        if not topics:
            raise ValueError("publish needs at least one topic")
        first, started_at = await self._call(
            "publish", topics=topics, count=count, size=size, rate=rate, hosts=hosts, options=options
        )
        if flush:
            await self.flush()
        return Burst(list(range(first, first + count)), started_at)

    async def flush(self, timeout: float = 60.0) -> None:
        """Wait until the hub has acknowledged everything that this process's spokes have published."""
        await self._call("flush", timeout=timeout)

    async def wait(self, count: int, *, timeout: float = 30.0, hosts: Sequence[int] | None = None) -> bool:
        """Wait until the subscribers on ``hosts`` (default: all that are connected) have each received ``count``
        distinct events since :meth:`report` last reset the counts. Returns False after ``timeout`` seconds."""
        return bool(await self._call("wait", count=count, timeout=timeout, hosts=hosts))

    async def report(self, *, reset: bool = True) -> dict[int, FleetSubscriberReport]:
        """Return what each subscriber has received, by host number. With ``reset``, the next report and :meth:`wait`
        count from here."""
        return {
            host: FleetSubscriberReport(
                **{**fields, "deliveries": [FleetDelivery(*values) for values in fields["deliveries"]]}
            )
            for host, fields in (await self._call_by_host("report", reset=reset)).items()
        }

    async def carriers(self, topic: str) -> dict[int, str]:
        """Return the topic's current delivery mode (stream or gossip) at each connected spoke, by host number."""
        return await self._call_by_host("carriers", topic=topic)

    async def positions(self) -> dict[int, Any]:
        """Return each subscriber's offsets (``Subscription.positions()``) by host number, from which :meth:`connect`
        can resume."""
        return await self._call_by_host("positions")

    async def progress(self) -> dict[int, tuple[int, int]]:
        """Return, by host number, how many events each subscriber has received since the last reset, and how many its
        subscription has reported as lost. This is cheap enough to call during a measurement."""
        return {host: (received, lost) for host, (received, lost) in (await self._call_by_host("progress")).items()}

    async def settle(self, timeout: float) -> dict[int, str]:
        """Return each subscriber's verdict from ``Subscription.settle`` by host number. The next :meth:`report` has all
        the events that a verdict counts as delivered."""
        return await self._call_by_host("settle", timeout=timeout)

    async def package(self) -> str:
        """Return the file from which the process imported ``broker``, to verify which checkout it runs."""
        return str(await self._call("package"))

    async def kill(self) -> None:
        """End the process with SIGKILL, so that its spokes vanish without notice."""
        self.process.kill()
        self.process.wait()
        self._writer.close()
        with contextlib.suppress(ConnectionError):
            await self._writer.wait_closed()
        await self._receiver

    async def _call_by_host(self, method: str, **args: Any) -> dict[int, Any]:
        return {int(host): value for host, value in (await self._call(method, **args)).items()}

    async def _call(self, method: str, **args: Any) -> Any:
        if self._receiver.done():
            raise FleetError(f"{method} failed: {self._ended()}")
        number = next(self._ids)
        request = json.dumps({"id": number, "method": method, "args": args})
        future = self._pending[number] = asyncio.get_running_loop().create_future()
        try:
            self._writer.write(request.encode() + b"\n")
            reply = await future
        finally:
            del self._pending[number]
        if "error" in reply:
            raise FleetError(f"{method} failed: {reply['error']}")
        return reply["result"]

    async def _receive(self) -> None:
        try:
            with contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
                while True:
                    reply = json.loads(await self._reader.readuntil())
                    if (future := self._pending.get(reply["id"])) is not None and not future.done():
                        future.set_result(reply)
        finally:
            for future in self._pending.values():
                if not future.done():
                    future.set_result({"error": self._ended()})

    def _ended(self) -> str:
        return f"the fleet process has ended; the log ends with:\n{self._namespace.read_log(LOG)[-LOG_TAIL_CHARS:]}"
