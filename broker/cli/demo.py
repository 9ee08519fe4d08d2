"""``broker demo``: broadcasts a configuration to a fleet, one of whose devices goes offline, returns and catches up.

The hub and all spokes run in one process, but each has its own endpoint and identity and uses the network as any
program would. A few more spokes report this machine's load (lab/host.py), so that there are other events and calls to
look at. The text output follows the fleet, and ``--json`` also has a record for each of those events and calls.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import cycle
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer
from rich.text import Text

from broker import Event, Spoke, Verdict, connect
from broker.cli.logs import start_logging
from broker.cli.options import Json, LogFormatOption, LogLevelOption
from broker.cli.output import LineWriter
from broker.cli.parsing import duration_option
from broker.cli.running import exit_status, run, stop_signal, wait_for_either
from broker.config import HubConfig
from broker.errors import BindError, BrokerError, CallError
from broker.lab.host import READINGS, cpu_usage, load, offer_readings
from broker.runtime.tasks import cancel_and_wait, in_background
from broker.spoke import Receipts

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
OUTAGE_INTERVAL: Final = 5
"""A device is offline for one in this many broadcasts, beginning with the second."""
POLL_INTERVAL: Final = 0.1
ROUTES: Final = [f"10.0.{subnet}.0/24" for subnet in range(200)]
"""The payload of the demo's broadcast: about 3 kB of made-up configuration."""

MAX_LATENCY_SAMPLES = 1_000


