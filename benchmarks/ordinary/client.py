"""The interface that each system's client implements, and the messages that all of them carry."""

from __future__ import annotations

import base64
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, NamedTuple

__all__ = [
    "BATCH",
    "OPERATION",
    "Address",
    "Client",
    "Handler",
    "Message",
    "Sink",
    "flat_message",
    "order_message",
    "random_text",
]

BATCH = 100
"""The messages in one read or pipeline of a client that leaves batching to the program."""
OPERATION = "order.check"
RANDOM_TEXT = base64.b64encode(random.Random(0).randbytes(192 << 10)).decode()

Message = dict[str, Any]
Sink = Callable[[Message], None]
Handler = Callable[[Message], Awaitable[None]]


def random_text(id: int, size: int) -> str:
    """Return text that differs from that of nearby ids. A hub would compress one repeated letter to almost nothing."""
    start = id * size % (len(RANDOM_TEXT) - size)
    return RANDOM_TEXT[start : start + size]


def order_message(id: int, padding: int = 0) -> Message:
    """Return a nested message whose JSON has about 250 bytes plus ``padding``. It carries the time of its creation."""
    return {
        "id": id,
        "sent": time.monotonic(),
        "account": "acct-48151623",
        "status": "confirmed",
        "express": False,
        "amount": 74.5,
        "lines": [{"article": "lamp-7", "count": 1, "each": 49.5}, {"article": "bulb-2", "count": 5, "each": 5.0}],
        "country": "Portugal",
        "comment": random_text(id, padding) if padding else "",
    }


def flat_message(id: int, padding: int = 0) -> Message:
    """Return a message whose JSON has about 256 bytes plus ``padding``, and is cheap to decode."""
    return {"id": id, "text": random_text(id, 236 + padding)}


class Address(NamedTuple):
    """Where a client finds its server: a ticket or a port, and the file of the certificate authority."""

    server: str
    ca: str


class Client:
    """One connection of a system, used as its manual recommends. A system lacks the methods that it has no row for.

    ``subscribe``, ``replay``, ``work`` and ``serve`` run until they are cancelled. Topics are ``t.0`` to ``t.999``.
    """

    PROGRAM: ClassVar[str] = ""
    """A program that publishes one event and waits for its acknowledgement. Its arguments are the two fields of
    Address, and the event's id."""

    async def connect(self, address: Address, *, direct: bool = True) -> None:
        """Connect. Without ``direct``, calls must pass through the server."""
        raise NotImplementedError

    async def prepare(self, group: bool) -> None:
        """Create on a new server what must exist before the first publish, optionally with a consumer group."""

    async def publish(self, topic: str, message: Message) -> None:
        """Publish without waiting for an acknowledgement. The message may wait for others to fill a batch."""
        raise NotImplementedError

    async def publish_alone(self, topic: str, message: Message) -> None:
        """Publish a message that must not wait for others."""
        await self.publish(topic, message)

    async def publish_acknowledged(self, topic: str, message: Message) -> None:
        raise NotImplementedError

    async def flush(self) -> None:
        """Wait until the server has everything that was published."""
        raise NotImplementedError

    async def subscribe(self, pattern: str, sink: Sink, on_ready: Callable[[], None], batch: int = BATCH) -> None:
        raise NotImplementedError

    async def replay(self, pattern: str, sink: Sink) -> None:
        """Read the stored events from the oldest on."""
        await self.subscribe(pattern, sink, lambda: None)

    async def work(self, pattern: str, handler: Handler) -> None:
        """Process events as a member of the consumer group, and acknowledge them."""
        raise NotImplementedError

    async def serve(self, sink: Sink, on_ready: Callable[[], None]) -> None:
        """Answer calls as one of several replicas: pass each input to ``sink``, and return it."""
        raise NotImplementedError

    async def call(self, message: Message) -> Any:
        raise NotImplementedError
