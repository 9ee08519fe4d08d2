"""A replica or a caller of one operation, as a process.

    replica_program.py serve|call TICKET NAME [BIND]

A replica appends the id of each call that it runs to NAME.ledger. A caller appends the id of each call that succeeded,
and prints a summary when it gets SIGTERM.
"""

import asyncio
import json
import os
import signal
import sys
from contextlib import suppress
from itertools import count

import broker
from broker.errors import CallError, OperationNotFound
from broker.protocol.calls import pace

CONCURRENCY = 8
PAUSE = 0.002

pace.SLOW_SECONDS = 3600.0  # on a busy machine every call is slow


async def serve(ticket, name, options, ledger):
    app = broker.Spoke(name, options=options)

    @app.operation("ledger.add")
    async def add(id: str) -> str:
        os.write(ledger, f"{id}\n".encode())
        await asyncio.sleep(0.001)
        return id

    await app.run(ticket)


async def is_offered(spoke):
    with suppress(OperationNotFound):
        return bool((await spoke.roll_call("ledger.add", {})).answers)  # invalid input, so nothing runs
    return False


async def call(ticket, name, options, ledger):
    stopping, numbers, failed = asyncio.Event(), count(), {}
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)

    async def work():
        while not stopping.is_set():
            id = f"{name}-{next(numbers)}"
            direct = spoke.direct_counts()["shortcuts"]
            try:
                assert await spoke.call("ledger.add", {"id": id}, timeout=10) == id
                os.write(ledger, f"{id} {direct}\n".encode())
            except CallError as error:
                failed[id] = f"{error.code}: {error}"
            await asyncio.sleep(PAUSE)

    async with broker.connect(ticket, name=name, options=options) as spoke:
        while not await is_offered(spoke):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.gather(*(work() for _ in range(CONCURRENCY)))
        sys.stdout.write(json.dumps({"failed": failed, **spoke.direct_counts()}) + "\n")


if __name__ == "__main__":
    role, ticket, name, *bind = sys.argv[1:]
    file = os.open(f"{name}.ledger", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    options = broker.SpokeOptions(bind=bind[0] if bind else None)
    asyncio.run({"serve": serve, "call": call}[role](ticket, name, options, file))
