"""``broker demo``: runs a hub, a few spokes that report this machine's live data, and a viewer that shows it.

All of them run in one process, but each has its own endpoint and identity and uses the network as any program would.
The measurements come from lab/host.py, and the gossip broadcast from demo_broadcast.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Annotated, Any

import typer

from broker import Spoke, connect
from broker.cli.demo_broadcast import broadcast
from broker.cli.demo_view import View, make_view
from broker.cli.logs import start_logging
from broker.cli.options import Json, LogFormatOption, LogLevelOption
from broker.cli.output import LineWriter
from broker.cli.running import exit_status, run, stop_signal, wait_for_either
from broker.config import HubConfig
from broker.errors import BindError, CallError
from broker.lab.host import READINGS, cpu_usage, load, offer_readings
from broker.runtime.tasks import cancel_and_wait, in_background

if TYPE_CHECKING:
    from broker import Hub

__all__ = ["demo"]


INTERVAL = 1.0
"""Seconds between the events of each demo spoke. The viewer makes a call twice as often."""
OPERATIONS = tuple(READINGS)
HTTP = "127.0.0.1:9464"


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
        view = stack.enter_context(make_view(hub, writer, json))
        await view.begin()
        for number in range(1, count + 1):
            await stack.enter_async_context(_host(f"host-{number}", hub.ticket))
        viewer = await stack.enter_async_context(connect(hub.ticket, name="viewer"))
        viewing = await stack.enter_async_context(in_background(_run_viewer(hub, viewer, view)))
        stopped = await wait_for_either(viewing, stop, seconds)
        with contextlib.suppress(asyncio.CancelledError):  # a second signal does not prevent the summary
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
        group.create_task(broadcast(hub, view.on_broadcast))
        async for event in events:
            await view.on_event(event, events.verdicts)


async def _call_in_turn(viewer: Spoke, view: View) -> None:
    turn = 0
    while True:
        operation = OPERATIONS[turn % len(OPERATIONS)]
        began = time.perf_counter()
        try:
            output: Any = await viewer.call(operation, timeout=5.0)
        except CallError as error:
            output = error
        await view.on_call(operation, time.perf_counter() - began, output)
        turn += 1
        await asyncio.sleep(INTERVAL / 2)
