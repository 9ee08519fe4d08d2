"""Detects that an in-memory hub and its spokes have nothing left to do.

The hub and each spoke are asked in turn, each on its own event loop. One that was idle when asked can be given work by
one that is asked later, but only through a callback of the network. So the system is idle if all say so, no such
callback is pending, and none has run since the first was asked.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from broker.errors import Closed
from broker.protocol.text import format_count
from broker.spoke.handlers.threads import busy_threads
from broker.spoke.runtime import SpokeRuntime
from broker.testing.hub import Member, MemoryHub

__all__ = ["wait_until_idle"]

QUICK_CHECKS: Final = 50
"""The number of checks that are one turn of the event loop apart, which is enough for handlers that do not wait."""
CHECK_INTERVAL: Final = 0.001
"""Seconds between the later checks."""
RETRY_ADVICE: Final = 'config={"groups": {"delay": 0}} retries immediately'


async def wait_until_idle(
    hub: MemoryHub, timeout: float | None, *, retries: bool = True, check: Callable[[], None] = lambda: None
) -> None:
    """Wait, on the hub's event loop, until no message is in transit and no handler has work.

    Args:
        hub: The hub, which knows its spokes.
        timeout: Seconds to wait; None waits indefinitely.
        retries: Also wait for the events that a consumer group will retry later.
        check: Called after each round of questions; it may raise to end the wait.
    Raises:
        TimeoutError: Something is still busy; the message lists it.
    """
    busy: list[str] = []
    asking: list[Member] = []
    limit = asyncio.timeout(timeout)
    try:
        async with limit:
            for count in itertools.count():
                await asyncio.sleep(0 if count < QUICK_CHECKS else CHECK_INTERVAL)
                busy = await _find_work(hub, asking, retries=retries)
                check()
                if not busy:
                    return
    except TimeoutError:
        if not limit.expired():
            raise  # a handler's own exception
        if not busy:
            busy = [f"{member.name}: its event loop is blocked or stopped" for member in asking]
        raise TimeoutError("\n  ".join([f"not idle after {timeout} s:", *busy])) from None


async def _find_work(hub: MemoryHub, asking: list[Member], *, retries: bool) -> list[str]:
    """Describe everything that is busy. ``asking`` holds the spoke whose answer is awaited."""
    before = _network_state(hub)
    busy = list(_hub_work(hub, retries=retries))
    for member in list(hub.members.values()):
        asking[:] = [member]
        with suppress(Closed):  # a spoke whose event loop has ended does nothing more
            work = await member.runtime.owner.run(partial(_list_spoke_work, member.runtime))
            busy += [f"{member.name}: {one}" for one in work]
    asking.clear()
    if before is None or _network_state(hub) != before:
        busy.append("messages are in transit")
    return busy


def _network_state(hub: MemoryHub) -> list[tuple[object, int]] | None:
    """Return how many callbacks each transport has run, or None if one has any pending."""
    clocks = [one.clock for one in (hub.transport, *list(hub.members)) if not one.clock.loop.is_closed()]
    if any(clock.has_pending for clock in clocks):
        return None
    return [(clock, clock.finished) for clock in clocks]


def _hub_work(hub: MemoryHub, *, retries: bool) -> Iterator[str]:
    router = hub.router
    if router.store.is_committing:
        yield "the hub is storing events or acknowledgements"
    for name, group in router.groups.rows().items():
        if not group["connected"]:  # its events wait for a member, which only the test can start
            continue
        if group["out"]:
            yield f"consumer group {name}: {format_count(group['out'], 'event')} not acknowledged yet"
        if group["waiting"] and retries:
            advice = f", of which {group['failed']} failed ({RETRY_ADVICE})" if group["failed"] else ""
            yield f"consumer group {name}: {format_count(group['waiting'], 'event')} waiting{advice}"


async def _list_spoke_work(runtime: SpokeRuntime) -> list[str]:
    return list(_spoke_work(runtime))


def _spoke_work(runtime: SpokeRuntime) -> Iterator[str]:
    link = runtime.link
    if (failure := link.failure()) is not None and failure.retryable:
        yield "connecting"
    if runtime.is_subscribing:
        yield "subscribing its handlers"
    if link._coalesced is not None:
        yield "announcing its operations"
    if unsent := runtime.count_unacknowledged():
        yield f"{format_count(unsent, 'published event')} not acknowledged by the hub"
    for subscription in runtime.subscriptions._all:
        # A full queue that nobody reads is no work. That of a handler is listed below.
        if not subscription.paused and subscription.verdict == "pending":
            yield f"the subscription to {', '.join(subscription.patterns)} waits for events"
    yield from (f"the operation {operation} is running" for operation in runtime.answers.running_operations())
    yield from (f"{handler} has work" for handler in runtime.listeners.busy_handlers())
    for membership in runtime.groups._subscriptions.values():
        if membership.member.finishing:
            yield f"a handler in consumer group {membership.group} is running after its acknowledgement"
    if threads := busy_threads():
        yield f"{format_count(threads, 'handler thread')} running in its event loop's pool"
