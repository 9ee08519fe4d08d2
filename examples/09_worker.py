"""A work queue. Start any number of workers, and kill any of them or the hub: each job is processed at least once.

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


# The members of a consumer group share the events, including those published while no member was running.
@app.on("jobs.resize", group="resizers", concurrency=4, since="start")
async def resize(job: Job, event: Event) -> None:
    # Returning acknowledges the event, like `await event.ack()`. An exception counts as a failed attempt, and after
    # five of those the job goes to the dead-letter topic hub.dead.resizers.
    # A redelivered job may already be partly or fully done, so the work must be idempotent.
    print("redelivered" if event.redelivered else "started", job.picture, flush=True)
    await asyncio.sleep(job.seconds)  # stands for the real work
    print("done", job.picture, flush=True)


if __name__ == "__main__":
    run(app.run(sys.argv[1] if sys.argv[1:] else "@hub.ticket"))  # SIGTERM lets the running jobs finish
