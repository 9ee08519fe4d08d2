"""Writes the stores that test_released_*.py open. Run it once for a release, with that release's code:

    env $(python -m tests.releases COMMIT) python tests/hub/store/write_fixtures.py tests/hub/store/written_by_COMMIT

Never rewrite an existing fixture: it stands for what users have on disk. For each engine the output has the hub's data
directory, `expected.json` (what was published, acknowledged and read, with saved positions) and for Redis `dump.rdb`.
`fleet/` has the same for a closed hub with named devices and a file, and the directory of a device with half that file.
`crash/` has what a kill leaves of a hub and its devices in the middle of a rollout.
Key files are left out: each key is one byte, 32 times. The scenarios need 0.6.0 or later; earlier forms of this file
wrote the older fixtures.
"""

import asyncio
import hashlib
import json
import multiprocessing
import shutil
import signal
import sys
import tempfile
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from unittest import mock

from broker import Hub, HubConfig, connect, keys
from broker import _gossip_ext as ext
from broker.hub.cluster.secret import ClusterSecret
from broker.protocol.exchange.machine import Exchange
from broker.protocol.exchange.messages import Kind, Packet
from broker.runtime.tasks import in_background
from tests.hub.topics.test_age import reboots, remembered
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import until
from tests.spoke.test_exchange import without
from tests.spoke.test_files import STEP, pieces

HUB, ADMIN, REALM, ANN, BOB, READER, DEVICE = (bytes([number]) * 32 for number in range(1, 8))
DEAD, FAILED_ONCE = (2, 5), 3
"""Events of the group "billing", by number."""
INTERLEAVED = ("axis.x", "axis.y")
"""Topics whose events alternate within a commit, so that the offsets in their rows are not consecutive."""

KIOSK, REPLACED, SPARE = (bytes([number]) * 32 for number in range(8, 11))
FLEET_ADMIN = ClusterSecret(REALM).admin_key()
FILE_TOPIC, FIRMWARE = "fleet.firmware", hashlib.shake_128(b"firmware").digest(80_000)
CENTURY = 100 * 365 * 86_400

INSTALLED, FAILED, FETCHING, PATCHING, BANNED = (bytes([number]) * 32 for number in range(11, 16))
"""The devices of the rollout that a kill interrupts."""
OLD_IMAGE = hashlib.shake_128(b"image").digest(60 * STEP)
NEW_IMAGE = OLD_IMAGE[: 40 * STEP] + hashlib.shake_128(b"fix").digest(8 * STEP) + OLD_IMAGE[48 * STEP :]
HOLES = (2, 5)
"""The pieces that FETCHING lacks of the file, and PATCHING of the patch."""
SAVE_SECONDS = 6
"""The time in which the other pieces arrive, and the hub saves its subscribers."""


class Scenario:
    """Events are numbered in the order in which the hub stored them; the number is in ``detail["n"]``."""

    def __init__(self, ticket):
        self.ticket = ticket
        self.events, self.groups, self.positions, self.log_positions = [], {}, {}, {}

    async def publish(self, secret, *topics):
        """Each call is a new epoch of the publisher."""
        async with connect(self.ticket, secret=secret) as spoke:
            for topic in topics:
                n = len(self.events)
                detail = {"n": n, "text": "grüße ✓", "values": [None, True, 1.5]} if n < 20 else {"n": n}
                meta = {"key": f"key-{n}", "id": f"id-{n}"} if topic.startswith("orders.") else {}
                epoch, seq = await spoke.publish(topic, detail, **meta)
                meta |= {"author": spoke.node_id, "epoch": epoch, "seq": seq}
                self.events.append({"topic": topic, "detail": detail, "meta": meta})
                if topic not in ("readings", *INTERLEAVED):  # these are stored in batches
                    await spoke.flush()
            await spoke.flush()

    def join(self, spoke, name, pattern, since="start", in_order=False, **policy):
        first = 0 if since else len(self.events)
        self.groups[name] = {"pattern": pattern, "in_order": in_order, "first": first, "acknowledged": []}
        self.groups[name] |= {"dead": [], "failed_once": []}
        return spoke.subscribe(pattern, group=name, since=since, in_order=in_order, **policy)

    async def acknowledge(self, name, event):
        await event.ack()
        self.groups[name]["acknowledged"].append(event.detail["n"])

    async def save_positions(self, spoke, name, pattern, count):
        for carrier, saved in (("auto", self.positions), ("log", self.log_positions)):
            async with spoke.subscribe(pattern, since="start", carrier=carrier) as events:
                read = [(await anext(events)).detail["n"] for _ in range(count)]
                assert await events.settle() == "complete"
                saved[name] = {"pattern": pattern, "read": read, "positions": events.positions()}

    async def run(self):
        async with connect(self.ticket, name="reader", secret=READER) as spoke:
            await self.publish(ANN, *["orders.eu"] * 8, "orders.us", "state.door")
            await self.publish(BOB, "orders.us", "orders.eu")

            # Progress with gaps: two dead letters, and an event that waits for its second attempt.
            async with self.join(spoke, "billing", "orders.*") as events:
                for _ in range(11 + len(DEAD)):
                    event = await anext(events)
                    if event.detail["n"] in DEAD:
                        event.retry(after=0)
                    elif event.detail["n"] == FAILED_ONCE:
                        event.retry(after=3)
                    else:
                        await self.acknowledge("billing", event)
            self.groups["billing"] |= {"dead": DEAD, "failed_once": [FAILED_ONCE]}
            async with self.join(spoke, "late", "orders.*", since=None, max_attempts=7, backoff=[1, 30], timeout=600):
                pass
            await self.save_positions(spoke, "caught up", ">", len(self.events))

            await self.publish(ANN, "orders.eu", "orders.eu", "orders.asia", "state.door", *["readings"] * 200)
            await self.publish(BOB, "orders.us", *INTERLEAVED * 5)
            for name, pattern, count in (("audit", "orders.eu", 4), ("finished", "state.door", 2)):
                async with self.join(spoke, name, pattern, in_order=name == "audit") as events:
                    for _ in range(count):
                        await self.acknowledge(name, await anext(events))
            await self.save_positions(spoke, "within an epoch", "orders.eu", 3)
            await self.save_positions(spoke, "within a batch", "readings", 77)
            await self.save_positions(spoke, "between topics", "axis.*", 3)
            await self.save_positions(spoke, "at the end", ">", len(self.events))
        return {
            "groups": self.groups,
            "positions": self.positions,
            "log_positions": self.log_positions,
            "events": self.events,
        }


