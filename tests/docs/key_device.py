"""``key_device.py NAME READER...`` is a device for test_leaked_keys.py.

It has the files NAME.ticket and NAME.key. It adds 1, 2, 3, ... to its outbox, and reads them back with each READER.
"""

import asyncio
import itertools
import sys

from broker import Spoke, SpokeOptions, keys, run

NAME = sys.argv[1]
TOPIC = f"sales.{NAME}"
READERS = {"subscription": {}, "log": {"carrier": "log"}, "group": {"group": NAME}}

options = SpokeOptions(backoff_most=1, address_book=f"{NAME}.book")
app = Spoke(NAME, secret=keys.load_or_create(f"{NAME}.key"), options=options)
subscriptions = {}
received = {kind: [] for kind in READERS}


@app.operation("status")
async def status() -> dict:
    verdicts = {kind: str(await one.settle()) for kind, one in subscriptions.items()}
    return {"received": received, "verdicts": verdicts}


async def read(kind):
    async with app.subscribe(TOPIC, since="start", **READERS[kind]) as events:
        subscriptions[kind] = events
        async for event in events:
            received[kind].append(event.detail)


async def main():
    async with app.running(f"@{NAME}.ticket"), app.outbox(f"{NAME}.outbox") as outbox, asyncio.TaskGroup() as tasks:
        for kind in sys.argv[2:]:
            tasks.create_task(read(kind))
        for number in itertools.count(1):
            outbox.add(TOPIC, number)
            print(number, flush=True)  # noqa: T201
            await asyncio.sleep(0.3)


run(main())
