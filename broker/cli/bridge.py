"""``broker bridge``: events between a hub and Redis. How they are carried: targets/redis_bridge.py."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import Annotated

import typer

from broker.cli.options import (
    ClientOptions,
    DrainTimeout,
    TicketArgument,
    client_command,
)
from broker.cli.output import LineWriter
from broker.cli.running import run, stop_signal, wait_for_either
from broker.errors import UsageError
from broker.protocol.topics.patterns import check_pattern
from broker.redis.server import Server
from broker.redis.stream import KEY
from broker.targets.redis_bridge import Bridge

__all__ = ["bridge"]

STATUS_TEXTS = {
    "working": "{name} carries events between the hub and {redis}",
    "waiting": "another bridge called {name} works at {redis}: this one stands by (--name makes it one of its own)",
    "stopped": "{out:,} events out, {in:,} in, {lost:,} lost, {bad:,} unreadable, {gaps:,} gaps of unknown size",
}


@client_command
def bridge(
    ticket: TicketArgument,
    url: Annotated[
        str, typer.Argument(metavar="URL", envvar="BROKER_BRIDGE_URL", help="redis://HOST:PORT", show_default=False)
    ],
    outward: Annotated[
        list[str] | None,
        typer.Option("--out", envvar="BROKER_BRIDGE_OUT", metavar="PATTERN", help="From the hub to Redis. Repeatable."),
    ] = None,
    inward: Annotated[
        list[str] | None,
        typer.Option("--in", envvar="BROKER_BRIDGE_IN", metavar="PATTERN", help="From Redis to the hub. Repeatable."),
    ] = None,
    history: Annotated[
        int, typer.Option("--history", metavar="N", min=0, help="By a stream that keeps N events; 0: by Pub/Sub.")
    ] = 0,
    stream: Annotated[str, typer.Option("--stream", metavar="KEY", help="That stream.")] = KEY,
    name: Annotated[
        str, typer.Option("--name", metavar="NAME", help="Of the bridges of one name one works; the others stand by.")
    ] = "bridge",
    drain_timeout: DrainTimeout = 10.0,
    *,
    common: ClientOptions,
) -> int:
    """Carries events between the hub and Redis until it is stopped. Started again, it goes on where it was."""
    outs, ins = outward or [], inward or []
    if not outs and not ins:
        raise UsageError("say what to carry: --out 'orders.>' to Redis, --in 'legacy.>' from it, or both")
    if stream != KEY and not history:
        raise UsageError("--stream needs --history N, the number of events that it keeps")
    for pattern in (*outs, *ins):
        check_pattern(pattern)
    server = Server(url)

    async def main() -> int:
        writer = LineWriter()

        async def tell(event: str) -> None:
            row = {"event": event, "name": name, **one.counts}
            text = STATUS_TEXTS[event].format(redis=server.name, **row)
            await (writer.json(row) if common.plain(writer) else writer.text(text))

        async with aclosing(server), common.connect(ticket, name) as spoke:
            await server.execute(("PING",))  # a wrong address is said at once; later breaks are waited out
            one = Bridge(spoke, server, name=name, outward=outs, inward=ins, history=history, stream=stream, tell=tell)
            with stop_signal() as stop:
                work = asyncio.create_task(one.run())
                try:
                    await wait_for_either(work, stop)
                    with suppress(TimeoutError):
                        await asyncio.wait_for(one.drain(), drain_timeout)
                finally:
                    work.cancel()
                    await asyncio.wait([work])
            await tell("stopped")
        return 0

    return run(main())