def demo(
    spokes: Annotated[
        int,
        typer.Option("--spokes", metavar="N", min=1, max=100, help="Number of spokes that report this machine's load."),
    ] = 3,
    seconds: Annotated[
        float | None,
        duration_option("--seconds", min=0.1, help="Stop after S seconds. \\[default: run until interrupted]"),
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
    """Run a live demo: a broadcast to a fleet, in which one device goes offline, is named, and catches up."""
    start_logging(log_level or "warning", log_format or "text")
    return run(_demo(spokes, seconds, http, json))


async def _demo(count: int, seconds: float | None, http: str | None, json: bool) -> int:
    writer = LineWriter()
    cpu_usage.percent()
    async with AsyncExitStack() as stack:
        stop = stack.enter_context(stop_signal())
        hub = await stack.enter_async_context(_hub(http))
        view = (JsonView if json else TextView)(hub, writer)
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
    spoke.start(ticket)  # `run` would take Ctrl-C first, and withdraw the operations while the viewer still calls them
    publishing = asyncio.create_task(_publish_load(spoke, f"host.{name}.load"))
    try:
        await spoke.wait_connected(10.0)
        yield
    finally:
        await spoke.close()
        await cancel_and_wait(publishing)


async def _publish_load(spoke: Spoke, topic: str) -> None:
    while True:
        await asyncio.gather(spoke.publish(topic, load()), asyncio.sleep(INTERVAL))


async def _run_viewer(hub: Hub, viewer: Spoke, view: View) -> None:
    """Run the demo's viewer: pass every event to ``view``, call the demo's operations in turn, and run the gossip
    broadcast."""
    async with viewer.subscribe("host.>", since="start") as events, asyncio.TaskGroup() as group:
        group.create_task(_call_in_turn(viewer, view))
        group.create_task(_run_broadcast(hub, view))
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
        saved = f"; gossip has saved the hub {self.saved_bytes / 1000:,.0f} kB" if self.saved_bytes > 0 else ""
        return f"{TOPIC} #{self.version}: {self.received} of {self.subscribers} devices have it{saved}"


async def _run_broadcast(hub: Hub, view: View) -> None:
    """Start the demo's fleet, and broadcast a configuration to it until cancelled."""
    operator = Spoke("operator")
    fleet = [Spoke(f"device-{number}") for number in range(1, DEVICES + 1)]
    try:
        async with asyncio.TaskGroup() as group:
            for device in fleet:
                group.create_task(_listen(device, hub.ticket))
            operator.start(hub.ticket)
            await operator.wait_connected(BROADCAST_TIMEOUT)
            await _wait_for_swarm(hub)
            for version, device in enumerate(cycle(fleet), 1):
                if is_outage := version % OUTAGE_INTERVAL == 2:
                    await device.close()
                    await view.say(f"{device.name} is switched off")
                began = time.perf_counter()
                event = await operator.publish(TOPIC, {"version": version, "routes": ROUTES})
                if is_outage:
                    await view.on_missing(version, await operator.receipts(TOPIC, event, timeout=BROADCAST_INTERVAL))
                    await asyncio.sleep(BROADCAST_INTERVAL)
                    await view.say(f"{device.name} is switched on, and catches up")
                    group.create_task(_listen(device, hub.ticket))
                receipts = await operator.receipts(TOPIC, event, timeout=BROADCAST_TIMEOUT)
                await view.on_broadcast(_result(hub, version, receipts, began))
                await asyncio.sleep(BROADCAST_INTERVAL)
    finally:
        await asyncio.gather(*(spoke.close() for spoke in (operator, *fleet)))


async def _listen(device: Spoke, ticket: str) -> None:
    device.start(ticket)
    with suppress(BrokerError):  # the receipts show a device that failed
        await device.wait_connected(BROADCAST_TIMEOUT)
        async with device.subscribe(TOPIC, since="last", carrier="gossip") as events:
            async for _ in events:
                pass


async def _wait_for_swarm(hub: Hub) -> None:
    """Wait until all of the demo's subscribers receive the topic by gossip, or until the timeout. The others then get
    their copy directly from the hub."""
    deadline = time.monotonic() + BROADCAST_TIMEOUT
    while _metric(hub, "broker_topic_subscribers", topic=TOPIC, carrier="gossip") < DEVICES:
        if time.monotonic() >= deadline:
            return
        await asyncio.sleep(POLL_INTERVAL)


def _result(hub: Hub, version: int, receipts: Receipts, began: float) -> Broadcast:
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


class View:
    """The base class of the demo's output formats. It counts events and calls, and subclasses display them."""

    def __init__(self, hub: Hub, writer: LineWriter) -> None:
        self._hub = hub
        self._writer = writer
        self._events = Counter[str]()
        self._calls = self._failed_calls = 0
        self._call_seconds = deque[float](maxlen=MAX_LATENCY_SAMPLES)
        self._verdicts: Sequence[Verdict] = ()
        self._broadcast: Broadcast | None = None

    async def begin(self) -> None:
        """Show the hub's addresses once it has started."""

    async def on_event(self, event: Event, verdicts: Sequence[Verdict]) -> None:
        """Record, for the demo's display, a received event and the subscription's verdicts (its reports of whether
        events were missed)."""
        self._events[event.type] += 1
        self._verdicts = verdicts

    async def on_call(self, operation: str, seconds: float, output: Any) -> None:
        """Record a finished call for the demo's display. ``output`` is its result or its exception."""
        self._calls += 1
        self._failed_calls += isinstance(output, Exception)
        self._call_seconds.append(seconds)

    async def say(self, text: str, style: str = "") -> None:
        """Tell a human reader what is happening."""

    async def on_missing(self, version: int, receipts: Receipts) -> None:
        """Show which devices lack a broadcast."""

    async def on_broadcast(self, result: Broadcast) -> None:
        """Record the result of a gossip broadcast for the demo's display."""
        self._broadcast = result

    async def end(self) -> None:
        """Print the summary when the demo ends."""
        await self._writer.write(self._summary_line().encode() + b"\n")

    def summary(self) -> dict[str, Any]:
        seconds = self._call_seconds
        return {
            "event": "summary",
            "spokes": len(self._events),
            "events": sum(self._events.values()),
            "calls": self._calls,
            "failed_calls": self._failed_calls,
            "call_p50_ms": round(statistics.median(seconds) * 1000, 3) if seconds else None,
            "verdicts": sorted({verdict.status for verdict in self._verdicts}),
            "broadcast": self._broadcast and _broadcast_row(self._broadcast),
        }

    def _summary_line(self) -> str:
        s = self.summary()
        verdicts = ", ".join(s["verdicts"]) or "none"
        return (
            f"Beside the broadcasts: {s['events']} events of {s['spokes']} spokes (verdicts: {verdicts}); "
            f"{s['calls']} calls, {s['failed_calls']} failed, p50 {s['call_p50_ms']} ms"
        )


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

    async def on_missing(self, version: int, receipts: Receipts) -> None:
        devices = {one.name: one.status for one in receipts.missing}
        await self._writer.json({"event": "missing", "version": version, "devices": devices})

    async def end(self) -> None:
        await self._writer.json(self.summary())


class TextView(View):
    """Prints what happens to the fleet as lines of text."""

    async def begin(self) -> None:
        hub = self._hub
        await self.say(f"hub      {hub.node_id}\nticket   {hub.ticket}\nmetrics  {hub.metrics_url or 'off'}")
        if self._writer.terminal:  # the link makes its user an administrator
            await self.say(f"console  {hub.console_link() or 'off'}")
        await self.say("try      broker ls TICKET, broker sub TICKET 'host.>', broker call TICKET host.memory")
        await self.say(f"\nBroadcasting a configuration to {DEVICES} devices. Ctrl-C ends the demo.", "bold")

    async def say(self, text: str, style: str = "") -> None:
        await self._writer.text(Text(text, style), wrap=False)

    async def on_missing(self, version: int, receipts: Receipts) -> None:
        have = f"{len(receipts.received)} of {len(receipts.subscribers)} devices have it"
        names = "".join(f"; {one.name} is {one.status}" for one in receipts.missing)
        await self.say(f"{TOPIC} #{version}: {have}{names}", "yellow")

    async def on_broadcast(self, result: Broadcast) -> None:
        await super().on_broadcast(result)
        await self.say(str(result), "green" if result.received == result.subscribers else "yellow")


def _broadcast_row(result: Broadcast) -> dict[str, Any]:
    return {**result._asdict(), "saved_bytes": result.saved_bytes}
