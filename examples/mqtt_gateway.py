"""A gateway between the hub and a site's MQTT broker: broadcasts become retained messages, and readings become events.

pip install paho-mqtt
broker hub --open --ticket-file hub.ticket &
broker key new gateway.key
SITE=shop-1 broker serve @hub.ticket mqtt_gateway:app --key gateway.key &
broker pub @hub.ticket prices.coffee 199 && mosquitto_sub -t prices/coffee -C 1
mosquitto_pub -q 1 -t readings/fridge -m 4.5  # arrives on the topic readings.shop-1.fridge

A receipt means that the gateway has a price, not the MQTT devices. Readings with QoS 1 wait at the MQTT broker while
the hub or the gateway is down, up to its limit (max_queued_messages in Mosquitto), and can then arrive twice.

The gateway owns prices/# at the MQTT broker, and clears each retained message there of which the hub has no last value.
While the hub reports that last values are missing, as when its store was full, the gateway keeps those messages.
It counts a ttl from the publisher's timestamp, so keep their clocks in step.

In a reading's topic, each byte that the hub does not allow becomes _ and two hex digits, as in a4_3Ac1 for a4:c1, and
an empty level becomes _. A payload is read as JSON if possible. Where that changes how a number is written, as with the
version 1.10, the header mqtt-text has the original. Binary payloads and overlong topics are logged and dropped.
"""

import asyncio
import json
import logging
import math
import os
import re
import time
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.reasoncodes import ReasonCode

from broker import Event, Spoke
from broker.errors import AccessDenied, BrokerError, EventTooLarge, NotJson, TopicError

SITE = os.environ.get("SITE", "shop-1")
MAX_WAITING_BYTES = 16 * 1024 * 1024
RETRY_SECONDS = 5
MAX_RETRY_SECONDS = 600
NUMBER = re.compile(rb"[-+.eE0-9]{1,100}")

log = logging.getLogger("gateway")
mqtt = Client(CallbackAPIVersion.VERSION2, f"gateway-{SITE}", clean_session=False, manual_ack=True)


class Prices:
    """The retained messages that the MQTT broker should have, by MQTT topic. An empty payload clears one."""

    def __init__(self) -> None:
        self._payloads: dict[str, str] = {}
        self._expiries: dict[str, asyncio.TimerHandle] = {}
        self._at_start: set[str] | None = None  # the topics that had a last value, once the hub has told

    def retain(self, topic: str, payload: str, seconds: float | None = None) -> None:
        if expiry := self._expiries.pop(topic, None):
            expiry.cancel()
        if payload and seconds is not None:
            self._expiries[topic] = asyncio.get_running_loop().call_later(seconds, self.retain, topic, "")
        self._payloads[topic] = payload
        if mqtt.is_connected():
            mqtt.publish(topic, payload, qos=1, retain=True)

    def resume(self) -> None:
        for topic, payload in self._payloads.items():  # the MQTT broker has missed some, or lost all in a restart
            mqtt.publish(topic, payload, qos=1, retain=True)
        if self._at_start is not None:
            mqtt.subscribe("prices/+/#")

    async def clear_stale(self) -> None:
        """Clear the prices that ended while the gateway was down. Until the hub answers, the devices keep them all."""
        self._at_start = await list_prices()
        mqtt.subscribe("prices/+/#")  # the MQTT broker answers with its retained messages

    def on_retained(self, topic: str) -> None:
        if self._at_start is not None and topic not in self._at_start and topic not in self._payloads:
            self.retain(topic, "")


async def list_prices() -> set[str]:
    """Return the MQTT topics of the hub's last values, as soon as it can give them all."""
    topics: set[str] = set()

    async def read(events: AsyncIterable[Event]) -> None:
        async for event in events:
            topics.add(event.topic.replace(".", "/"))

    delay = RETRY_SECONDS
    while True:
        topics.clear()
        try:
            async with app.subscribe("prices.>", since="last") as events:
                reading = asyncio.create_task(read(events))
                verdict = await events.settle(60)
            await reading
            if verdict.startswith(("complete", "repaired")):
                return topics
            log.warning("old prices are not cleared yet: the hub's list is %s", verdict)
            delay = min(2 * delay, MAX_RETRY_SECONDS)  # this can last, and each attempt reads all prices
        except BrokerError as error:
            log.warning("old prices are not cleared yet: %s", error)
        await asyncio.sleep(delay)


