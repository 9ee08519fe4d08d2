"""Last values, presence and a last will.

The display shows each sensor's latest reading, even if it starts later, and reports a sensor that crashes.

broker hub --open --data hub-data --ticket-file hub.ticket &
python 10_last_will.py @hub.ticket cellar &      # a sensor: stop it with kill -9
python 10_last_will.py @hub.ticket               # the display
"""

import asyncio
import random
import sys

from broker import Will, connect, run


async def sensor(ticket: str, location: str) -> None:
    will = Will(f"state.{location}", "no signal", after=2)  # the hub publishes this if the sensor is lost
    async with connect(ticket, name=location, will=will) as spoke:
        while True:
            await spoke.publish(f"state.{location}", f"{random.uniform(8, 12):.1f} degrees", ttl=120)
            await asyncio.sleep(60)


async def display(ticket: str = "@hub.ticket") -> None:
    # Spoke names by NodeId. A restarted sensor can come online before its previous process is reported offline.
    running: dict[str, str] = {}
    # since="last" delivers the latest event of each topic first, and then new events.
    async with connect(ticket) as spoke, spoke.subscribe("state.*", "hub.presence.*", since="last") as events:
        async for event in events:
            if event.topic.startswith("state."):
                print(f"{event.topic.removeprefix('state.')}: {event.detail}", flush=True)
            elif event.detail["online"]:
                running[event.detail["id"]] = event.detail["name"]
                print(event.detail["name"], "is online", flush=True)
            else:
                running.pop(event.detail["id"], None)
                if event.detail["name"] not in running.values():
                    print(event.detail["name"], "is offline", flush=True)


if __name__ == "__main__":
    run(sensor(*sys.argv[1:]) if sys.argv[2:] else display(*sys.argv[1:]))
