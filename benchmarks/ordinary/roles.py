"""What the participants of a turn do. Every role is the same for all systems."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from benchmarks.ordinary.client import BATCH, Message, order_message
from benchmarks.ordinary.participant import Context

__all__ = ["call", "prepare", "publish", "publish_acknowledged", "replay", "serve", "subscribe", "work"]

WARM_UP_MESSAGES = 200
"""Messages before the measurement of calls and acknowledged publishes. They fill the connection pools."""


async def prepare(context: Context, *, group: bool) -> None:
    await (await context.connect()).prepare(group)
    context.report_ready()


async def publish(
    context: Context,
    *,
    ids: range,
    topics: Sequence[str],
    padding: int = 0,
    rate: float = 0,
    make_message: Callable[[int, int], Message] = order_message,
) -> None:
    """Publish on ``topics`` in turn, ``rate`` events a second or at full speed."""
    client = await context.connect()
    await context.wait_for_start()
    began = time.monotonic()
    for count, id in enumerate(ids, 1):
        topic, message = topics[(count - 1) % len(topics)], make_message(id, padding)
        if rate:
            await client.publish_alone(topic, message)
            await asyncio.sleep(began + count / rate - time.monotonic())
        else:
            await client.publish(topic, message)
            if count % BATCH == 0:
                await asyncio.sleep(0)
    await client.flush()


async def subscribe(
    context: Context, *, pattern: str, connections: int = 1, timed: bool = False, batch: int = BATCH
) -> None:
    """Run ``connections`` subscribers, each with its own connection and inbox."""
    async with asyncio.TaskGroup() as tasks:
        for _ in range(connections):
            client, subscribed = await context.connect(), asyncio.Event()
            tasks.create_task(client.subscribe(pattern, context.open_inbox(timed=timed), subscribed.set, batch))
            await subscribed.wait()
        context.report_ready()


async def replay(context: Context, *, pattern: str) -> None:
    client, record = await context.connect(), context.open_inbox()
    await context.wait_for_start()
    await client.replay(pattern, record)


async def work(context: Context, *, pattern: str) -> None:
    client, record = await context.connect(), context.open_inbox()

    async def handler(message: Message) -> None:
        await asyncio.sleep(0)  # a real job waits for something
        record(message)

    await context.wait_for_start()
    await client.work(pattern, handler)


async def serve(context: Context) -> None:
    await (await context.connect()).serve(context.open_inbox(), context.report_ready)


async def call(context: Context, *, count: int, inflight: int, direct: bool) -> None:
    client = await context.connect(direct=direct)

    async def call_once(message: Message) -> None:
        if (response := await client.call(message)) != message:
            raise RuntimeError(f"the call with {message!r} returned {response!r}")

    await _send_from_tasks(context, call_once, count, inflight)


async def publish_acknowledged(context: Context, *, count: int, tasks: int) -> None:
    client = await context.connect()
    await _send_from_tasks(context, lambda message: client.publish_acknowledged("t.0", message), count, tasks)


async def _send_from_tasks(
    context: Context, send: Callable[[Message], Awaitable[None]], count: int, tasks: int
) -> None:
    record = context.open_inbox(timed=True)

    async def send_all(ids: range) -> None:
        remaining = iter(ids)

        async def send_some() -> None:
            for id in remaining:
                await send(message := order_message(id))
                record(message)

        await asyncio.gather(*(send_some() for _ in range(tasks)))

    await send_all(range(-min(count, WARM_UP_MESSAGES), 0))
    await context.wait_for_start()
    await send_all(range(count))
