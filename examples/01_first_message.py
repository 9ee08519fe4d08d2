"""An RPC call and an event, with a hub and two spokes (clients of the hub) in one program.

The greeter serves an operation and publishes an event. The guest calls the operation and receives the event.

python 01_first_message.py
"""

from broker import Hub, HubConfig, Spoke, connect, run

greeter = Spoke("greeter")


@greeter.operation("greet")
async def greet(name: str) -> str:
    await greeter.publish("guests.greeted", {"name": name})
    return f"Hello, {name}!"


async def main() -> None:
    async with Hub(HubConfig(open=True, http="")) as hub:
        greeter.start(hub.ticket)
        await greeter.wait_connected(timeout=10)
        async with connect(hub.ticket, name="guest") as guest, guest.subscribe("guests.*") as events:
            print(await guest.call("greet", {"name": "Ada"}, timeout=5))
            event = await anext(events)
            print(event.topic, event.detail)
        await greeter.close()


if __name__ == "__main__":
    run(main())
