"""Writes the stores that test_released_*.py open. Run it once for a release, with that release's code:

    env $(python -m tests.releases) python tests/hub/store/write_fixtures.py tests/hub/store/written_by_COMMIT

Never rewrite an existing fixture: it stands for what users have on disk. For each engine the output has the hub's data
directory, `expected.json` (what was published, acknowledged and read, with saved positions) and for Redis `dump.rdb`.
`fleet/` has the same for a closed hub with named devices and a file, and the directory of a device with half that file.
`crash/` has what a kill leaves of a hub and its devices in the middle of a rollout.
`devices/` has a killed hub with a journal of invites and its devices' installed versions, and a killed device's outbox.
`postponed/` has a killed hub, and the files of its devices, whose installers have postponed the second version.
`moved/` has the first store after `broker store --move-to`: the marked file, and Redis before any hub has used it.
Key files are left out: each key is one byte, 32 times. The scenarios need 0.7.0 or later; earlier forms of this file
wrote the older fixtures.
"""

import asyncio
import hashlib
import json
import multiprocessing
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from unittest import mock

from broker import Hub, HubConfig, Postpone, Spoke, connect, keys
from broker import _gossip_ext as ext
from broker.hub.cluster.secret import ClusterSecret
from broker.protocol.exchange.machine import Exchange
from broker.protocol.exchange.messages import Kind, Packet
from broker.runtime.tasks import in_background
from tests.hub.topics.rig import reboots, remembered
from tests.redis.servers import DURABLE, RedisServer
from tests.rig import until
from tests.spoke.files.exchange_rig import without
from tests.spoke.files.rig import STEP, pieces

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

UPDATED, STUCK, ABSENT, TILL, FORMER_TILL, GUEST = (bytes([number]) * 32 for number in range(16, 22))
"""The devices in `devices/`. Of the three that have installed the first version, only UPDATED has the second."""
SALES = "sales.till"

POSTPONING = {"known": bytes([22]) * 32, "new": bytes([23]) * 32}
"""The devices in `postponed/`. Only the known one has installed the first version."""
WHY_POSTPONED = "outside the maintenance window"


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


def prepare_devices_hub(data, engine):
    """Return the config of the hub in `devices/`, which keeps all events."""
    return prepare_crash_hub(data, engine) | {"topics": {"retention": {">": {"age": 0}}}}


async def invite_to_fleet(admin, **terms):
    return await admin.call("hub.invite", {"scopes": ["kiosk"], "ttl": CENTURY, **terms})


@asynccontextmanager
async def following(ticket, name, secret, install=lambda file: None):
    async with connect(ticket, name=name, secret=secret) as device:
        with tempfile.TemporaryDirectory() as directory:
            async with in_background(device.follow_file(FILE_TOPIC, Path(directory, name), install)):
                yield


async def wait_for_steps(admin, steps):
    """Return the receipts of the newest file once the devices have these steps."""
    while True:
        receipts = await admin.receipts(FILE_TOPIC, max_offline=CENTURY)
        if {one.name: one.step for one in receipts.subscribers} == steps:
            return receipts
        await asyncio.sleep(0.05)


async def roll_out(admin, label, steps):
    """Send a version, and wait until the devices have these steps. Return it if one of them has installed it."""
    with tempfile.TemporaryDirectory() as directory:
        (source := Path(directory, "firmware")).write_text(label)
        await admin.send_file(FILE_TOPIC, source, label=label)
    receipts = await wait_for_steps(admin, steps)
    return asdict(receipts.received[0].installed) if receipts.received else None


async def write_outbox(stack, path, ticket):
    """Return the sales of four runs. The last run stays open, so that its sales are only in the write-ahead log."""
    sales = []

    def sell(outbox):
        for _ in range(3):
            n = len(sales)
            sale = {"detail": {"n": n, "text": "grüße ✓"}, "id": f"id-{n}", "key": "basket", "headers": {"n": str(n)}}
            outbox.add(SALES, **sale)
            sales.append(sale)

    async def send():
        async with connect(ticket, name="till", secret=TILL) as till, till.outbox(path) as outbox:
            await outbox.flush()

    def offline(secret=TILL):
        return Spoke("till", secret=secret).outbox(path)

    path.parent.mkdir()
    async with offline() as outbox:
        sell(outbox)
    await send()

    # The hub has the second run's sales, and the file has them too, as if their acknowledgement had been lost.
    async with offline() as outbox:
        sell(outbox)
    unacknowledged = path.read_bytes()
    await send()
    path.write_bytes(unacknowledged)

    async with offline(FORMER_TILL) as outbox:
        outbox.add(SALES, "of another key")
    async with offline() as outbox:
        sell(outbox)
    sell(await stack.enter_async_context(offline()))
    return sales


