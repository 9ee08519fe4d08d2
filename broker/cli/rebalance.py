"""``broker rebalance``: spreads the spokes of a cluster evenly over its hubs."""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import Annotated, Any, Final

import typer

from broker.admin import REBALANCE_RATE, Admin
from broker.cli.options import ClientOptions, TicketArgument, client_command
from broker.cli.output import Columns, counting_bar, note, print_stderr, table, warn_unanswered
from broker.cli.running import run
from broker.errors import BrokerError, OperationNotFound, ValidationFailed
from broker.protocol.text import format_count
from broker.protocol.wire import MAX_REBALANCE_BATCH

__all__ = ["rebalance"]

REASONS: Final = {
    "pinned": "pinned to it",
    "unsupported": "unable to move",
    "silent": "not responding",
    "failed": "failed to reach another hub",
}


@client_command
def rebalance(
    ticket: TicketArgument,
    rate: Annotated[
        int, typer.Option(metavar="N", min=1, max=MAX_REBALANCE_BATCH, help="Move at most this many spokes a second.")
    ] = REBALANCE_RATE,
    *,
    common: ClientOptions,
) -> int:
    """Spread the spokes of a cluster evenly over its hubs.

    Spokes keep working while they move, and Ctrl-C stops further moves. The exit status is 1 if the hubs stay uneven or
    one does not answer.
    """
    return run(_rebalance(common, ticket, rate))


async def _rebalance(common: ClientOptions, ticket: str, rate: int) -> int:
    bar = counting_bar(quiet=False)
    task = bar.add_task("moving spokes", total=None)

    def show_progress(moved: int, total: int) -> None:
        bar.update(task, completed=moved, total=total)
        if not sys.stderr.isatty():
            note(f"moved {moved} of {format_count(total, 'spoke')}")

    async with common.connect(ticket, "broker rebalance") as spoke:
        try:
            with bar:
                result = await Admin(spoke).rebalance(rate=rate, progress=show_progress)
        except (ValidationFailed, OperationNotFound) as error:  # omit the usual hints, since it has its own advice
            raise BrokerError(error.message) from None
    columns: Columns = {"hub": "name", "before": "before", "now": "spokes", "notes": _notes}
    title = f"moved {format_count(result['moved'], 'spoke')}"
    await common.print_result({"event": "rebalanced", **result}, partial(table, title, columns, result["hubs"]))
    warn_unanswered(result["unanswered"], "it was left out")
    if not result["is_even"] and not result["unanswered"]:
        print_stderr(logging.WARNING, ["warning: the hubs are still uneven (docs/operate/cluster.md#spokes-that-stay)"])
    return 0 if result["is_even"] else 1


def _notes(hub: dict[str, Any]) -> str:
    if hub["not_ready"]:
        return f"left out: {hub['not_ready']}"
    return ", ".join(f"{count} {REASONS.get(reason, reason)}" for reason, count in hub["staying"].items())