def save_keys(data, admin=ADMIN):
    data.mkdir(parents=True, exist_ok=True)
    for name, secret in (("hub", HUB), ("admin", admin), ("realm", REALM)):
        keys.save(data / f"{name}.key", secret)


async def write_events(out, engine):
    save_keys(data := out / "data")
    config = {"open": True, "http": "", "data": data, "store": {"engine": engine}, "groups": {"max_attempts": 2}}
    async with asyncio.timeout(60), AsyncExitStack() as outliving, Hub(HubConfig.model_validate(config)) as hub:
        expected = await Scenario(hub.ticket).run()
        # subscribers.json gets the reader, which has left, and a device that is connected when the hub stops.
        device = await outliving.enter_async_context(connect(hub.ticket, name="device", secret=DEVICE))
        await (await outliving.enter_async_context(device.subscribe("state.*"))).settle()
    return expected


def prepare_fleet_hub(data, engine):
    """Return the config of a fleet's hub. On Redis it has no data directory, so that only Redis has the names."""
    kiosk = {"publish": ["sales.{name}"], "subscribe": ["fleet.*"], "offer": ["who"]}
    config = {"open": False, "http": "", "store": {"engine": engine}, "access": {"scopes": {"kiosk": kiosk}}}
    if engine != "sqlite":
        return config | {"cluster": {"secret": REALM.hex()}}
    save_keys(data, FLEET_ADMIN)
    return config | {"data": data}


def withholding(*indexes):
    """Return a context in which receivers get all pieces of an exchange but these."""
    receive = Exchange.receive

    def filtered(exchange, peer, data, now):
        packet = Packet.decode(data)
        if packet.kind == Kind.OFFER:
            data = packet._replace(runs=without(packet.runs, indexes)).encode()
        receive(exchange, peer, data, now)

    return mock.patch.object(Exchange, "receive", filtered)


def stop_halfway(done, size):
    if done >= size / 2:
        raise InterruptedError


@mock.patch("broker.hub.access.admission.MAX_TTL", CENTURY)  # the invites must not expire
async def write_fleet(out, engine):
    (out / "device").mkdir(parents=True)
    config = HubConfig.model_validate(prepare_fleet_hub(out / "data", engine))
    async with (
        asyncio.timeout(60),
        AsyncExitStack() as outliving,
        Hub(config) as hub,
        connect(hub.ticket, secret=FLEET_ADMIN) as admin,
    ):
        terms = {"uses": 3, "scopes": ["kiosk"], "ttl": CENTURY}
        invite, withdrawn = [await admin.call("hub.invite", terms) for _ in range(2)]
        await admin.call("hub.withdraw", {"id": withdrawn["id"]})
        async with connect(invite["ticket"], name="kiosk-2", secret=REPLACED):
            pass
        await admin.call("hub.assign", {"name": "kiosk-2", "node_id": ext.node_id(SPARE)})

        (source := out / "firmware").write_bytes(FIRMWARE)
        await admin.send_file(FILE_TOPIC, source)
        source.unlink()
        async with connect(invite["ticket"], name="kiosk-1", secret=KIOSK) as kiosk:
            with withholding(2, 3), suppress(InterruptedError):
                await kiosk.receive_file(FILE_TOPIC, out / "device/firmware", progress=stop_halfway)

        # The hub saves the coverage of a broadcast whose subscribers are connected when it stops.
        event = await admin.publish("fleet.config", confirm=True)
        for secret in (KIOSK, SPARE):
            kiosk = await outliving.enter_async_context(connect(hub.ticket, secret=secret))
            await anext(await outliving.enter_async_context(kiosk.subscribe("fleet.config", since="last")))
        assert await admin.receipts("fleet.config", event, timeout=30)
        return {"invite": invite["secret"], "withdrawn": withdrawn["secret"], "sender": admin.node_id}


