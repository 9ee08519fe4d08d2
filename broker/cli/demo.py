"""``broker demo``: runs a hub, a few spokes that report this machine's live data, and a viewer that shows it.

All of them run in one process, but each has its own endpoint and identity and uses the network as any program would.
The measurements come from lab/host.py. The demo also sends a configuration by gossip to a fleet of spokes, and reports
how many received it and how many bytes the hub sent.

The output is live tables on a terminal, lines of text in a pipe, or lines of JSON with ``--json``.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count, cycle
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from broker import Event, Spoke, Verdict, connect
from broker.cli.logs import start_logging
from broker.cli.options import Json, LogFormatOption, LogLevelOption
from broker.cli.output import LineWriter, dumps
from broker.cli.running import exit_status, run, stop_signal, wait_for_either
from broker.config import HubConfig
from broker.errors import BindError, BrokerError, CallError
from broker.lab.host import READINGS, cpu_usage, load, offer_readings
from broker.runtime.tasks import cancel_and_wait, in_background

if TYPE_CHECKING:
    from broker import Hub

__all__ = ["demo"]

INTERVAL = 1.0
"""Seconds between the events of each demo spoke. The viewer makes a call twice as often."""
HTTP = "127.0.0.1:9464"

TOPIC: Final = "fleet.config"
DEVICES: Final = 20
BROADCAST_INTERVAL: Final = 3.0
"""Seconds between the demo's configuration broadcasts."""
BROADCAST_TIMEOUT: Final = 10.0
"""Seconds that the demo waits for the gossip swarm to form, and for all subscribers to confirm one broadcast."""
SWARM_POLL_INTERVAL: Final = 0.1
ROUTES: Final = [f"10.0.{subnet}.0/24" for subnet in range(200)]
"""The payload of the demo's broadcast: about 3 kB of made-up configuration."""

MAX_LATENCY_SAMPLES = 1_000
MAX_OUTPUT_CHARACTERS = 60
REFRESH_PER_SECOND = 4


def demo(
    spokes: Annotated[
        int, typer.Option("--spokes", metavar="N", min=1, max=100, help="Number of reporting spokes.")
    ] = 3,
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds", metavar="S", min=0.1, help="Stop after S seconds. \\[default: run until interrupted]"
        ),
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(
            "--http",
            metavar="HOST:PORT",
            help=f"Address for metrics and the console. \\[default: {HTTP}, or a free port]",
        ),
    ] = None,
    json: Json = False,
    log_level: LogLevelOption = None,
    log_format: LogFormatOption = None,
) -> int:
    """Run a live demo: a hub, spokes that report this machine's load, and a gossip broadcast to a fleet."""
    start_logging(log_level or "warning", log_format or "text")
    return run(_demo(spokes, seconds, http, json))


async def _demo(count: int, seconds: float | None, http: str | None, json: bool) -> int:
    writer = LineWriter()
    cpu_usage.percent()
    async with AsyncExitStack() as stack:
        stop = stack.enter_context(stop_signal())
        hub = await stack.enter_async_context(_hub(http))
        view = stack.enter_context(_make_view(hub, writer, json))
        await view.begin()
        for number in range(1, count + 1):
            await stack.enter_async_context(_host(f"host-{number}", hub.ticket))
        viewer = await stack.enter_async_context(connect(hub.ticket, name="viewer"))
        viewing = await stack.enter_async_context(in_background(_run_viewer(hub, viewer, view)))
        stopped = await wait_for_either(viewing, stop, seconds)
        with suppress(asyncio.CancelledError):  # a second signal does not prevent the summary
            await cancel_and_wait(viewing)  # nothing is shown after it
        await view.end()
    return exit_status(stopped)


@asynccontextmanager
async def _hub(http: str | None) -> AsyncIterator[Hub]:
    """Run the demo's hub. Without ``http``, use the default HTTP port, or a free one if another hub has that."""
    from broker import Hub

    hub = Hub(HubConfig(open=True, http=HTTP if http is None else http))
    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(hub)
        except BindError:
            if http is not None:
                raise
            hub = await stack.enter_async_context(Hub(HubConfig(open=True, http="127.0.0.1:0")))
        yield hub


