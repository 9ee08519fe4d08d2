"""A scatter-gather call: roll_call() calls every machine of a fleet, and lists the machines that did not answer.

broker hub --open --ticket-file hub.ticket &
python 06_roll_call.py @hub.ticket
"""

import asyncio
import sys

from broker import Spoke, connect, run


def machine(name: str, disk_used: float, delay: float = 0) -> Spoke:
    spoke = Spoke(name)

    @spoke.operation("machine.disk")
    async def disk() -> float:
        await asyncio.sleep(delay)
        return disk_used

    return spoke


async def main(ticket: str = "@hub.ticket") -> None:
    fleet = [machine("berlin", 0.41), machine("lima", 0.93), machine("osaka", 0.12, delay=60)]
    async with connect(ticket) as operator:
        for spoke in fleet:
            spoke.start(ticket)
            await spoke.wait_connected(timeout=10)
        result = await operator.roll_call("machine.disk", timeout=1)
    for answer in result.answers:
        print(f"{answer.name}: {answer.error or format(answer.output, '.0%')}")
    for missing in result.missing:
        print(f"{missing.name}: no answer")
    for spoke in fleet:
        await spoke.close()


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
