"""A spoke for test_outages.py, which calls its peers and publishes to them ten times a second, and answers and reads
theirs.

Arguments: the ticket, its name, its peers' names with commas, and SpokeOptions as JSON. It prints a JSON line twice a
second. After SIGUSR1 it starts nothing new, and its lines say `stopped`.
"""

import asyncio
import json
import signal
import sys
import time
from collections import Counter, defaultdict

from broker import Spoke, SpokeOptions, Will, run
from broker.errors import BrokerError

INTERVAL = 0.1

ticket, name, peers, options = sys.argv[1], sys.argv[2], sys.argv[3].split(","), json.loads(sys.argv[4])
app = Spoke(name, options=SpokeOptions(**options), will=Will(f"from.{name}", "will"))
calls = Counter()
failures = []
longest = defaultdict(float)
events, jobs = defaultdict(list), defaultdict(list)


@app.operation(f"{name}.echo")
async def echo(caller: str, n: int) -> int:
    calls[f"from {caller}"] += 1
    await asyncio.sleep(2 * INTERVAL)  # so that some calls are running when the link fails
    return n


async def call(peer, n):
    began = time.monotonic()
    try:
        assert await app.call(f"{peer}.echo", {"caller": name, "n": n}) == n
    except BrokerError as error:
        failures.append(f"{peer}: {error!r}")
    calls[f"to {peer}"] += 1
    longest[peer] = max(longest[peer], time.monotonic() - began)


async def read(subscription, received):
    async with subscription:
        async for event in subscription:
            received[event.type.removeprefix("from.")].append(event.detail)


async def report(sent, stopping):
    while True:
        stats = app.stats()
        progress = {"sent": sent(), "stopped": stopping.is_set()}
        row = {"calls": calls, "failures": failures, "longest": longest, "events": events, "jobs": jobs}
        link = {"path": stats and stats.path, "connects": app.counts()["connects"], "direct": app.direct_counts()}
        print(json.dumps(progress | row | link), flush=True)  # noqa: T201
        await asyncio.sleep(0.5)


async def main():
    stopping, sent = asyncio.Event(), 0
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, stopping.set)
    app.start(ticket)
    await app.wait_connected()
    topics = [f"from.{peer}" for peer in peers]
    async with asyncio.TaskGroup() as group:
        group.create_task(report(lambda: sent, stopping))
        group.create_task(read(app.subscribe(*topics, since="start"), events))
        group.create_task(read(app.subscribe(*topics, since="start", group=name, in_order=True), jobs))
        while not {f"{peer}.echo" for peer in peers} <= {row["operation"] for row in await app.call("hub.operations")}:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
        while not stopping.is_set():
            sent += 1
            await app.publish(f"from.{name}", sent)
            for peer in peers:
                group.create_task(call(peer, sent))
            await asyncio.sleep(INTERVAL)


run(main())
