"""``swarm_device.py TICKET NAME RELAY_CA`` is a device for swarm_rig.py.

Each line of its input is a JSON list: the name of a method of `Commands`, and its arguments. It prints each result as a
line of JSON.
"""

import asyncio
import json
import logging
import sys

from broker import Spoke, SpokeOptions

TOPIC = "homes.news"

ticket, name, relay_ca = sys.argv[1:]
app = Spoke(name=name, options=SpokeOptions(relay_ca=relay_ca))


class Commands:
    def __init__(self, tasks):
        self._tasks = tasks
        self._subscription = None
        self._events = []
        self._file = None

    async def status(self):
        stats = app.stats()
        return {
            "id": app.node_id,
            "path": stats and stats.path,
            "carrier": app.carrier(TOPIC),
            "events": self._events,
            "counts": app.gossip_counts(),
            "has_file": self._file is not None and self._file.done(),
        }

    async def subscribe(self):
        self._subscription = app.subscribe(TOPIC, since="start", carrier="gossip")
        self._tasks.create_task(self._read())

    async def _read(self):
        async with self._subscription:
            async for event in self._subscription:
                self._events.append(event.detail)

    async def publish(self, numbers):
        for number in numbers:
            await app.publish(TOPIC, number)

    async def flush(self):
        await app.flush()

    async def verdicts(self):
        return [verdict.status for verdict in self._subscription.verdicts]

    async def relayed_bytes(self):
        counters = app.endpoint.counters()
        return counters["relay_bytes_in"] + counters["relay_bytes_out"]

    async def links(self):
        """Return the NodeIds of the neighbours and contacts. This reads internals."""
        topic = app._swarms._topics[TOPIC]  # noqa: SLF001
        neighbours = {node_id for swarm in topic.swarms.values() for node_id in swarm.neighbours()}
        return {"neighbours": list(neighbours), "contacts": topic.membership.contacts}

    async def send_file(self, path):
        await app.send_file("homes.firmware", path)

    async def receive_file(self, path):
        self._file = self._tasks.create_task(app.receive_file("homes.firmware", path))


async def main():
    app.start(ticket)
    async with asyncio.TaskGroup() as tasks:
        commands = Commands(tasks)
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(commands, method)(*arguments)), flush=True)  # noqa: T201


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
asyncio.run(main())
