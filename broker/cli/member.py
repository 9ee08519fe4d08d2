"""``broker sub --name``: a member of a name that prints its events, or runs a command for each."""

from __future__ import annotations

import asyncio
import logging
import os
import stat
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from broker.cli.execute import Command
from broker.cli.output import note
from broker.cli.running import INTERRUPTED, stop_signal, wait_for_either
from broker.errors import ExecutionFailed, Retry

if TYPE_CHECKING:
    from broker import Event
    from broker.spoke.groups.subscription import NamedSubscription

__all__ = ["run_member"]

log = logging.getLogger("broker.cli")

DRAIN_TIMEOUT = 30.0
"""Seconds for commands that run at the end; a second signal does not wait."""


async def run_member(
    events: NamedSubscription,
    show: Callable[[Event], Awaitable[None]],
    command: Command | None,
    *,
    count: int | None,
    seconds: float | None,
    check: bool,
) -> int:
    """Until ``count`` are handled, the time is up, or a signal. The exit status."""
    if command is None and _stdout_is_pipe():
        log.warning(
            "consumer group %s: each event is acknowledged when it is written to the pipe, even if the reader never "
            "processes it. Use --exec COMMAND to acknowledge an event only when its command succeeds",
            events.name,
        )
    handled = 0
    over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def handle(event: Event) -> None:
        nonlocal handled
        try:
            await (show(event) if command is None else command.run(event.detail, _variables(event)))
        except ExecutionFailed as error:
            log.warning("try %d of an event of %s failed: %s", event.tries + 1, event.type, error)
            raise Retry(str(error)) from None
        except OSError as error:  # nobody reads, or the disk is full: no fault of the event's
            over.set_exception(error)
            await asyncio.Event().wait()
        handled += 1
        if handled == count:
            await events.drain(0)

    working = asyncio.create_task(events.handle(handle))
    over.add_done_callback(lambda _: working.cancel())
    try:
        with stop_signal() as stop:
            await wait_for_either(working, stop, seconds)
            await events.drain(DRAIN_TIMEOUT)
    finally:
        if not working.cancelling():
            working.cancel()
        await asyncio.wait([working])
        if over.done():
            over.result()
    if check:
        note(f"name {events.name}: {events.verdict} {events.why}".rstrip())
    whole = events.verdict == "complete" or (events.verdict == "pending" and count is not None and handled >= count)
    return INTERRUPTED if stop.done() else int(check and not whole)


def _stdout_is_pipe() -> bool:
    return stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode)


def _variables(event: Event) -> dict[str, str]:
    return {
        "EVENT_TOPIC": event.type,
        "EVENT_ID": f"{event.type}/{event.author}/{event.meta['epoch']}/{event.seq}",
        "EVENT_AGAIN": str(int(event.again)),
    }
