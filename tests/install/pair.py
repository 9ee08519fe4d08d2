"""A call and a broadcast between two installations: ``python pair.py`` runs the hub, ``python pair.py TICKET`` spokes.

The hub prints its ticket, and runs until its input closes. The spokes print what they saw as one line of JSON.
"""

# ruff: noqa: T201

import asyncio
import json
import mmap
import platform
import sys
from contextlib import AsyncExitStack

import broker

TOPIC = "fleet.config"
CONFIG = {"text": "größer " * 1000, "number": -(2**53)}


async def run_hub():
    operator = broker.Spoke("operator")

    @operator.operation("broadcast")
    async def broadcast(config: dict) -> str:
        await operator.publish(TOPIC, config, carrier="gossip")
        return platform.machine()

    async with broker.Hub(broker.HubConfig(open=True, http="")) as hub, operator.running(hub.ticket):
        print(hub.ticket, flush=True)
        await asyncio.to_thread(sys.stdin.read)


async def run_spokes(ticket):
    async with asyncio.timeout(120), AsyncExitStack() as stack:
        devices = [await stack.enter_async_context(broker.connect(ticket)) for _ in range(3)]
        subscriptions = [await stack.enter_async_context(one.subscribe(TOPIC, carrier="gossip")) for one in devices]
        while True:  # events travel by stream until the swarm has formed
            hub = await devices[0].call("broadcast", {"config": CONFIG})
            assert [(await anext(one)).detail for one in subscriptions] == [CONFIG] * len(devices)
            if all(one.gossip_counts().get("events_in") for one in devices):
                break
    print(json.dumps({"hub": hub, "spokes": platform.machine(), "page": mmap.PAGESIZE}))


if __name__ == "__main__":
    broker.run(run_spokes(sys.argv[1]) if sys.argv[1:] else run_hub())
