"""Receives files on some hosts of the emulated network, each at a path that is named by its address.

With the variable ONLY_READ, the spokes are ordinary subscribers.
"""

import asyncio
import os
import sys

import broker

TOPIC = "fleet.firmware"


async def receive(address):
    options = broker.SpokeOptions(bind=f"{address}:0")
    async with broker.connect("@ticket", name=address, secret=address.encode().ljust(32), options=options) as spoke:
        while True:
            await spoke.receive_file(TOPIC, address, until_changed=True)


async def read(address):
    options = broker.SpokeOptions(bind=f"{address}:0")
    async with broker.connect("@ticket", name=address, options=options) as spoke, spoke.subscribe(TOPIC) as events:
        await events.settle()
        sys.stderr.write("subscribed\n")
        async for _ in events:
            pass


async def main():
    await asyncio.gather(*map(read if "ONLY_READ" in os.environ else receive, sys.argv[1:]))


if __name__ == "__main__":
    broker.run(main())
