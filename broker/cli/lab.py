"""The ``broker lab`` commands, which run the testbed. The implementation is in ``broker.lab``."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Annotated, Any

import typer

from broker.cli import lab_chaos, lab_nat, lab_node, lab_run
from broker.cli.lab_chaos import DIRECTORY, Directory, columns
from broker.cli.logs import start_logging
from broker.cli.options import Json, TicketArgument
from broker.cli.output import LineWriter, note, table
from broker.cli.running import run, until_stopped
from broker.discovery.ticket_file import read_ticket
from broker.errors import UsageError

__all__ = ["app"]

app = typer.Typer(name="lab", help="Run a local testbed with generated load and injected faults.", no_args_is_help=True)

# Experiments: lab_run.py.

app.command()(lab_run.run)

# The spokes of a testbed: lab_node.py.

app.command()(lab_node.node)
app.command()(lab_node.observer)


@app.command(hidden=True)
def misfit(ticket: TicketArgument, kind: Annotated[str, typer.Argument(metavar="json|words|answers")]) -> int:
    """Run a peer that repeatedly violates the protocol."""
    from broker.lab.misfit import KINDS, misbehave

    if kind not in KINDS:
        raise UsageError(f"unknown kind {kind!r}; use one of {', '.join(KINDS)}")
    start_logging("warning", "text")
    return run(_run_misfit(misbehave(read_ticket(ticket), kind)))


async def _run_misfit(work: Coroutine[Any, Any, None]) -> int:
    await until_stopped(work)
    return 0


# Fault injection: lab_chaos.py.

app.command()(lab_chaos.chaos)
app.command()(lab_chaos.havoc)
app.command()(lab_chaos.supervise)

# NAT traversal: lab_nat.py.

app.command()(lab_nat.nat)
for one in (lab_nat.probe, lab_nat.router, lab_nat.certificate):
    app.command(hidden=True)(one)


@app.command()
def up(
    hubs: Annotated[
        int | None,
        typer.Option("--hubs", metavar="N", min=1, max=9, help="Number of hubs. Default: 2, or 1 with --nat."),
    ] = None,
    spokes: Annotated[int, typer.Option("--spokes", metavar="N", min=1, max=100, help="Number of spokes.")] = 20,
    rate: Annotated[float, typer.Option("--rate", metavar="N", min=0, help="Events per second per spoke.")] = 5.0,
    size: Annotated[int, typer.Option("--size", metavar="BYTES", min=0, max=900_000, help="Padding per event.")] = 0,
    calls: Annotated[float, typer.Option("--calls", metavar="N", min=0, help="Calls per second per spoke.")] = 1.0,
    plain: Annotated[
        bool, typer.Option("--plain", help="Run on loopback: needs no root, but has no link faults.")
    ] = False,
    nat: Annotated[bool, typer.Option("--nat", help="Put the hub and the spokes behind two NAT routers.")] = False,
    directory: Directory = DIRECTORY,
    json: Json = False,
) -> int:
    """Start a lab: hubs, spokes, an observer and (if it is installed) Prometheus, as local processes."""
    from broker.lab.process_lab import build

    if nat and plain:
        raise UsageError("--nat and --plain cannot be combined, because a lab on loopback has no routers")
    count = hubs or (1 if nat else 2)
    lab = build(directory, hubs=count, spokes=spokes, rate=rate, size=size, calls=calls, plain=plain, nat=nat)
    return run(_show(lab.rows(), json))


@app.command()
def status(directory: Directory = DIRECTORY, json: Json = False) -> int:
    """List the lab's processes, with their HTTP addresses and log files."""
    from broker.lab.process_lab import ProcessLab

    return run(_show(ProcessLab.load(directory).rows(), json))


@app.command()
def down(directory: Directory = DIRECTORY) -> int:
    """Stop all processes that `broker lab up` started. The logs are preserved."""
    from broker.lab.process_lab import ProcessLab

    ProcessLab.load(directory).down()
    note(f"the lab has stopped; its logs are in {directory / 'logs'}")
    return 0


async def _show(rows: list[dict[str, Any]], json: bool) -> int:
    writer = LineWriter()
    if json or not writer.terminal:
        await writer.lines(rows)
    else:
        await writer.text(table("Lab", columns("name", "role", "running", "http", "log"), rows))
    return 0
