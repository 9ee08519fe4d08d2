"""``broker sub --group``: a consumer group member that prints each event, or runs a command for it."""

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
    from broker.spoke.groups.subscription import GroupSubscription

__all__ = ["run_member"]

log = logging.getLogger("broker.cli")

DRAIN_TIMEOUT = 30.0
"""Seconds that running ``--exec`` commands have to finish when a consumer group member (``broker sub --group``) is
stopped. A second signal ends the wait."""


async def run_member(
    events: GroupSubscription,
    show: Callable[[Event], Awaitable[None]],
    command: Command | None,
    *,
    count: int | None,
    seconds: float | None,
    check: bool,
) -> int:
    """Process a consumer group's events until ``count`` succeeded, ``seconds`` passed or a signal arrived. Return the
    exit status.

    Each event goes to ``command``, or to ``show`` if there is none. With ``check``, the group's verdict (whether events
    were lost) is printed and decides the status.
    """
    if command is None and _stdout_is_pipe():
        log.warning(
            "consumer group %s: each event is acknowledged when it is written to the pipe, even if the reader never "
            "processes it. Use --exec COMMAND to acknowledge an event only when its command succeeds",
            events.name,
        )
    handled = 0
    output_error: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def limit_to_count() -> None:
        if count is not None:
            events.member.max_running = count - handled

    async def handle(event: Event) -> None:
        nonlocal handled
        try:
            await (show(event) if command is None else command.run(event.detail, _variables(event)))
        except ExecutionFailed as error:
            log.warning("attempt %d of an event of %s failed: %s", event.tries + 1, event.type, error)
            raise Retry(str(error)) from error
        except OSError as error:  # stdout is closed or the disk is full, which must not count against the event
            output_error.set_exception(error)
            await asyncio.Event().wait()
        handled += 1
        limit_to_count()
        if handled == count:
            await events.drain(0)

    limit_to_count()
    working = asyncio.create_task(events.handle(handle))
    output_error.add_done_callback(lambda _: working.cancel())
    try:
        with stop_signal() as stop:
            await wait_for_either(working, stop, seconds)
            await events.drain(DRAIN_TIMEOUT)
    finally:
        if not working.cancelling():
            working.cancel()
        await asyncio.wait([working])
        if output_error.done():
            output_error.result()
    if check:
        note(f"consumer group {events.name}: {events.verdict} {events.why}".rstrip())
    complete = events.verdict == "complete" or (events.verdict == "pending" and count is not None and handled >= count)
    return INTERRUPTED if stop.done() else int(check and not complete)


def _stdout_is_pipe() -> bool:
    return stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode)


def _variables(event: Event) -> dict[str, str]:
    return {
        "EVENT_TOPIC": event.type,
        "EVENT_ID": f"{event.type}/{event.author}/{event.meta['epoch']}/{event.seq}",
        "EVENT_AGAIN": str(int(event.redelivered)),
    }
