"""A testbed node: a spoke that offers its host's statistics, publishes events and makes calls at a given rate, and
reads topics, alone or in a consumer group.

``broker lab node`` (cli/lab.py) runs one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import re
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from broker.discovery.ticket_file import read_ticket
from broker.errors import CallError, ConnectionLost, TicketError, TopicError
from broker.lab.host import cpu_usage, load, offer_readings
from broker.lab.observer import Progress
from broker.protocol.ticket import Ticket
from broker.spoke.options import SpokeOptions
from broker.spoke.spoke import Spoke

__all__ = ["Workload", "generate_load", "make_node", "topic_of", "wait_for_ticket"]

log = logging.getLogger("broker.lab")

TICKET_POLL_INTERVAL = 0.5
"""Seconds between attempts to read a ticket file that does not exist yet."""
CALL_TIMEOUT = 5.0
GROUP = "workers"
"""The consumer group that testbed nodes join."""
JOB_SECONDS = 0.05
"""The mean time that a testbed node spends on one event of its consumer group."""
JOIN_RETRY_INTERVAL = 10.0
"""Seconds between attempts to join the consumer group, while the hub refuses it or does not answer."""
MIN_RATE = 0.001
"""The lowest rate per second (about once in 17 minutes) at which a node generates load. Lower rates mean never."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """The events and calls that a testbed node generates per second. ``bytes`` pads each event, which has about 100
    bytes.

    ``events`` applies to each of ``topics``, which default to the node's own. The node receives every event of
    ``subscribe``, and shares those of ``consume`` with the other members of its consumer group.
    """

    events: float = 1.0
    bytes: int = 0
    calls: float = 1.0
    topics: tuple[str, ...] = ()
    subscribe: tuple[str, ...] = ()
    consume: tuple[str, ...] = ()


def topic_of(name: str) -> str:
    """Return the topic to which the testbed node with this name publishes."""
    return f"lab.{re.sub(r'[^A-Za-z0-9_-]', '-', name) or 'node'}.load"


def make_node(name: str, secret: bytes | None = None, *, relay_ca: Path | None = None) -> Spoke:
    """Create a testbed spoke that offers this host's statistics, such as load and memory, as operations. The caller
    connects it."""
    spoke = Spoke(name, secret=secret, options=SpokeOptions(relay_ca=relay_ca, direct=False))  # the hub is under test
    offer_readings(spoke)
    return spoke


async def wait_for_ticket(argument: str, waiting: Callable[[str], Awaitable[None]]) -> str:
    """Return the ticket that a command-line argument gives, waiting while a ``@FILE`` is missing or incomplete.

    ``waiting`` is called with the reason after each failed attempt. An invalid literal ticket raises TicketError.
    """
    while True:
        try:
            text = read_ticket(argument)
            Ticket.read(text)
        except TicketError as error:
            if not argument.startswith("@"):
                raise
            await waiting(f"waiting for a ticket in {Path(argument[1:])}: {str(error).splitlines()[0]}")
            await asyncio.sleep(TICKET_POLL_INTERVAL)
        else:
            return text


async def generate_load(spoke: Spoke, load: Workload, progress: Progress) -> None:
    """Publish events, make calls and read topics until cancelled. While the hub is disconnected, the load waits
    instead of failing."""
    cpu_usage.percent()
    progress.subscribed = {(one, ""): 1 for one in load.subscribe} | {(one, GROUP): 1 for one in load.consume}
    async with asyncio.TaskGroup() as group:
        if load.events >= MIN_RATE:
            for topic in load.topics or [topic_of(spoke.name or spoke.node_id[:10])]:
                group.create_task(_publish_loop(spoke, topic, load, progress))
        if load.calls >= MIN_RATE:
            group.create_task(_call_loop(spoke, load, progress))
        if load.subscribe:
            group.create_task(_read_loop(spoke, load.subscribe, progress))
        if load.consume:
            group.create_task(_consume_loop(spoke, load.consume, progress))


async def _publish_loop(spoke: Spoke, topic: str, wanted: Workload, progress: Progress) -> None:
    number = 0
    pace = _Pacer(wanted.events)
    reading = load()
    while True:
        if pace.count % max(1, round(wanted.events)) == 0:
            reading = load()  # once a second, whatever the rate
        number += 1
        detail = {"n": number, **reading}
        padding = secrets.token_urlsafe(wanted.bytes)[: wanted.bytes]  # repeated text would be compressed away
        epoch, seq = await spoke.publish(topic, {**detail, "padding": padding} if padding else detail)
        progress.published[topic] = epoch, seq
        await pace.wait()


async def _call_loop(spoke: Spoke, wanted: Workload, progress: Progress) -> None:
    pace = _Pacer(wanted.calls)
    while True:
        try:
            await spoke.call("host.load", timeout=CALL_TIMEOUT)
            progress.calls_in_a_row += 1
        except (CallError, ConnectionLost):
            progress.calls_in_a_row = 0
        await pace.wait()


async def _read_loop(spoke: Spoke, patterns: tuple[str, ...], progress: Progress) -> None:
    while True:
        with contextlib.suppress(CallError, ConnectionLost):  # the hub went away before it confirmed the subscription
            async with spoke.subscribe(*patterns) as events:
                await progress.read(events)
        await asyncio.sleep(TICKET_POLL_INTERVAL)


async def _consume_loop(spoke: Spoke, patterns: tuple[str, ...], progress: Progress) -> None:
    """Work as a member of the consumer group. If the hub refuses that, the rest of the node's load continues."""
    reported = ""
    while True:
        try:
            async with spoke.subscribe(*patterns, group=GROUP, since="start") as jobs:
                async for _ in jobs:
                    await asyncio.sleep(random.expovariate(1 / JOB_SECONDS))
                    progress.jobs += 1
        except (CallError, ConnectionLost, TopicError) as error:
            if str(error) != reported:
                log.warning("cannot join the consumer group %s, and will keep trying: %s", GROUP, error)
            reported = str(error)
        await asyncio.sleep(JOIN_RETRY_INTERVAL)


class _Pacer:
    """Paces a loop at ``rate`` iterations per second. A random phase spreads out nodes that were started together."""

    def __init__(self, rate: float) -> None:
        self._period = 1.0 / rate
        self._next = asyncio.get_running_loop().time() + random.uniform(0, self._period)
        self.count = 0

    async def wait(self) -> None:
        now = asyncio.get_running_loop().time()
        # After a delay, do not catch up in a burst.
        self._next = max(self._next + self._period, now)
        self.count += 1
        await asyncio.sleep(self._next - now)
