"""Work that is shared: start as many of these as you like, and kill any of them, or the hub. Every job gets done.

broker hub --open --data hub-data --ticket-file hub.ticket &
python 09_worker.py @hub.ticket &
broker pub @hub.ticket jobs.resize '{"picture": "cat.png", "seconds": 2}'
"""

import asyncio
import sys

from pydantic import BaseModel

from broker import Event, Spoke, run

app = Spoke("resizer")


class Job(BaseModel):
    picture: str
    seconds: float = 0.0


# All spokes with this name share the events, also those that came while none was running.
@app.on("jobs.resize", name="resizers", at_once=4, since="start")
async def resize(event: Event) -> None:
    job = event.read(Job)  # an exception is a failed try; after five the job is in hub.dead.resizers
    # Whoever had it before may have done some of it, or all: the work must bear being done twice.
    print("again" if event.again else "begun", job.picture, flush=True)
    await asyncio.sleep(job.seconds)  # the work
    print("done", job.picture, flush=True)


if __name__ == "__main__":
    run(app.run(sys.argv[1] if sys.argv[1:] else "@hub.ticket"))
