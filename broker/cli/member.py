"""``broker sub --group``: a consumer group member that prints each event, or runs a command for it."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import stat
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from broker.cli.execute import Command
from broker.cli.output import note
from broker.cli.running import INTERRUPTED, stop_signal, wait_for_either
from broker.errors import ExecutionFailed, Postpone, Reject, Retry, UsageError
from broker.protocol.groups.policy import MAX_DELAY, GroupPolicy
from broker.protocol.units import parse_duration

if TYPE_CHECKING:
    from broker import Event
    from broker.spoke.groups.subscription import GroupSubscription

__all__ = ["ExitStatuses", "parse_policy", "run_member"]

log = logging.getLogger("broker.cli")

DRAIN_TIMEOUT = 30.0
"""Seconds that running ``--exec`` commands have to finish when a consumer group member (``broker sub --group``) is
stopped. A second signal ends the wait."""
POSTPONE_AFTER = 10.0
"""The default of ``--postpone-after``, in seconds."""


class ExitStatuses(NamedTuple):
    """The exit statuses by which an ``--exec`` command rejects or postpones its event. Any other but 0 fails it."""

    reject: int | None
    postpone: int | None
    postpone_after: float

    @classmethod
    def parse(cls, reject: int | None, postpone: int | None, after: str | None) -> ExitStatuses:
        """Check ``--reject-status``, ``--postpone-status`` and ``--postpone-after``. Raise UsageError if invalid."""
        if reject is not None and reject == postpone:
            raise UsageError(f"--reject-status and --postpone-status must differ; both are {reject}")
        if after is None:
            return cls(reject, postpone, POSTPONE_AFTER)
        if postpone is None:
            raise UsageError("--postpone-after needs --postpone-status N")
        try:
            if not 0 <= (seconds := parse_duration(after)) <= MAX_DELAY:
                raise ValueError("must be from 0 to a week")
        except ValueError as error:
            raise UsageError(f"--postpone-after {after[:60]}: {error}") from None
        return cls(reject, postpone, seconds)


def parse_policy(max_attempts: str | None, backoff: str | None, timeout: str | None) -> dict[str, Any]:
    """Convert ``--max-attempts``, ``--backoff`` and ``--handler-timeout``, as far as they are given, to arguments of
    `Spoke.subscribe`. Raise UsageError if one is invalid."""
    options: list[tuple[str, str, str | None, Callable[[str], Any], str]] = [
        ("--max-attempts", "max_attempts", max_attempts, int, "a number from 1 to 1000000, or unlimited"),
        (
            "--backoff", "backoff", backoff, lambda text: list(map(parse_duration, text.split(","))),
            "1 to 32 durations of at most a week, such as 10s or 1s,30s,5m",
        ),
        ("--handler-timeout", "timeout", timeout, parse_duration, "a duration above 0 and up to a year, or unlimited"),
    ]  # fmt: skip
    arguments: dict[str, Any] = {}
    for flag, name, text, parse, forms in options:
        if text is not None:
            try:
                arguments[name] = math.inf if text == "unlimited" else parse(text)
                GroupPolicy.of(**arguments)
            except ValueError:
                raise UsageError(f"{flag} {text[:60]}: give {forms}") from None
    return arguments


async def run_member(
    events: GroupSubscription,
    show: Callable[[Event], Awaitable[None]],
    command: Command | None,
    statuses: ExitStatuses,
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
            status = (error.details or {}).get("status", 0)  # none if the command could not be started
            if status == statuses.postpone:
                raise Postpone(statuses.postpone_after) from None
            log.warning("attempt %d of an event of %s failed: %s", event.tries + 1, event.type, error)
            if status == statuses.reject:
                raise Reject(str(error)) from None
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
