"""Runs examples/mqtt_gateway.py between a hub and Mosquitto, and stops each of the three in turn."""

import asyncio
import re
import signal
import subprocess
from contextlib import ExitStack

import pytest

from broker import keys
from tests.cli.processes import ROOT, Running
from tests.ports import free_port
from tests.rig import a_hub, details, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

READINGS = [
    ("a4:c1/K\u00fchl raum", "1", "a4_3Ac1.K_C3_BChl_20raum", 1, {}),
    ("/*", "1", "_._2A", 1, {}),
    ("a_b-c.d", '{"t": 4.50}', "a_b-c.d", {"t": 4.5}, {}),
    ("version", "1.10", "version", 1.1, {"mqtt-text": "1.10"}),
    ("version", "1.10.2", "version", "1.10.2", {}),
    ("sim", "89490200001234567890", "sim", "89490200001234567890", {}),
    ("serial", "12e456", "serial", "12e456", {}),
]
"""The end of an MQTT topic and a payload, and the end of the event's topic, its payload and its headers."""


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

    def cleared():
        return sorted(re.findall(r"Received PUBLISH .* r1, .*'prices/(\w+)', \.\.\. \(0 bytes", mosquitto.errors))

    with stack:
        mosquitto = start_mosquitto()
        async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
            price, gateway = await office.publish("prices.coffee", {"cents": 199}), start_gateway()
            assert await retained_price() == b'{"cents": 199}\n'
            assert await office.receipts("prices.coffee", price, timeout=20)
            mosquitto.end(signal.SIGKILL)
            mosquitto = start_mosquitto()
            assert await retained_price() == b'{"cents": 199}\n'

            await office.publish("prices.tea", 1, ttl=0.5)
            await office.publish("prices.tea", 2, ttl=3600)
            await office.publish("prices.withdrawn", 3)
            await office.publish("prices.expired", 4)
            await office.publish("prices.brief", 5, ttl=1)
            await until(lambda: "brief" in cleared(), 40)

        await mqtt("pub", "readings/fridge", "-l", input=b"".join(b"%d\n" % n for n in range(50)))
        await mqtt("pub", "readings/" + "long" * 70, "-m", "1")
        await mqtt("pub", "readings/door/back", "-l", input=b"\xff\nopen\n")
        for topic, payload, *_ in READINGS:
            await mqtt("pub", f"readings/{topic}", "-m", payload)
        gateway.end(signal.SIGKILL)
        async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
            await office.publish("prices.withdrawn", None, ttl=0)
            await office.publish("prices.expired", 6, ttl=0.001, confirm=True)
        subscribes = mosquitto.errors.count("Sending SUBACK")
        gateway = start_gateway()  # before the hub, which must not cost the devices their prices
        await until(lambda: mosquitto.errors.count("Sending SUBACK") > subscribes, 40)
        async with a_hub(**config) as hub, spokes(hub.ticket, "office") as (office,):
            async with office.subscribe("readings.>", since="start") as events:
                *fridge, door = await take(events, 51)
                others = await take(events, len(READINGS))
            found = [(one.topic.removeprefix("readings.shop-7."), one.detail, one.headers) for one in others]
            assert found == [one[2:] for one in READINGS]
            assert details(fridge) == list(range(50))
            assert (door.topic, door.detail) == ("readings.shop-7.door.back", "open")
            assert gateway.errors.count("dropped") == 2
            await until(lambda: {"expired", "withdrawn"} <= set(cleared()), 40)
            assert await office.receipts("prices.coffee", timeout=20)
            assert await office.receipts("prices.last", await office.publish("prices.last", 7), timeout=20)
            assert await mqtt("sub", "prices/last", "-C", "1") == b"7\n"
            assert cleared() == ["brief", "expired", "withdrawn"]
            assert await asyncio.to_thread(gateway.end, signal.SIGTERM) == 0
