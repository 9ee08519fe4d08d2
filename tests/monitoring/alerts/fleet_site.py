"""A site's devices in one process: ``fleet_site.py NAME COUNT TICKET...``. The configuration NAME crashes them."""

import asyncio
import hashlib
import sys

import broker


async def device(site, name, ticket):
    secret = hashlib.sha256(name.encode()).digest()
    async with (
        broker.connect(ticket, name=name, secret=secret, timeout=60) as spoke,
        spoke.subscribe("fleet.*", since="last", carrier="stream") as events,
        asyncio.TaskGroup() as tasks,
    ):
        if site == "slow":
            tasks.create_task(spoke.receive_file("files.firmware", name))
        async for event in events:
            if event.detail == site:
                await asyncio.sleep(2)
                raise ValueError("bad configuration")


async def main(site, count, *tickets):
    devices = (device(site, f"{site}-{n}", tickets[n % len(tickets)]) for n in range(int(count)))
    sys.stderr.write(repr(await asyncio.gather(*devices, return_exceptions=True)))


if __name__ == "__main__":
    broker.run(main(*sys.argv[1:]))
