"""Receives files on some hosts of the emulated network, each at a path that is named by its address.

A release without ``receive_file`` puts one file together from its events, and exits. With the variable ONLY_READ,
the spokes are ordinary subscribers.
"""

import asyncio
import base64
import os
import sys
from pathlib import Path

import broker

TOPIC = "fleet.firmware"


async def receive(address):
    options = broker.SpokeOptions(bind=f"{address}:0")
    async with broker.connect("@ticket", name=address, secret=address.encode().ljust(32), options=options) as spoke:
        while hasattr(spoke, "receive_file"):
            await spoke.receive_file(TOPIC, address, until_changed=True)
        data = b""
        async with spoke.subscribe(TOPIC) as events:
            await events.settle()
            sys.stderr.write("subscribed\n")
            async for event in events:
                data += base64.b64decode(event.detail["data"])
                if len(data) == event.detail["size"]:
                    break
            assert spoke.gossip_counts()["events_in"]
        Path(address).write_bytes(data)  # noqa: ASYNC240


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
