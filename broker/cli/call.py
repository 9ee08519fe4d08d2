"""``broker call TICKET OPERATION [INPUT]``: one answer, a stream of them, or one from each spoke."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer
from rich.text import Text

from broker.cli.options import (
    ClientOptions,
    TicketArgument,
    client_command,
    read_json,
)
from broker.cli.output import LineWriter, table
from broker.cli.running import run
from broker.discovery.ticket_file import LOOK_INTERVAL, is_awaited
from broker.errors import CallError, ConnectionLost, HubAway, OperationNotFound, UsageError

if TYPE_CHECKING:
    from broker import Spoke

__all__ = ["call"]

ROLL_CALL_TIMEOUT = 1.0
CALL_TIMEOUT = 30.0


@client_command
def call(
    ticket: TicketArgument,
    operation: Annotated[str, typer.Argument(metavar="OPERATION", show_default=False)],
    input: Annotated[
        str | None, typer.Argument(metavar="[INPUT]", help="JSON; @FILE and - (stdin) are read.", show_default=False)
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            "--timeout",
            metavar="S",
            min=0.001,
            help=f"Seconds for the answer (default {CALL_TIMEOUT:g}; {ROLL_CALL_TIMEOUT:g} with --all).",
            show_default=False,
        ),
    ] = None,
    all: Annotated[
        bool, typer.Option("--all", help="Asks every spoke that offers it; ends with who is missing.")
    ] = False,
    stream: Annotated[bool, typer.Option("--stream", help="Prints each item of a subscription as it comes.")] = False,
    *,
    common: ClientOptions,
) -> int:
    """Calls an operation and prints its output, one JSON a line."""
    if all and stream:
        raise UsageError("--all and --stream are two different questions; choose one")
    value = read_json(input, "INPUT")
    if all:
        return run(_roll_call(common, ticket, operation, value, timeout or ROLL_CALL_TIMEOUT))
    if stream:
        return run(_stream(common, ticket, operation, value, timeout))
    return run(_call(common, ticket, operation, value, timeout or CALL_TIMEOUT))


@asynccontextmanager
async def _connect_for_call(common: ClientOptions, ticket: str, operation: str) -> AsyncIterator[Spoke]:
    """A session for one call. When its hub goes away that is no answer of the spoke that was asked."""
    async with common.connect(ticket, "broker call") as spoke:
        try:
            yield spoke
        except HubAway as error:
            raise ConnectionLost(
                f"{error}\nthe call may have been done, or not: find out before you call again"
            ) from None


async def _call(common: ClientOptions, ticket: str, operation: str, value: Any, seconds: float) -> int:
    writer = LineWriter()
    # Where the hub has yet to write its ticket, all begins at once: who is asked may come a bit later.
    patience = common.connect_timeout if is_awaited(ticket) else 0.0
    async with _connect_for_call(common, ticket, operation) as spoke:
        until = time.monotonic() + patience
        while True:
            try:
                output = await spoke.call(operation, value, timeout=seconds)
            except OperationNotFound:
                if time.monotonic() >= until:
                    raise
                await asyncio.sleep(LOOK_INTERVAL)
            else:
                await _show(common, writer, output)
                return 0


async def _stream(common: ClientOptions, ticket: str, operation: str, value: Any, seconds: float | None) -> int:
    writer = LineWriter()
    async with (
        writer.watch_reader(),
        _connect_for_call(common, ticket, operation) as spoke,
        # It ends the call when this command ends before it.
        aclosing(cast("AsyncGenerator[Any]", spoke.stream(operation, value, timeout=seconds))) as items,
    ):
        async for item in items:
            await _show(common, writer, item)
    return 0


async def _show(common: ClientOptions, writer: LineWriter, value: Any) -> None:
    if common.plain(writer):
        await writer.json(value)
    else:
        from rich.json import JSON

        await writer.text(JSON.from_data(value))


async def _roll_call(common: ClientOptions, ticket: str, operation: str, value: Any, seconds: float) -> int:
    writer = LineWriter()
    async with _connect_for_call(common, ticket, operation) as spoke:
        result = await spoke.roll_call(operation, value, timeout=seconds)
    rows = [_row(answer.node_id, answer.name, answer.output, answer.error) for answer in result.answers]
    missing = [{"node_id": one.node_id, "name": one.name} for one in result.missing]
    if common.plain(writer):
        await writer.lines([*rows, {"event": "missing", "spokes": missing}])
        return 0
    columns = {
        "spoke": lambda row: row["name"] or row["node_id"][:10],
        "output": lambda row: row.get("output"),
        "error": lambda row: row["error"]["message"] if "error" in row else "",
    }
    await writer.text(table(operation, columns, rows))
    names = ", ".join(one.name or one.node_id[:10] for one in result.missing)
    await writer.text(Text(f"missing after {seconds:g} s: {names or 'nobody'}"))
    return 0


def _row(node_id: str, name: str | None, output: Any, error: CallError | None) -> dict[str, Any]:
    row: dict[str, Any] = {"node_id": node_id, "name": name}
    if error is not None:
        return {**row, "error": {"code": error.code, "message": error.message}}
    return {**row, "output": output}
