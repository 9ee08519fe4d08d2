"""Live data for a dashboard: the latest value of every topic, and a verdict on whether any event is missing.

broker hub --open --ticket-file hub.ticket &
python 04_dashboard.py @hub.ticket
"""

import asyncio
import random
import sys

from broker import Spoke, connect, run


async def measure(sensor: Spoke, room: str) -> None:
    celsius = 20.0
    while True:
        celsius += random.uniform(-0.2, 0.2)
        await sensor.publish(f"temperature.{room}", round(celsius, 1))
        await asyncio.sleep(0.1)


async def show(dashboard: Spoke) -> None:
    latest: dict[str, float] = {}
    # Replay earlier events too, so that a room is shown even if its sensor is not publishing right now.
    async with dashboard.subscribe("temperature.*", since="start") as events:
        async for batch in events.batches():  # each batch has the events that arrived since the previous one
            latest |= {event.topic: event.detail for event in batch}
            print(*(f"{topic} {value}" for topic, value in sorted(latest.items())), events.verdict, sep="   ")
            await asyncio.sleep(1)


async def main(ticket: str = "@hub.ticket") -> None:
    async with connect(ticket) as sensor, connect(ticket) as dashboard, asyncio.TaskGroup() as tasks:
        for room in "attic", "cellar", "kitchen":
            tasks.create_task(measure(sensor, room))
        tasks.create_task(show(dashboard))


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
