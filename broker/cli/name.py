"""``broker name``: rewinds or forgets a subscription's name, or gives it its dead letters again."""

from __future__ import annotations

import re
import time
from datetime import datetime
from typing import Annotated, Any

import typer

from broker.cli.options import (
    Common,
    TicketArgument,
    client_command,
)
from broker.cli.output import LineWriter
from broker.cli.running import run
from broker.errors import BrokerError, UsageError, ValidationFailed

__all__ = ["name"]

SECONDS = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}
WHEN = "start, now, so long ago (90s, 15m, 2h, 1d) or a time (2031-05-04T12:00)"
TOLD = {
    "rewind": "{name} begins anew, with {waiting} events",
    "forget": "{name} is forgotten; its topics keep their events",
    "retryDead": "{name} gets {retried} dead letters again",
}


@client_command
def name(
    ticket: TicketArgument,
    which: Annotated[str, typer.Argument(metavar="NAME", help="`broker ls TICKET names`.", show_default=False)],
    rewind: Annotated[
        str | None, typer.Option("--rewind", metavar="WHEN", help=f"It begins anew at {WHEN}.", show_default=False)
    ] = None,
    forget: Annotated[bool, typer.Option("--forget", help="The hub forgets it.")] = False,
    retry_dead: Annotated[bool, typer.Option("--retry-dead", help="It gets its dead letters again.")] = False,
    *,
    common: Common,
) -> int:
    """Changes a subscription's name. To be rewound or forgotten it must have no members."""
    if (rewind is not None) + forget + retry_dead != 1:
        raise UsageError("give one of --rewind WHEN, --forget and --retry-dead; `broker ls TICKET names` only looks")
    what, how = ("forget" if forget else "retryDead", True) if rewind is None else ("rewind", _when(rewind))
    return run(_change(common, ticket, which, what, how))


def _when(text: str) -> Any:
    if text in ("start", "now"):
        return text
    if ago := re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]+)?)([smhd])", text):
        return time.time() - float(ago[1]) * SECONDS[ago[2]]
    try:
        at = datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        raise UsageError(f"--rewind {text[:80]}: give {WHEN}") from None
    if at > time.time():
        raise UsageError(f"--rewind {text}: that is yet to come; --rewind now skips all that waits")
    return at


async def _change(common: Common, ticket: str, which: str, what: str, how: Any) -> int:
    writer = LineWriter()
    async with common.connect(ticket, "broker name") as spoke:
        try:
            answer = await spoke.call("hub.name", {"name": which, what: how})
        except ValidationFailed as error:  # it says what to do, and no schema would
            raise BrokerError(error.message) from None
    if common.plain(writer):
        await writer.json({"event": "name", **answer})
    else:
        await writer.text(TOLD[what].format(**answer))
    return 0
