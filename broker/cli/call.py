"""``broker call``: calls an operation and prints its result, its stream of results, or the result of every provider."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Annotated, Any, cast

import typer
from rich.text import Text

from broker import Spoke
from broker.cli.options import (
    ClientOptions,
    HeaderOption,
    TicketArgument,
    client_command,
    parse_headers,
    read_json,
)
from broker.cli.output import LineWriter, make_stdout_private
from broker.cli.parsing import duration_option
from broker.cli.running import run
from broker.discovery.ticket_file import POLL_INTERVAL, is_ticket_pending
from broker.errors import CallError, ConnectionLost, HubAway, OperationNotFound, UsageError
from broker.protocol.calls.caller import check_target

__all__ = ["call"]

ROLL_CALL_TIMEOUT = 1.0
CALL_TIMEOUT = 30.0


@client_command
def call(
    ticket: TicketArgument,
    operation: Annotated[str, typer.Argument(metavar="OPERATION", help="The operation to call.")],
    input: Annotated[
        str | None,
        typer.Argument(metavar="[INPUT]", help="The input as JSON, @FILE to read it from a file, or - for stdin."),
    ] = None,
    timeout: Annotated[
        float | None,
        duration_option(
            "--timeout",
            min=0.001,
            help=f"Seconds to wait for the result. \\[default: {CALL_TIMEOUT:g}; {ROLL_CALL_TIMEOUT:g} with --all; "
            "none with --stream]",
        ),
    ] = None,
    all: Annotated[
        bool,
        typer.Option("--all", help="Call every spoke that offers the operation. Status 1 unless all succeed."),
    ] = False,
    stream: Annotated[
        bool, typer.Option("--stream", help="Call a streaming operation, and print each item as it arrives.")
    ] = False,
    header: HeaderOption = None,
    to: Annotated[
        str | None,
        typer.Option("--to", metavar="SPOKE", help="Call the spoke with this name or NodeId, and never another one."),
    ] = None,
    *,
    common: ClientOptions,
) -> int:
    """Call an operation (RPC) and print its output as JSON."""
    if all and stream:
        raise UsageError("--all and --stream cannot be combined; choose one")
    if to is not None:
        if all:
            raise UsageError("--all and --to cannot be combined; choose one")
        try:
            check_target(operation, to)
        except ValueError as error:
            raise UsageError(f"--to: {error}") from None
    headers = parse_headers(header)
    value = read_json(input, "INPUT")
    if operation == "hub.invite":
        make_stdout_private()
    if all:
        return run(_roll_call(common, ticket, operation, value, headers, timeout or ROLL_CALL_TIMEOUT))
    options: dict[str, Any] = {"headers": headers, "to": to}
    if stream:
        return run(_stream(common, ticket, lambda spoke: spoke.stream(operation, value, timeout=timeout, **options)))
    seconds = timeout or CALL_TIMEOUT
    return run(_call(common, ticket, lambda spoke: spoke.call(operation, value, timeout=seconds, **options)))


@asynccontextmanager
async def _connect_for_call(common: ClientOptions, ticket: str) -> AsyncIterator[Spoke]:
    """Connect to the hub for one call. Report the loss of the hub as a connection error, not as the call's result."""
    async with common.connect(ticket, "broker call") as spoke:
        try:
            yield spoke
        except HubAway as error:
            raise ConnectionLost(
                f"{error}\nthe operation may or may not have run: check before you call it again"
            ) from None


async def _call(common: ClientOptions, ticket: str, request: Callable[[Spoke], Awaitable[Any]]) -> int:
    writer = LineWriter()
    # If the ticket file does not exist yet, the provider is probably starting with the hub, so wait for it too.
    provider_wait = common.connect_timeout if is_ticket_pending(ticket) else 0.0
    async with _connect_for_call(common, ticket) as spoke:
        until = time.monotonic() + provider_wait
        while True:
            try:
                output = await request(spoke)
            except OperationNotFound:
                if time.monotonic() >= until:
                    raise
                await asyncio.sleep(POLL_INTERVAL)
            else:
                await _show(common, writer, output)
                return 0


async def _stream(common: ClientOptions, ticket: str, request: Callable[[Spoke], AsyncIterator[Any]]) -> int:
    writer = LineWriter()
    async with (
        writer.watch_reader(),
        _connect_for_call(common, ticket) as spoke,
        # Closing the generator cancels the call if this command ends first.
        aclosing(cast("AsyncGenerator[Any]", request(spoke))) as items,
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


async def _roll_call(
    common: ClientOptions, ticket: str, operation: str, value: Any, headers: dict[str, str] | None, seconds: float
) -> int:
    writer = LineWriter()
    async with _connect_for_call(common, ticket) as spoke:
        result = await spoke.roll_call(operation, value, timeout=seconds, headers=headers)
    rows = [_row(answer.node_id, answer.name, answer.output, answer.error) for answer in result.answers]
    missing = [{"node_id": one.node_id, "name": one.name} for one in result.missing]
    status = int(bool(missing) or not rows or any("error" in row for row in rows))
    if common.plain(writer):
        await writer.lines([*rows, {"event": "missing", "spokes": missing}])
        return status
    columns = {
        "spoke": lambda row: row["name"] or row["node_id"][:10],
        "output": lambda row: row.get("output"),
        "error": lambda row: row["error"]["message"] if "error" in row else "",
    }
    await writer.table(operation, columns, rows)
    names = ", ".join(one.name or one.node_id[:10] for one in result.missing)
    await writer.text(Text(f"missing after {seconds:g} s: {names or 'nobody'}"))
    return status


def _row(node_id: str, name: str | None, output: Any, error: CallError | None) -> dict[str, Any]:
    row: dict[str, Any] = {"node_id": node_id, "name": name}
    if error is not None:
        return {**row, "error": {"code": error.code, "message": error.message}}
    return {**row, "output": output}
