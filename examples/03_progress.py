"""Progress reports from a long job. An operation that yields is a streaming RPC: the caller receives each item.

broker hub --open --ticket-file hub.ticket &
python 03_progress.py @hub.ticket
"""

import asyncio
import sys
from collections.abc import AsyncIterator

from pydantic import BaseModel

from broker import Spoke, connect, run


class Progress(BaseModel):
    done: int
    total: int


worker = Spoke("worker")


@worker.operation("report.make")
async def make(pages: int) -> AsyncIterator[Progress]:
    for page in range(1, pages + 1):
        await asyncio.sleep(0.1)  # stands for the real work; cancelled if the caller cancels or disconnects
        yield Progress(done=page, total=pages)


async def main(ticket: str = "@hub.ticket") -> None:
    async with connect(ticket) as spoke:
        worker.start(ticket)
        await worker.wait_connected(timeout=10)
        async for progress in spoke.stream("report.make", {"pages": 10}, result=Progress):
            print(f"{progress.done / progress.total:4.0%}")
    await worker.close()


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
