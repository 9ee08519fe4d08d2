"""The ``broker lab`` commands, which run the testbed. The implementation is in ``broker.lab``."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from broker import keys
from broker.cli import lab_chaos, lab_nat
from broker.cli.lab_chaos import DIRECTORY, Directory, columns
from broker.cli.options import (
    Json,
    KeyFile,
    LogFormatOption,
    LogLevelOption,
    RelayCaOption,
    SpokeName,
    TicketArgument,
)
from broker.cli.output import LineWriter, note, start_logging, table
from broker.cli.running import INTERRUPTED, run, stop_signal, wait_for_either
from broker.discovery.ticket_file import read_ticket
from broker.errors import UsageError

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from broker import Spoke

__all__ = ["app"]

app = typer.Typer(name="lab", help="Run a local testbed with generated load and injected faults.", no_args_is_help=True)

Http = Annotated[
    str | None,
    typer.Option("--http", metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz.", show_default=False),
]


@app.command()
def node(
    ticket: TicketArgument,
    name: SpokeName = None,
    rate: Annotated[float, typer.Option("--rate", metavar="N", min=0, help="Events per second.")] = 1.0,
    size: Annotated[int, typer.Option("--size", metavar="BYTES", min=0, max=900_000, help="Padding per event.")] = 0,
    calls: Annotated[float, typer.Option("--calls", metavar="N", min=0, help="Calls per second, to any node.")] = 1.0,
    http: Http = None,
    key: KeyFile = None,
    relay_ca: RelayCaOption = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Run a testbed node: a spoke that offers this host's statistics and generates events and calls.

    If the ticket file does not exist yet, the node waits for it.
    """
    from broker.lab.node import Workload, generate_load, make_node

    start_logging(log_level or "info", log_format or "text")
    load = Workload(events=rate, bytes=size, calls=calls)
    secret = keys.load(key) if key is not None else None
    spoke = make_node(name or socket.gethostname(), secret, relay_ca=relay_ca)
    return run(_LabSpoke(spoke, ticket, http, json).serve(lambda: generate_load(spoke, load)))


@app.command()
def observer(
    ticket: TicketArgument,
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC...", help="Topics or patterns to subscribe to.")],
    name: SpokeName = None,
    http: Http = None,
    relay_ca: RelayCaOption = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Subscribe to topics and expose metrics on whether their events arrived: complete, repaired or lost."""
    from broker import Spoke, SpokeOptions
    from broker.lab.observer import VerdictCollector

    start_logging(log_level or "info", log_format or "text")
    spoke = Spoke(name or "observer", options=SpokeOptions(relay_ca=relay_ca))
    events = spoke.subscribe(*topics)

    async def read() -> None:
        async with events:
            async for _ in events.batches():
                pass

    return run(_LabSpoke(spoke, ticket, http, json, (VerdictCollector(events),)).serve(read))


@app.command(hidden=True)
def misfit(ticket: TicketArgument, kind: Annotated[str, typer.Argument(metavar="json|words|answers")]) -> int:
    """Run a peer that repeatedly violates the protocol."""
    from broker.lab.misfit import KINDS, misbehave

    if kind not in KINDS:
        raise UsageError(f"unknown kind {kind!r}; use one of {', '.join(KINDS)}")
    start_logging("warning", "text")
    return run(_until_stopped(misbehave(read_ticket(ticket), kind)))


async def _until_stopped(work: Coroutine[Any, Any, None]) -> int:
    with stop_signal() as stop:
        working = asyncio.create_task(work)
        try:
            await wait_for_either(working, stop)
        finally:
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
    return 0


# Fault injection: lab_chaos.py.

app.command()(lab_chaos.chaos)
app.command()(lab_chaos.havoc)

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


@dataclass(frozen=True, slots=True)
class _LabSpoke:
    """Runs a testbed node or observer, with its optional HTTP port, until a signal stops it."""

    spoke: Spoke
    ticket: str
    http: str | None
    json: bool
    collectors: tuple[Collector, ...] = ()

    async def serve(self, work: Callable[[], Awaitable[Any]]) -> int:
        from broker.cli.spoke_http import spoke_http

        waiting: list[str] = []
        async with AsyncExitStack() as stack:
            stop = stack.enter_context(stop_signal())
            address = None
            if self.http:
                server = spoke_http(
                    self.http,
                    self.spoke,
                    not_ready_reason=lambda: waiting[-1] if waiting else None,
                    collectors=self.collectors,
                )
                address = await stack.enter_async_context(server)
            stack.push_async_callback(self.spoke.close)
            working = asyncio.create_task(self._work(work, waiting, address))
            try:
                stopped = await wait_for_either(working, stop)
            finally:
                working.cancel()
                await asyncio.gather(working, return_exceptions=True)
        return INTERRUPTED if stopped is signal.SIGINT else 0

    async def _work(self, work: Callable[[], Awaitable[Any]], waiting: list[str], http: str | None) -> None:
        from broker.lab.node import wait_for_ticket

        writer = LineWriter()

        async def wait(reason: str) -> None:
            if not waiting:
                note(reason)
                if self.json:
                    await writer.json({"event": "waiting", "reason": reason, "http": http})
            waiting[:] = [reason]

        await wait_for_ticket(self.ticket, wait)
        self.spoke.start(self.ticket)
        waiting.clear()
        await self.spoke.wait_connected()
        if self.json:
            row = {"event": "ready", "node_id": self.spoke.node_id, "hub": self.spoke.hub_node_id, "http": http}
            await writer.json(row)
        else:
            note(f"connected to the hub {self.spoke.hub_node_id}")
        await work()
