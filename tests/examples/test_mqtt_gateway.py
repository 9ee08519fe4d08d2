"""Runs examples/mqtt_gateway.py between a hub and Mosquitto, and stops each of the three in turn."""

import asyncio
import signal
import subprocess
from contextlib import ExitStack

import pytest

from broker import keys
from tests.cli.processes import ROOT, Running
from tests.ports import free_port
from tests.rig import a_hub, details, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


async def test_prices_and_readings_pass_the_gateway_across_restarts(tmp_path):
    port, ticket, stack = str(free_port()), tmp_path / "hub.ticket", ExitStack()
    config = {"data": tmp_path / "data", "ticket_file": ticket}
    keys.create(tmp_path / "gateway.key")

    def start_mosquitto():
        return stack.enter_context(Running("-v", "-p", port, command=["/usr/sbin/mosquitto"], errors=tmp_path / "mqtt"))

    def start_gateway():
        command = "serve", f"@{ticket}", "mqtt_gateway:app", "--key", tmp_path / "gateway.key"
        variables = {"SITE": "shop-7", "MQTT_HOST": "127.0.0.1", "MQTT_PORT": port}
        return stack.enter_context(Running(*command, cwd=ROOT / "examples", errors=tmp_path / "gateway", **variables))

    async def mqtt(tool, topic, *args, input=None):
        command = [f"mosquitto_{tool}", "-h", "127.0.0.1", "-p", port, "-q", "1", "-t", topic, *args]
        return await asyncio.to_thread(subprocess.check_output, command, input=input, timeout=40)

    async def retained_price():
        await until(lambda: "prices/coffee" in mosquitto.errors, 40)
        return await mqtt("sub", "prices/coffee", "-C", "1")

    with stack:
        mosquitto = start_mosquitto()
        async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
            price, gateway = await office.publish("prices.coffee", {"cents": 199}), start_gateway()
            assert await retained_price() == b'{"cents": 199}\n'
            assert await office.receipts("prices.coffee", price, timeout=20)
            mosquitto.end(signal.SIGKILL)
            mosquitto = start_mosquitto()
            assert await retained_price() == b'{"cents": 199}\n'

        await mqtt("pub", "readings/fridge", "-l", input=b"".join(b"%d\n" % n for n in range(50)))
        await mqtt("pub", "readings/not a topic", "-m", "1")
        await mqtt("pub", "readings/door/back", "-l", input=b"\xff\nopen\n")
        gateway.end(signal.SIGKILL)
        async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
            async with office.subscribe("readings.>", since="start") as events:
                gateway = start_gateway()
                *fridge, door = await take(events, 51)
            assert details(fridge) == list(range(50))
            assert (door.topic, door.detail) == ("readings.shop-7.door.back", "open")
            assert gateway.errors.count("dropped") == 2
            assert await asyncio.to_thread(gateway.end, signal.SIGTERM) == 0
