"""``broker group``: rewinds or deletes a consumer group, redelivers its dead letters, or accepts lost events."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any

import typer

from broker.cli.options import (
    ClientOptions,
    TicketArgument,
    client_command,
)
from broker.cli.output import LineWriter
from broker.cli.running import run
from broker.errors import BrokerError, UsageError, ValidationFailed
from broker.protocol.text import format_count
from broker.protocol.units import parse_duration

__all__ = ["group"]

WHEN = "start, now, a duration ago (90s, 15m, 1h30m, 1d) or a time (2031-05-04T12:00)"
RELEASED_USAGE = "the input has name, and one of"
"""The start of the error message from an older hub that does not support ``acceptLoss``."""
TOO_OLD = "this hub is too old for --accept-loss: upgrade it, or stop the group's members and use --rewind"


@client_command
def group(
    ticket: TicketArgument,
    which: Annotated[
        str | None,
        typer.Argument(
            metavar="NAME", help="The consumer group; `broker ls TICKET groups` lists them.", show_default=False
        ),
    ] = None,
    rewind: Annotated[
        str | None,
        typer.Option(
            "--rewind",
            metavar="WHEN",
            help=f"Restart the group at {WHEN}. Earlier unacknowledged events are dropped.",
            show_default=False,
        ),
    ] = None,
    forget: Annotated[
        bool, typer.Option("--forget", help="Delete the group, and drop its unacknowledged events.")
    ] = False,
    retry_dead: Annotated[bool, typer.Option("--retry-dead", help="Redeliver the group's dead letters.")] = False,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss",
            help="End the verdict `unknown` after the hub's store was lost or restored, or a group's topics were not "
            "durable; progress is unchanged. "
            "Without NAME: for all groups, future ones included.",
        ),
    ] = False,
    *,
    common: ClientOptions,
) -> int:
    """Rewind or delete a consumer group, redeliver its dead letters, or accept a loss of stored events.

    Stop all its members before --rewind or --forget.
    """
    flags = {"forget": forget, "retryDead": retry_dead, "acceptLoss": accept_loss}
    input: dict[str, Any] = {key: True for key, given in flags.items() if given}
    if rewind is not None:
        input["rewind"] = _parse_when(rewind)
    if len(input) != 1:
        raise UsageError(
            "give one of --rewind WHEN, --forget, --retry-dead and --accept-loss\nsee `broker ls TICKET groups`"
        )
    if which is not None:
        input["name"] = which
    elif not accept_loss:
        raise UsageError("give the NAME of a consumer group; `broker ls TICKET groups` lists them")
    return run(_change(common, ticket, input))


def _parse_when(text: str) -> Any:
    if text in ("start", "now"):
        return text
    if text[:1].isdigit() and text[-1].isalpha():  # a plain number could be a date or a Unix time
        with suppress(ValueError):
            return time.time() - parse_duration(text)
    try:
        at = datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise UsageError(f"--rewind {text[:80]}: give {WHEN}") from None
    if at > time.time():
        raise UsageError(f"--rewind {text}: that time is in the future; use --rewind now to skip all waiting events")
    return at


async def _change(common: ClientOptions, ticket: str, input: dict[str, Any]) -> int:
    writer = LineWriter()
    async with common.connect(ticket, "broker group") as spoke:
        try:
            answer = await spoke.call("hub.name", input)
        except ValidationFailed as error:  # the message has its own advice, so omit the usual hint about the schema
            if "acceptLoss" in input and error.message.startswith(RELEASED_USAGE):
                raise BrokerError(TOO_OLD) from None
            raise BrokerError(error.message) from None
    if common.plain(writer):
        await writer.json({"event": "name", **answer})
    else:
        await writer.text(_describe(answer))
    return 0


def _describe(answer: dict[str, Any]) -> str:
    group, count = answer["name"], answer.get("dropped")  # an older hub does not count
    dropped = f"; dropped {format_count(count, 'unacknowledged event')}" if count else ""
    match answer:
        case {"accepted": accepted}:
            target = group or "all consumer groups"
            return f"the loss is accepted for {target}" if accepted else "the hub knows of no loss to accept"
        case {"retried": retried}:
            return f"{group} gets {format_count(retried, 'dead letter')} again"
        case {"waiting": waiting}:
            undo = "; --rewind to an earlier time delivers them" if count else ""
            return f"{group} restarts with {waiting} event(s){dropped}{undo}"
        case _:
            undo = "; a new group with --since start gets them, and the acknowledged ones too" if count else ""
            return f"{group} is deleted, and its topics keep their events{dropped}{undo}"
