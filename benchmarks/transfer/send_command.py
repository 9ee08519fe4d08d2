"""Does what ``broker send`` does, but from a given address, which that command has no option for.

usage: send_command.py ADDRESS TICKET TOPIC FILE
"""

from __future__ import annotations

import sys

import broker
import broker.cli.files  # so that the start takes as long as the command's


async def send(address: str, ticket: str, topic: str, path: str) -> None:
    async with broker.connect(ticket, options=broker.SpokeOptions(bind=f"{address}:0")) as spoke:
        await spoke.send_file(topic, path)


if __name__ == "__main__":
    broker.run(send(*sys.argv[1:]))
