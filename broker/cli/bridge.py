"""``broker bridge``: forwards events between a hub and Redis. The bridge itself is in targets/redis_bridge.py."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, nullcontext, suppress
from typing import Annotated

import typer

from broker.cli.options import (
    ClientOptions,
    DrainTimeout,
    TicketArgument,
)
from broker.cli.output import LineWriter
from broker.cli.running import run, stop_signal, wait_for_either
from broker.cli.scraping import device_command
from broker.cli.spoke_http import HttpOption, http_address, optional_spoke_http
from broker.errors import UsageError
from broker.protocol.topics.patterns import check_pattern
from broker.redis.channels import check_channel_prefix
from broker.redis.server import Server
from broker.redis.stream import KEY
from broker.runtime.signals import stop_on_hangup
from broker.runtime.system import HANG_UP_SIGNAL
from broker.spoke.draining import LEAVE_TIMEOUT
from broker.targets.redis_bridge import RedisBridge

__all__ = ["bridge"]

STATUS_TEXTS = {
    "working": "{name} forwards events between the hub and {redis}",
    "waiting": "another bridge called {name} is active at {redis}, so this one stands by; to run both, change --name",
    "stopped": "{out:,} events out, {in:,} in, {lost:,} lost, {bad:,} unreadable, {gaps:,} gaps of unknown size",
}


@device_command
def bridge(
    ticket: TicketArgument,
    url: Annotated[
        str, typer.Argument(metavar="URL", envvar="BROKER_BRIDGE_URL", help="The Redis server, as redis://HOST:PORT.")
    ],
    outward: Annotated[
        list[str] | None,
        typer.Option(
            "--out",
            envvar="BROKER_BRIDGE_OUT",
            metavar="PATTERN",
            help="Topics to forward from the hub to Redis. Repeatable.",
        ),
    ] = None,
    inward: Annotated[
        list[str] | None,
        typer.Option(
            "--in",
            envvar="BROKER_BRIDGE_IN",
            metavar="PATTERN",
            help="Topics to forward from Redis to the hub. Repeatable.",
        ),
    ] = None,
    history: Annotated[
        int,
        typer.Option("--history", metavar="N", min=0, help="Use a Redis stream that retains N events; 0 uses Pub/Sub."),
    ] = 0,
    stream: Annotated[
        str, typer.Option("--stream", metavar="KEY", help="With --history: the key of the Redis stream.")
    ] = KEY,
    channel_prefix: Annotated[
        str,
        typer.Option(
            "--channel-prefix",
            metavar="TEXT",
            help="Without --history: text before the topic in the names of the Pub/Sub channels.",
            show_default=False,
        ),
    ] = "",
    name: Annotated[
        str,
        typer.Option(
            "--name",
            metavar="NAME",
            help="Name of this bridge. Among bridges with the same name, one is active and the others stand by.",
        ),
    ] = "bridge",
    drain_timeout: DrainTimeout = 10.0,
    http: HttpOption = None,
    *,
    common: ClientOptions,
) -> int:
    """Forward events between a hub and Redis until stopped. After a restart, resume from the last position."""
    outs = outward or []
    ins = inward or []
    if not outs and not ins:
        raise UsageError("give the topics to forward: --out 'orders.>' to Redis, --in 'legacy.>' from it, or both")
    if stream != KEY and not history:
        raise UsageError("--stream needs --history N, the number of events that the stream retains")
    for pattern in (*outs, *ins):
        check_pattern(pattern)
    server = Server(url)
    address = http_address(http)
    try:
        check_channel_prefix(server, channel_prefix, uses_pubsub=not history)
    except ValueError as error:
        raise UsageError(f"--channel-prefix: {error}") from None

    async def main() -> int:
        writer = LineWriter()

        async def tell(event: str) -> None:
            row = {"event": event, "name": name, **one.counts}
            text = STATUS_TEXTS[event].format(redis=server.name, **row)
            await (writer.json(row) if common.plain(writer) else writer.text(text))

        async with aclosing(server), common.connect(ticket, name) as spoke, optional_spoke_http(address, spoke):
            await server.execute(("PING",))  # fail now for a wrong address; later outages are retried
            one = RedisBridge(
                spoke,
                server,
                name=name,
                outward=outs,
                inward=ins,
                history=history,
                stream=stream,
                channel_prefix=channel_prefix,
                on_status=tell,
            )
            with stop_signal() as stop:
                work = asyncio.create_task(one.run())
                try:
                    stopped = await wait_for_either(work, stop)
                    with suppress(TimeoutError):
                        await asyncio.wait_for(one.drain(), drain_timeout)
                finally:
                    work.cancel()
                    await asyncio.wait([work])  # asyncio logs a failure during the drain
            with suppress(OSError) if stopped is HANG_UP_SIGNAL else nullcontext():  # the terminal may be gone
                await tell("stopped")
            if history:  # the stream keeps what the hub has not acknowledged, and the next start forwards it
                await spoke.close(LEAVE_TIMEOUT)
        return 128 + HANG_UP_SIGNAL if stopped is HANG_UP_SIGNAL else 0

    stop_on_hangup()
    return run(main())
