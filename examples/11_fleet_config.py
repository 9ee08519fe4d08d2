"""Push a configuration to a fleet, wait for receipts, and list the devices that have not received it.

broker hub --open --ticket-file hub.ticket &
python 11_fleet_config.py @hub.ticket
"""

import sys
from contextlib import AsyncExitStack

from broker import Spoke, connect, run
from broker.spoke import Receipts

TOPIC = "fleet.config"


async def start_device(stack: AsyncExitStack, device: Spoke, ticket: str) -> None:
    """Subscribe from the topic's last event, so that a device that was offline catches up."""
    device.start(ticket)
    stack.push_async_callback(device.close)
    await device.wait_connected(timeout=10)
    await stack.enter_async_context(device.subscribe(TOPIC, since="last"))  # a real device would now read it


def show(receipts: Receipts) -> None:
    print(f"{len(receipts.received)} of {len(receipts.subscribers)} received it")
    for subscriber in receipts.missing:
        print(f"{subscriber.name}: {subscriber.status}")


async def main(ticket: str = "@hub.ticket") -> None:
    # Receipts identify a device by its NodeId. A real device reuses its key after a restart: Spoke(name, secret=...).
    berlin, lima, osaka = Spoke("berlin"), Spoke("lima"), Spoke("osaka")
    async with connect(ticket) as operator, AsyncExitStack() as stack:
        for device in (berlin, lima, osaka):
            await start_device(stack, device, ticket)
        await osaka.close()

        config = await operator.publish(TOPIC, {"log_level": "debug"})
        show(await operator.receipts(TOPIC, config, timeout=2))

        await start_device(stack, osaka, ticket)
        show(await operator.receipts(TOPIC, config, timeout=10))


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
