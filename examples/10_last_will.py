"""The state of each sensor, also for who looks late, and a word when one dies without a goodbye.

broker hub --open --data hub-data --ticket-file hub.ticket &
python 10_last_will.py @hub.ticket cellar &      # a sensor: end it with kill -9
python 10_last_will.py @hub.ticket               # the display
"""

import asyncio
import random
import sys

from broker import Will, connect, run


async def sensor(ticket: str, place: str) -> None:
    will = Will(f"state.{place}", "no signal", after=2)  # the hub publishes it
    async with connect(ticket, name=place, will=will) as spoke:
        while True:
            await spoke.publish(f"state.{place}", f"{random.uniform(8, 12):.1f} degrees", ttl=120)
            await asyncio.sleep(60)


async def display(ticket: str = "@hub.ticket") -> None:
    running: dict[str, str] = {}  # names by NodeId: a restarted sensor is online before its past run is offline
    # The newest event of each topic first, and then what comes.
    async with connect(ticket) as spoke, spoke.subscribe("state.*", "hub.presence.*", since="last") as events:
        async for event in events:
            if event.type.startswith("state."):
                print(f"{event.type.removeprefix('state.')}: {event.detail}", flush=True)
            elif event.detail["online"]:
                running[event.detail["id"]] = event.detail["name"]
                print(event.detail["name"], "is online", flush=True)
            else:
                running.pop(event.detail["id"], None)
                if event.detail["name"] not in running.values():
                    print(event.detail["name"], "is offline", flush=True)


if __name__ == "__main__":
    run(sensor(*sys.argv[1:]) if sys.argv[2:] else display(*sys.argv[1:]))
