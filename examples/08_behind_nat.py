"""Spokes behind NAT reach the hub through a relay, and then connect to each other directly if the network allows it.

broker relay --open &
broker hub --open --relay http://127.0.0.1:3340 --ticket-file hub.ticket &
python 08_behind_nat.py @hub.ticket camera &   # at home
python 08_behind_nat.py @hub.ticket            # then from any other network
"""

import sys

from broker import Spoke, connect, run

camera = Spoke("camera")


@camera.operation("camera.look")
async def look() -> str:
    return "a cat"


async def view(ticket: str) -> None:
    async with connect(ticket) as viewer:
        print("through the hub:", await viewer.call("camera.look"))
        # Later calls use this direct connection automatically, and fall back to the hub if it closes.
        print("connected to", (await viewer.direct("camera")).name)
        print("directly:", await viewer.call("camera.look"))


async def main(ticket: str = "@hub.ticket", role: str = "viewer") -> None:
    await (camera.run(ticket) if role == "camera" else view(ticket))


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