@mock.patch("broker.hub.access.admission.MAX_TTL", CENTURY)
async def write_devices(out, engine):
    """The hub's first run leaves its state in the JSON files. The second is killed, and leaves it in the journals."""
    config = HubConfig.model_validate(prepare_devices_hub(out / "data", engine))
    async with asyncio.timeout(60), Hub(config) as hub, connect(hub.ticket, secret=FLEET_ADMIN) as admin:
        invites = {"in the file": await invite_to_fleet(admin, uses=4), "withdrawn later": await invite_to_fleet(admin)}
        async with AsyncExitStack() as stack:
            devices = {"updated": UPDATED, "stuck": STUCK, "absent": ABSENT}
            for name, secret in devices.items():
                await stack.enter_async_context(following(invites["in the file"]["ticket"], name, secret))
            first = await roll_out(admin, "1.0", dict.fromkeys(devices, "installed"))

    async def install_only_the_first(file):
        if file.sha256 != first["sha256"]:
            await refuse_to_install(file)

    async with asyncio.timeout(60), Hub(config) as hub, AsyncExitStack() as stack:
        stack.enter_context(mock.patch("broker.protocol.access.admissions.SMALL_FLEET", 0))  # invites go to the journal
        admin = await stack.enter_async_context(connect(hub.ticket, secret=FLEET_ADMIN))
        invites |= {name: await invite_to_fleet(admin) for name in ("unused", "spent", "withdrawn")}
        invites["partly used"] = await invite_to_fleet(admin, uses=2)
        for name in ("withdrawn", "withdrawn later"):
            await admin.call("hub.withdraw", {"id": invites[name]["id"]})
        async with connect(invites["spent"]["ticket"], name="guest", secret=GUEST):
            pass
        sales = await write_outbox(stack, out / "till/outbox.db", invites["partly used"]["ticket"])

        await stack.enter_async_context(following(hub.ticket, "updated", UPDATED))
        await stack.enter_async_context(following(hub.ticket, "stuck", STUCK, install_only_the_first))
        second = await roll_out(admin, "2.0", {"updated": "installed", "stuck": "failed", "absent": "waiting"})
        await asyncio.sleep(SAVE_SECONDS)
        secrets = {name: invite["secret"] for name, invite in invites.items()}
        save_expected(out, {"invites": secrets, "versions": [first, second], "sales": sales})
        signal.raise_signal(signal.SIGKILL)


@mock.patch("broker.hub.access.admission.MAX_TTL", CENTURY)
async def write_postponed(out, engine):
    async def install(file):
        if file.sha256 != hashlib.sha256(b"1.0").hexdigest():
            raise Postpone(3_600, why=WHY_POSTPONED)

    async def follow(name):
        device = await stack.enter_async_context(connect(invite["ticket"], name=name, secret=POSTPONING[name]))
        following = device.follow_file(FILE_TOPIC, devices / name, install, may_postpone=True)
        await stack.enter_async_context(in_background(following))

    devices = out / "devices"
    devices.mkdir(parents=True)
    config = HubConfig.model_validate(prepare_devices_hub(out / "data", engine))
    async with asyncio.timeout(60), Hub(config) as hub, AsyncExitStack() as stack:
        admin = await stack.enter_async_context(connect(hub.ticket, secret=FLEET_ADMIN))
        invite = await invite_to_fleet(admin, uses=2)
        await follow("known")
        first = await roll_out(admin, "1.0", {"known": "installed"})
        await roll_out(admin, "2.0", {"known": "postponed"})
        await follow("new")
        await wait_for_steps(admin, dict.fromkeys(POSTPONING, "postponed"))
        await asyncio.sleep(SAVE_SECONDS)
        save_expected(out, {"installed": first})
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


@contextmanager
def dumped_redis(out):
    """Yield the URL of an empty Redis, and then save its content in a directory."""
    with tempfile.TemporaryDirectory() as scratch, RedisServer(Path(scratch), *DURABLE) as server:
        yield server.url
        server.client.save()
        shutil.copy(server.folder / "dump.rdb", out)


def main(root):
    root.mkdir()  # fails if the release already has fixtures
    scenarios = {
        "": write_events,
        "fleet": write_fleet,
        "crash": write_crash,
        "devices": write_devices,
        "postponed": write_postponed,
    }
    for folder, scenario in scenarios.items():
        write(scenario, root / folder / "sqlite", "sqlite")
        with dumped_redis(root / folder / "redis") as url:
            write(scenario, root / folder / "redis", url)
    moved = shutil.copytree(root / "sqlite", root / "moved")
    with dumped_redis(moved) as url:
        subprocess.run([sys.executable, "-m", "broker", "store", moved / "data", "--move-to", url], check=True)
    for pattern in ("data/*.key", "data/lock", "data/*-shm"):
        for path in list(root.rglob(pattern)):
            path.unlink()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