@asynccontextmanager
async def _host(name: str, ticket: str) -> AsyncIterator[None]:
    """Run a spoke that publishes this machine's load and offers its readings as operations."""
    spoke = Spoke(name)
    offer_readings(spoke)
    serving = asyncio.create_task(spoke.run(ticket))
    publishing = asyncio.create_task(_publish_load(spoke, f"host.{name}.load"))
    try:
        await spoke.wait_connected(10.0)
        yield
    finally:
        await spoke.close()
        await cancel_and_wait(serving, publishing)


async def _publish_load(spoke: Spoke, topic: str) -> None:
    while True:
        await asyncio.gather(spoke.publish(topic, load()), asyncio.sleep(INTERVAL))


async def _run_viewer(hub: Hub, viewer: Spoke, view: View) -> None:
    """Run the demo's viewer: pass every event to ``view``, call the demo's operations in turn, and run the gossip
    broadcast."""
    async with viewer.subscribe("host.>", since="start") as events, asyncio.TaskGroup() as group:
        group.create_task(_call_in_turn(viewer, view))
        group.create_task(_run_broadcast(hub, view.on_broadcast))
        async for event in events:
            await view.on_event(event, events.verdicts)


async def _call_in_turn(viewer: Spoke, view: View) -> None:
    for operation in cycle(READINGS):
        began = time.perf_counter()
        try:
            output: Any = await viewer.call(operation, timeout=5.0)
        except CallError as error:
            output = error
        await view.on_call(operation, time.perf_counter() - began, output)
        await asyncio.sleep(INTERVAL / 2)


# The gossip broadcast.


class Broadcast(NamedTuple):
    """The result of one demo broadcast: how many subscribers confirmed it and how fast, and the bytes of all broadcasts
    so far."""

    version: int
    subscribers: int
    received: int
    confirmed_ms: float
    gossip_bytes: int
    """The bytes of the demo's broadcasts that subscribers received only by gossip. Without gossip, the hub would have
    had to send them."""
    hub_bytes: int
    """The bytes of all gossip messages that the hub sent, including forwarding and the swarm's upkeep."""

    @property
    def saved_bytes(self) -> int:
        return self.gossip_bytes - self.hub_bytes

    def __str__(self) -> str:
        saved = f"saved {self.saved_bytes / 1000:,.0f} kB" if self.saved_bytes > 0 else "saved nothing"
        return (
            f"{TOPIC} #{self.version}: {self.received} of {self.subscribers} received it, confirmed in "
            f"{self.confirmed_ms:.0f} ms. So far gossip delivered {self.gossip_bytes / 1000:,.0f} kB; "
            f"the hub sent {self.hub_bytes / 1000:,.0f} kB and {saved}"
        )


async def _run_broadcast(hub: Hub, show: Callable[[Broadcast], Awaitable[None]]) -> None:
    """Start the demo's fleet of subscriber spokes and broadcast a configuration to them until cancelled, calling
    ``show`` with each result."""
    operator, fleet = Spoke("operator"), [Spoke(f"device-{number}") for number in range(1, DEVICES + 1)]
    try:
        async with asyncio.TaskGroup() as group:
            for device in fleet:
                device.start(hub.ticket)
                group.create_task(_listen(device))
            operator.start(hub.ticket)
            await operator.wait_connected(BROADCAST_TIMEOUT)
            await _wait_for_swarm(hub)
            for version in count(1):
                await show(await _push(hub, operator, version))
                await asyncio.sleep(BROADCAST_INTERVAL)
    finally:
        await asyncio.gather(*(spoke.close() for spoke in (operator, *fleet)))


async def _listen(device: Spoke) -> None:
    with suppress(BrokerError):  # the receipts show a device that failed
        await device.wait_connected(BROADCAST_TIMEOUT)
        async with device.subscribe(TOPIC, carrier="gossip") as events:
            async for _ in events:
                pass


async def _wait_for_swarm(hub: Hub) -> None:
    """Wait until all of the demo's subscribers receive the topic by gossip, or until the timeout. The others then get
    their copy directly from the hub."""
    deadline = time.monotonic() + BROADCAST_TIMEOUT
    while _metric(hub, "broker_topic_subscribers", topic=TOPIC, carrier="gossip") < DEVICES:
        if time.monotonic() >= deadline:
            return
        await asyncio.sleep(SWARM_POLL_INTERVAL)


