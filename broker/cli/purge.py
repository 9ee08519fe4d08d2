"""``broker purge``: deletes the stored events of a topic or pattern."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Annotated

import typer

from broker.admin import Admin
from broker.cli.options import PAST, ClientOptions, TicketArgument, client_command, parse_past
from broker.cli.output import LineWriter
from broker.cli.running import run
from broker.errors import BrokerError, OperationNotFound, ValidationFailed
from broker.protocol.text import format_count
from broker.protocol.topics.patterns import check_pattern

__all__ = ["purge"]


@client_command
def purge(
    ticket: TicketArgument,
    pattern: Annotated[str, typer.Argument(metavar="PATTERN", help="A topic or pattern.")],
    before: Annotated[str | None, typer.Option(metavar="WHEN", help=f"Delete only events from before {PAST}.")] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Also delete unacknowledged events that `until_acked` protects.")
    ] = False,
    *,
    common: ClientOptions,
) -> int:
    """Delete the stored events of a topic or pattern, and free their disk space.

    Consumer groups and subscribers that had not read the events report them as lost.
    """
    check_pattern(pattern)
    return run(_purge(common, ticket, pattern, None if before is None else parse_past("--before", before), force))


async def _purge(
    common: ClientOptions, ticket: str, pattern: str, before: datetime | timedelta | None, force: bool
) -> int:
    writer = LineWriter()
    async with common.connect(ticket, "broker purge") as spoke:
        try:
            answer = await Admin(spoke).purge(pattern, before=before, force=force)
        except (ValidationFailed, OperationNotFound) as error:  # omit the usual hints, since it has its own advice
            raise BrokerError(error.message) from None
    if common.plain(writer):
        await writer.json({"event": "purged", **answer})
    else:
        await writer.text(
            f"deleted {format_count(answer['events'], 'event')} ({format_count(answer['bytes'], 'byte')}) "
            f"of {format_count(answer['topics'], 'topic')}; {answer['unacknowledged']} were unacknowledged"
        )
    return 0
