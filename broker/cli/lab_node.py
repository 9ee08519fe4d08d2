"""``broker lab node`` and ``broker lab observer``, the spokes of a testbed. The implementation is in ``broker.lab``."""

from __future__ import annotations

import faulthandler
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from broker import keys
from broker.cli.logs import start_logging
from broker.cli.options import (
    Json,
    KeyFile,
    LogFormatOption,
    LogLevelOption,
    RelayCaOption,
    SpokeName,
    TicketArgument,
)
from broker.cli.output import LineWriter, note
from broker.cli.running import exit_status, run, stop_signal, wait_for_either
from broker.runtime.tasks import in_background

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from broker import Spoke

__all__ = ["node", "observer"]

STDERR = 2

Http = Annotated[str | None, typer.Option("--http", metavar="HOST:PORT", help="Serve /metrics, /healthz and /readyz.")]


def node(
    ticket: TicketArgument,
    name: SpokeName = None,
    rate: Annotated[float, typer.Option("--rate", metavar="N", min=0, help="Events per second.")] = 1.0,
    size: Annotated[int, typer.Option("--size", metavar="BYTES", min=0, max=900_000, help="Padding per event.")] = 0,
    calls: Annotated[float, typer.Option("--calls", metavar="N", min=0, help="Calls per second, to any node.")] = 1.0,
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", metavar="TOPIC", help="Publish here instead of on lab.NAME.load. Repeatable."),
    ] = None,
    subscribe: Annotated[
        list[str] | None, typer.Option("--subscribe", metavar="PATTERN", help="Read these topics. Repeatable.")
    ] = None,
    consume: Annotated[
        list[str] | None,
        typer.Option("--consume", metavar="PATTERN", help="Read these in the consumer group `workers`. Repeatable."),
    ] = None,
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
    from broker.lab.observer import Progress
    from broker.protocol.topics.patterns import check_pattern, check_topic

    start_logging(log_level or "info", log_format or "text")
    load = Workload(
        events=rate,
        bytes=size,
        calls=calls,
        topics=tuple(topic or ()),
        subscribe=tuple(subscribe or ()),
        consume=tuple(consume or ()),
    )
    for one in load.topics:
        check_topic(one)
    for one in (*load.subscribe, *load.consume):
        check_pattern(one)
    secret = keys.load(key) if key is not None else None
    name = name or socket.gethostname()
    spoke, progress = make_node(name, secret, relay_ca=relay_ca), Progress(name, events=rate, calls=calls)
    return run(_LabSpoke(spoke, ticket, http, json, (progress,)).serve(lambda: generate_load(spoke, load, progress)))


def observer(
    ticket: TicketArgument,
    topics: Annotated[list[str], typer.Argument(metavar="TOPIC...", help="Topics or patterns to subscribe to.")],
    name: SpokeName = None,
    http: Http = None,
    relay_ca: RelayCaOption = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
    key: KeyFile = None,
) -> int:
    """Subscribe to topics and expose metrics on whether their events arrived: complete, repaired or lost."""
    from broker import Spoke, SpokeOptions
    from broker.lab.observer import Progress, VerdictCollector, log_incomplete

    start_logging(log_level or "info", log_format or "text")
    secret = keys.load(key) if key is not None else None
    spoke = Spoke(name or "observer", secret=secret, options=SpokeOptions(relay_ca=relay_ca))
    events, progress = spoke.subscribe(*topics), Progress(name or "observer")

    async def read() -> None:
        async with events, in_background(log_incomplete(events)):
            await progress.read(events)

    return run(_LabSpoke(spoke, ticket, http, json, (VerdictCollector(events), progress)).serve(read))


@dataclass(frozen=True, slots=True)
class _LabSpoke:
    """Runs a testbed node or observer, with its optional HTTP port, until a signal stops it. SIGUSR1 prints the stack
    of each thread."""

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
            faulthandler.register(signal.SIGUSR1, file=STDERR)  # it works even while the event loop is blocked
            stack.callback(faulthandler.unregister, signal.SIGUSR1)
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
            async with in_background(self._work(work, waiting, address)) as working:
                stopped = await wait_for_either(working, stop)
        return exit_status(stopped)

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
