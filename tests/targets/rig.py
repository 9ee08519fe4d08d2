"""Test helpers: connected pairs of event targets for each transport, and a listener that records events."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from redis.asyncio import Redis

from broker.targets import (
    CLOSE,
    DRAIN,
    Event,
    IrohConnection,
    IrohEndpoint,
    create_hub_iroh_event_target,
    create_memory_event_target,
    create_spoke_iroh_event_target,
)
from broker.targets.memory import MemoryEventTarget
from broker.targets.redis import RedisEventTarget
from broker.targets.remote import RemoteEventTarget

TIMEOUT = 20.0
"""Seconds for which a test waits for something that should happen immediately."""

Target = MemoryEventTarget | RedisEventTarget | RemoteEventTarget


@dataclass(frozen=True)
class TargetPair:
    """Two event targets, each of which receives what the other dispatches. For memory and Redis they are one object."""

    spoke: Target
    hub: Target


@dataclass(frozen=True)
class RemoteTargetPair(TargetPair):
    spoke: RemoteEventTarget
    hub: RemoteEventTarget


class EventRecorder:
    """A listener that records the events of the given types."""

    def __init__(self, target: Target, *types: str) -> None:
        self.events: list[Event] = []
        self._more = asyncio.Event()
        for type in types:
            target.add_event_listener(type, self)

    def __call__(self, event: Event) -> None:
        self.events.append(event)
        self._more.set()

    async def wait_for(self, count: int = 1, *, timeout: float = TIMEOUT) -> list[Event]:
        """Wait until ``count`` events have arrived, and return the first ``count``."""
        async with asyncio.timeout(timeout):
            while len(self.events) < count:
                self._more.clear()
                await self._more.wait()
        return self.events[:count]

    @property
    def details(self) -> list[Any]:
        return [event.detail for event in self.events]


async def dispatch(target: Target, event: Event) -> None:
    """Dispatch an event, waiting for capacity whenever the target refuses it. Raise the target's error if it closes."""
    while not target.dispatch_event(event):
        recorder = EventRecorder(target, DRAIN, CLOSE)
        await recorder.wait_for()
        target.remove_event_listener(DRAIN, recorder)
        target.remove_event_listener(CLOSE, recorder)


@asynccontextmanager
async def memory_link() -> AsyncIterator[TargetPair]:
    target = create_memory_event_target()
    yield TargetPair(target, target)
    await target.close()


@asynccontextmanager
async def our_connections(**options: Any) -> AsyncIterator[tuple[IrohConnection, Callable[[], Any]]]:
    """Yield a dialled connection, and a function that accepts its other end once the first frame has been sent."""
    hub = await IrohEndpoint.bind(accept=True, open=True, **options)
    async with hub, await IrohEndpoint.bind(**options) as spoke:
        yield await spoke.connect(hub.node_id, hub.addrs()), hub.accept


@asynccontextmanager
async def join(dialled: Any, accept: Callable[[], Any], **limits: Any) -> AsyncIterator[RemoteTargetPair]:
    """Create the event targets for both ends of a connection. The spoke's first message makes the stream visible to the
    hub."""
    spoke = await create_spoke_iroh_event_target(dialled)
    async with spoke:
        assert spoke.dispatch_event(Event("hub.register", {"operations": []}))
        async with await create_hub_iroh_event_target(await accept(), **limits) as hub:
            yield RemoteTargetPair(spoke, hub)


@asynccontextmanager
async def our_link(**options: Any) -> AsyncIterator[RemoteTargetPair]:
    async with our_connections(**options) as (dialled, accept), join(dialled, accept) as link:
        yield link


Maker = Callable[[], AbstractAsyncContextManager[TargetPair]]
RemoteMaker = Callable[[], AbstractAsyncContextManager[RemoteTargetPair]]


# Access to internals that have no public interface.


def count_listeners(target: Target) -> int:
    return len(target._listeners)


def send_raw_frame(target: RemoteEventTarget, payload: bytes) -> None:
    """Send a frame without the target's validation and encoding."""
    target._transport.send(payload)


def send_raw_datagram(target: RemoteEventTarget, payload: bytes) -> None:
    """Send a datagram without the target's validation and encoding."""
    target._transport.send_datagram(payload)


def endpoint_of(connection: IrohConnection) -> Any:
    return connection._owner


def has_buffered_input(connection: IrohConnection) -> bool:
    return bool(connection._buffered)


def pending_dials(endpoint: IrohEndpoint) -> dict[int, Any]:
    return endpoint._dials


def redis_subscriptions(target: Any) -> Any:
    """Return the channels and patterns to which a Pub/Sub target is subscribed at Redis."""
    return target._backend.subscribed


def count_busy_connections(client: Any) -> int:
    """Return the number of connections that a Redis client has taken from its pool."""
    return len(client.connection_pool._in_use_connections)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The Unix socket of a redis-server without persistence."""
    folder = tmp_path_factory.mktemp("redis")
    path = folder / "s"
    command = ["redis-server", "--port", "0", "--unixsocket", str(path), "--save", "", "--dir", str(folder)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if b"ready to accept connections" in line.lower():
                break
        yield path
        process.terminate()


@asynccontextmanager
async def a_client(server: Path, **options: Any) -> AsyncIterator[Redis]:
    async with Redis(unix_socket_path=str(server), **options) as client:
        yield client
