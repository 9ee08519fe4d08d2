"""A spoke for test_backlog.py. Arguments: ticket, the relay's authority, its role, and the topic.

The role ``sink`` subscribes. ``backlog`` publishes 2 MB in 4 kB events, and ``overload`` publishes small events one at
a time, faster than 256 kbit/s; both begin when the file ``go`` exists beside the authority. Each spoke calls the hub
again and again, and reports every answer.
"""

import asyncio
import json
import secrets
import sys
import time
from pathlib import Path

import broker
from broker import SpokeOptions, connect

ticket, authority, role, topic = sys.argv[1:]
go = Path(authority).with_name("go")
received = 0


async def sink(spoke) -> None:
    global received
    async with spoke.subscribe(topic, carrier="stream") as events:
        async for event in events:
            received += len(event.detail)


async def source(spoke) -> None:
    while not go.exists():  # noqa: ASYNC110 - a file has no event
        await asyncio.sleep(0.05)
    for _ in range(500 if role == "backlog" else 10_000):
        await spoke.publish(topic, secrets.token_urlsafe(3_000 if role == "backlog" else 150), carrier="stream")
        await asyncio.sleep(0 if role == "backlog" else 0.002)


async def main() -> None:
    async with (
        connect(ticket, options=SpokeOptions(relay_ca=authority), timeout=60) as spoke,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(sink(spoke) if role == "sink" else source(spoke))
        while True:
            await spoke.call("hub.topics")
            row = {"ended": time.monotonic(), "received": received, "path": spoke.stats().path}
            print(json.dumps(row | {"connects": spoke.counts()["connects"]}), flush=True)  # noqa: T201
            await asyncio.sleep(0.25)


broker.run(main())