async def _push(hub: Hub, operator: Spoke, version: int) -> Broadcast:
    began = time.perf_counter()
    event = await operator.publish(TOPIC, {"version": version, "routes": ROUTES})
    receipts = await operator.receipts(TOPIC, event, timeout=BROADCAST_TIMEOUT)
    return Broadcast(
        version=version,
        subscribers=len(receipts.received) + len(receipts.missing),
        received=len(receipts.received),
        confirmed_ms=round((time.perf_counter() - began) * 1000, 1),
        gossip_bytes=_metric(hub, "broker_subscriber_received_bytes_total", topic=TOPIC, carrier="gossip"),
        hub_bytes=_metric(hub, "broker_gossip_message_bytes_total", direction="out"),
    )


def _metric(hub: Hub, name: str, **labels: str) -> int:
    """Return the sum of the hub's metric samples that have this name and these labels."""
    samples = (sample for family in hub.router.metrics.registry.collect() for sample in family.samples)
    return int(sum(one.value for one in samples if one.name == name and labels.items() <= one.labels.items()))


# The output.


@dataclass(slots=True)
class _CallStats:
    calls: int = 0
    failed: int = 0
    seconds: list[float] = field(default_factory=list)
    last: str = ""


class View:
    """The base class of the demo's output formats. It counts events and calls, and subclasses display them."""

    def __init__(self, hub: Hub, writer: LineWriter) -> None:
        self._hub, self._writer = hub, writer
        self._events: dict[str, int] = {}
        self._latest: dict[str, Any] = {}
        self._operations: dict[str, _CallStats] = {}
        self._verdicts: Sequence[Verdict] = ()
        self._broadcast: Broadcast | None = None

    async def begin(self) -> None:
        """Show the hub's addresses once it has started."""

    async def on_event(self, event: Event, verdicts: Sequence[Verdict]) -> None:
        """Record, for the demo's display, a received event and the subscription's verdicts (its reports of whether
        events were missed)."""
        self._events[event.type] = self._events.get(event.type, 0) + 1
        self._latest[event.type] = event.detail
        self._verdicts = verdicts

    async def on_call(self, operation: str, seconds: float, output: Any) -> None:
        """Record a finished call for the demo's display. ``output`` is its result or its exception."""
        row = self._operations.setdefault(operation, _CallStats())
        row.calls += 1
        row.failed += isinstance(output, Exception)
        row.seconds = [*row.seconds[-MAX_LATENCY_SAMPLES:], seconds]
        row.last = str(output) if isinstance(output, Exception) else dumps(output)[:-1].decode()

    async def on_broadcast(self, result: Broadcast) -> None:
        """Record the result of a gossip broadcast for the demo's display."""
        self._broadcast = result

    async def end(self) -> None:
        """Print the summary when the demo ends."""
        await self._writer.write(self._summary_line().encode() + b"\n")

    def summary(self) -> dict[str, Any]:
        seconds = [one for row in self._operations.values() for one in row.seconds]
        return {
            "event": "summary",
            "spokes": len(self._events),
            "events": sum(self._events.values()),
            "calls": sum(row.calls for row in self._operations.values()),
            "failed_calls": sum(row.failed for row in self._operations.values()),
            "call_p50_ms": round(statistics.median(seconds) * 1000, 3) if seconds else None,
            "verdicts": sorted({verdict.status for verdict in self._verdicts}),
            "broadcast": self._broadcast and _broadcast_row(self._broadcast),
        }

    def _summary_line(self) -> str:
        s = self.summary()
        verdicts = ", ".join(s["verdicts"]) or "none"
        return (
            f"{s['events']} events of {s['spokes']} spokes (verdicts: {verdicts}); "
            f"{s['calls']} calls, {s['failed_calls']} failed, p50 {s['call_p50_ms']} ms"
        )

    def _addresses(self) -> list[str]:
        http = self._hub.http_address
        return [f"ticket   {self._hub.ticket}", f"metrics  http://{http}/metrics" if http else "metrics  off"]