def prepare_crash_hub(data, engine):
    """Return the config of the hub that is killed. It has a data directory on Redis too, for its journals."""
    save_keys(data, FLEET_ADMIN)
    retention = {"t": {"events": 3, "age": 0}, "fleet.>": {"age": 0}}
    return prepare_fleet_hub(data, engine) | {"data": data, "topics": {"retention": retention}}


async def forget_runs(hub):
    """Publish 0 to 9 on "t", each in its own run, of which the hub forgets six. Return positions from two moments."""
    positions = {}
    for name, numbers in (("before all", range(7)), ("before the retained", range(7, 10))):
        async with connect(hub.ticket, secret=FLEET_ADMIN) as spoke, spoke.subscribe("t") as events:
            await events.settle()
            positions[name] = events.positions()
        await reboots(hub, numbers, FLEET_ADMIN)
    await until(lambda: remembered(hub) == 4)
    return positions


async def refuse_to_install(file):
    raise RuntimeError("this device's installer is meant to fail")


@mock.patch("broker.hub.access.admission.MAX_TTL", CENTURY)
@mock.patch("broker.hub.topics.expired.MAX_EXPIRED_SEQUENCES", 0)
async def write_crash(out, engine):
    async def follow(name, secret, install=None):
        device = await stack.enter_async_context(connect(invite["ticket"], name=name, secret=secret))
        await stack.enter_async_context(in_background(device.follow_file(FILE_TOPIC, devices / name, install)))

    devices = out / "devices"
    devices.mkdir(parents=True)
    config = HubConfig.model_validate(prepare_crash_hub(out / "data", engine))
    async with asyncio.timeout(60), Hub(config) as hub, AsyncExitStack() as stack:
        positions = await forget_runs(hub)
        admin = await stack.enter_async_context(connect(hub.ticket, secret=FLEET_ADMIN))
        for piece in (*pieces(OLD_IMAGE), *pieces(NEW_IMAGE)):
            await admin.publish(FILE_TOPIC, piece)
        await admin.flush()

        # A ban rewrites admissions.json, so only the journal has the devices that enrol after it.
        invite = await admin.call("hub.invite", {"uses": 6, "scopes": ["kiosk"], "ttl": CENTURY})
        async with connect(invite["ticket"], name="banned", secret=BANNED):
            pass
        await admin.call("hub.ban", {"node_id": ext.node_id(BANNED)})

        await follow("installed", INSTALLED, lambda file: None)
        await follow("failed", FAILED, refuse_to_install)
        await until(lambda: (devices / "installed").exists() and (devices / "failed").exists())
        (devices / "patching").write_bytes(OLD_IMAGE)
        with withholding(*HOLES):
            await follow("fetching", FETCHING)
            await follow("patching", PATCHING)
            await until(lambda: len(list(devices.glob(".*.parts/*.ahead"))) == 2)
            await asyncio.sleep(SAVE_SECONDS)
            save_expected(out, {"invite": invite["secret"], "positions": positions})
            signal.raise_signal(signal.SIGKILL)


def save_expected(out, expected):
    (out / "expected.json").write_text(json.dumps(expected) + "\n")


def run(scenario, out, engine):
    save_expected(out, asyncio.run(scenario(out, engine)))


def write(scenario, out, engine):
    process = multiprocessing.get_context("spawn").Process(target=run, args=(scenario, out, engine))
    process.start()
    process.join()
    assert (out / "expected.json").exists(), f"{scenario.__name__} failed on {engine}"
    for path in (*out.glob("data/*.key"), *out.glob("data/lock"), *out.glob("data/*-shm")):
        path.unlink()


def main(root):
    root.mkdir()  # fails if the release already has fixtures
    for scenario, out in ((write_events, root), (write_fleet, root / "fleet"), (write_crash, root / "crash")):
        write(scenario, out / "sqlite", "sqlite")
        with tempfile.TemporaryDirectory() as scratch, RedisServer(Path(scratch), *DURABLE) as server:
            write(scenario, out / "redis", server.url)
            server.client.save()
            shutil.copy(server.folder / "dump.rdb", out / "redis")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
