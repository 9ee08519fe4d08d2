"""A helper process that offers ``shop.count`` at the hub of the given ticket until it is killed."""

from __future__ import annotations

import asyncio
import sys

from broker import Spoke, SpokeOptions
from tests.spoke.direct.rig import Shop


async def main(ticket: str) -> None:
    app = Spoke("counts", options=SpokeOptions(idle_timeout=1.0))
    app.operation("shop.count")(Shop().count)
    await app.run(ticket)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