class JsonView(View):
    """Prints each event, call and broadcast of the demo as one line of JSON."""

    async def begin(self) -> None:
        hub = self._hub
        row = {"event": "ready", "node_id": hub.node_id, "ticket": hub.ticket, "http": hub.http_address}
        await self._writer.json(row)

    async def on_event(self, event: Event, verdicts: Sequence[Verdict]) -> None:
        await super().on_event(event, verdicts)
        await self._writer.json({"type": event.type, "detail": event.detail, "meta": event.meta})

    async def on_call(self, operation: str, seconds: float, output: Any) -> None:
        await super().on_call(operation, seconds, output)
        row: dict[str, Any] = {"event": "call", "operation": operation, "ms": round(seconds * 1000, 3)}
        row |= {"error": str(output)} if isinstance(output, Exception) else {"output": output}
        await self._writer.json(row)

    async def on_broadcast(self, result: Broadcast) -> None:
        await super().on_broadcast(result)
        await self._writer.json({"event": "broadcast", **_broadcast_row(result)})

    async def end(self) -> None:
        await self._writer.json(self.summary())


class LineView(View):
    """Prints each event, call and broadcast of the demo as one line of text, for pipes and logs."""

    async def begin(self) -> None:
        await self._writer.write("\n".join([f"hub      {self._hub.node_id}", *self._addresses(), ""]).encode())

    async def on_event(self, event: Event, verdicts: Sequence[Verdict]) -> None:
        await super().on_event(event, verdicts)
        await self._writer.write(f"event  {event.type:<24} #{event.seq:<5} {dumps(event.detail).decode()}".encode())

    async def on_call(self, operation: str, seconds: float, output: Any) -> None:
        await super().on_call(operation, seconds, output)
        shown = self._operations[operation].last
        await self._writer.write(f"call   {operation:<24} {seconds * 1000:5.2f} ms {shown:.200}\n".encode())

    async def on_broadcast(self, result: Broadcast) -> None:
        await super().on_broadcast(result)
        await self._writer.write(f"gossip {result}\n".encode())


class LiveView(View):
    """Shows the demo on a terminal, as tables that are redrawn when values change."""

    def __init__(self, hub: Hub, writer: LineWriter) -> None:
        super().__init__(hub, writer)
        self.live = Live(get_renderable=self._draw, refresh_per_second=REFRESH_PER_SECOND)

    async def begin(self) -> None:
        # Print these once and unwrapped above the live tables, so that the ticket can be copied.
        link = f"console  {self._hub.console_link() or 'off'}"
        self.live.console.print(Text("\n".join([*self._addresses(), link, ""])), soft_wrap=True)

    def _draw(self) -> Group:
        hint = Text(
            "broker ls TICKET, broker sub TICKET 'host.>', broker call TICKET host.memory; Ctrl-C ends", style="dim"
        )
        broadcast = Text.assemble(("Broadcast by gossip\n", "italic"), str(self._broadcast or "the swarm is forming"))
        return Group(self._topics(), self._calls(), broadcast, hint)

    def _topics(self) -> Table:
        statuses = {verdict.topic: verdict.status for verdict in self._verdicts}
        table = Table("topic", "events", "cpu %", "load", "verdict", title="Events", title_justify="left", expand=True)
        for topic in sorted(self._events):
            detail = self._latest[topic]
            load = " ".join(f"{value:.2f}" for value in detail["load"])
            table.add_row(topic, str(self._events[topic]), str(detail["cpu_percent"]), load, statuses.get(topic, ""))
        return table

    def _calls(self) -> Table:
        table = Table(
            "operation", "calls", "failed", "p50 ms", "output", title="Calls", title_justify="left", expand=True
        )
        for name, row in sorted(self._operations.items()):
            p50 = f"{statistics.median(row.seconds) * 1000:.2f}"
            table.add_row(name, str(row.calls), str(row.failed), p50, Text(row.last[:MAX_OUTPUT_CHARACTERS]))
        return table


def _broadcast_row(result: Broadcast) -> dict[str, Any]:
    return {**result._asdict(), "saved_bytes": result.saved_bytes}


@contextmanager
def _make_view(hub: Hub, writer: LineWriter, json: bool) -> Iterator[View]:
    """Yield the view for the demo: JSON if requested, live tables on a terminal, and otherwise lines of text."""
    if json:
        yield JsonView(hub, writer)
    elif not writer.terminal:
        yield LineView(hub, writer)
    else:
        view = LiveView(hub, writer)
        with view.live:
            yield view