def seconds_left(event: Event) -> float | None:
    """Return what is left of an event's ttl, or None if it has none."""
    ttl = event.meta.get("ttl")
    if not isinstance(ttl, int | float):
        return None
    age = time.time() - (event.timestamp or 0)
    is_plausible = 0 < age < ttl  # the hub does not deliver an expired value
    return ttl - age if is_plausible else ttl


class Readings:
    """The MQTT messages that wait for the hub."""

    def __init__(self) -> None:
        self._queue = asyncio.Queue[tuple[MQTTMessage, int, int]]()
        self._bytes = 0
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
            levels = re.split(r"[/.]", message.topic)[1:]
            topic = ".".join(["readings", SITE, *map(escape, levels)])
            try:
                await publish_reading(topic, bytes(message.payload))
            except (AccessDenied, EventTooLarge, NotJson, TopicError, UnicodeDecodeError) as error:
                log.error("dropped %r: %s", message.topic, error)
            self._bytes -= size
            if connection == self.connection:  # on a later one, the id may belong to another message
                mqtt.ack(message.mid, message.qos)


def escape(level: str) -> str:
    """Return a level of an MQTT topic as a token of the hub's topics."""
    return re.sub(rb"[^A-Za-z0-9_-]", lambda found: b"_%02X" % ord(found[0]), level.encode()).decode() or "_"


async def publish_reading(topic: str, payload: bytes) -> None:
    # 21.50 must stay a number like 21.51, and nothing tells it from a version.
    value = parse(payload)
    written = payload.strip()
    is_respelled = NUMBER.fullmatch(written) and written.decode() != str(value).strip()
    headers = {"mqtt-text": written.decode()} if is_respelled else None
    try:
        await app.publish(topic, value, headers=headers, confirm=True, timeout=math.inf)
    except NotJson:  # such as a serial number beyond 64 bits
        await app.publish(topic, payload.decode(), confirm=True, timeout=math.inf)


def parse(payload: bytes) -> object:
    """Return a payload as a JSON value, or else as text."""
    try:
        return json.loads(payload)
    except (ValueError, RecursionError):
        return payload.decode()


@asynccontextmanager
async def lifespan(_: Spoke) -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    readings = Readings()

    def resume() -> None:
        readings.connection += 1
        mqtt.subscribe("readings/#", qos=1)
        prices.resume()

    def on_connect(_client: Client, _data: object, _flags: object, reason: ReasonCode, _properties: object) -> None:
        if reason.is_failure:
            log.error("the MQTT broker refuses the gateway: %s", reason)
        else:
            loop.call_soon_threadsafe(resume)

    def on_message(_client: Client, _data: object, message: MQTTMessage) -> None:
        if not message.topic.startswith("prices/"):
            loop.call_soon_threadsafe(readings.add, message)
        elif message.retain:
            loop.call_soon_threadsafe(prices.on_retained, message.topic)

    mqtt.on_connect, mqtt.on_message = on_connect, on_message  # paho calls them in its own thread
    mqtt.on_connect_fail = lambda *_: log.warning("the MQTT broker at %s:%d does not answer", mqtt.host, mqtt.port)
    mqtt.connect_async(os.environ.get("MQTT_HOST", "127.0.0.1"), int(os.environ.get("MQTT_PORT", 1883)))
    mqtt.loop_start()
    forwarding = asyncio.create_task(readings.forward())
    clearing = asyncio.create_task(prices.clear_stale())
    try:
        yield
    finally:
        forwarding.cancel()
        clearing.cancel()
        mqtt.disconnect()
        mqtt.loop_stop()


prices = Prices()
app = Spoke(SITE, lifespan=lifespan)


@app.on("prices.>", since="last")
async def retain(event: Event) -> None:
    payload = "" if event.detail is None else json.dumps(event.detail)
    prices.retain(event.topic.replace(".", "/"), payload, seconds_left(event))
