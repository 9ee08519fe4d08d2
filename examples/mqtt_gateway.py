"""A gateway between the hub and a site's MQTT broker: broadcasts become retained messages, and readings become events.

pip install paho-mqtt
broker hub --open --ticket-file hub.ticket &
broker key new gateway.key
SITE=shop-1 broker serve @hub.ticket mqtt_gateway:app --key gateway.key &
broker pub @hub.ticket prices.coffee 199 && mosquitto_sub -t prices/coffee -C 1
mosquitto_pub -q 1 -t readings/fridge -m 4.5  # arrives on the topic readings.shop-1.fridge

A receipt means that the gateway has a price, not the MQTT devices. Readings with QoS 1 wait at the MQTT broker while
the hub or the gateway is down, up to its limit (max_queued_messages in Mosquitto), and can then arrive twice.
"""

import asyncio
import json
import logging
import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.reasoncodes import ReasonCode

from broker import Event, Spoke
from broker.errors import AccessDenied, EventTooLarge, NotJson, TopicError

SITE = os.environ.get("SITE", "shop-1")
MAX_WAITING_BYTES = 16 * 1024 * 1024

log = logging.getLogger("gateway")
mqtt = Client(CallbackAPIVersion.VERSION2, f"gateway-{SITE}", clean_session=False, manual_ack=True)
prices: dict[str, str] = {}


class Readings:
    """The MQTT messages that wait for the hub."""

    def __init__(self) -> None:
        self._queue, self._bytes = asyncio.Queue[tuple[MQTTMessage, int, int]](), 0
        self.connection = 0

    def add(self, message: MQTTMessage) -> None:
        # The MQTT broker limits the unacknowledged messages itself, but not those with QoS 0.
        if message.qos == 0 and self._bytes > MAX_WAITING_BYTES:
            log.error("dropped %r: too many readings wait for the hub", message.topic)
            return
        self._bytes += (size := len(message.payload) + len(message.topic) + 2048)  # with its Python objects
        self._queue.put_nowait((message, size, self.connection))

    async def forward(self) -> None:
        """Acknowledge each reading only when the hub has it, so that the MQTT broker is the outbox."""
        while True:
            message, size, connection = await self._queue.get()
            topic = ".".join(["readings", SITE, *message.topic.split("/")[1:]])
            try:
                await app.publish(topic, parse(bytes(message.payload)), confirm=True, timeout=math.inf)
            except (AccessDenied, EventTooLarge, NotJson, TopicError, UnicodeDecodeError) as error:
                log.error("dropped %r: %s", message.topic, error)
            self._bytes -= size
            if connection == self.connection:  # on a later one, the id may belong to another message
                mqtt.ack(message.mid, message.qos)


def parse(payload: bytes) -> object:
    """Return a payload as a JSON value, or else as text."""
    try:
        return json.loads(payload)
    except (ValueError, RecursionError):
        return payload.decode()


@asynccontextmanager
async def lifespan(_: Spoke) -> AsyncIterator[None]:
    loop, readings = asyncio.get_running_loop(), Readings()

    def resume() -> None:
        readings.connection += 1
        mqtt.subscribe("readings/#", qos=1)
        for topic, payload in prices.items():  # the MQTT broker has missed some, or lost all in a restart
            mqtt.publish(topic, payload, qos=1, retain=True)

    def on_connect(_client: Client, _data: object, _flags: object, reason: ReasonCode, _properties: object) -> None:
        if reason.is_failure:
            log.error("the MQTT broker refuses the gateway: %s", reason)
        else:
            loop.call_soon_threadsafe(resume)

    def on_message(_client: Client, _data: object, message: MQTTMessage) -> None:
        loop.call_soon_threadsafe(readings.add, message)

    mqtt.on_connect, mqtt.on_message = on_connect, on_message  # paho calls them in its own thread
    mqtt.on_connect_fail = lambda *_: log.warning("the MQTT broker at %s:%d does not answer", mqtt.host, mqtt.port)
    mqtt.connect_async(os.environ.get("MQTT_HOST", "127.0.0.1"), int(os.environ.get("MQTT_PORT", 1883)))
    mqtt.loop_start()
    task = asyncio.create_task(readings.forward())
    try:
        yield
    finally:
        task.cancel()
        mqtt.disconnect()
        mqtt.loop_stop()


app = Spoke(SITE, lifespan=lifespan)


@app.on("prices.>", since="last")
async def retain(event: Event) -> None:
    topic = event.topic.replace(".", "/")
    prices[topic] = "" if event.detail is None else json.dumps(event.detail)  # an empty payload clears the value
    if mqtt.is_connected():
        mqtt.publish(topic, prices[topic], qos=1, retain=True)
