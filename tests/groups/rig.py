"""A hub with workers and publishers for the tests of consumer groups, and access to their internals."""

import asyncio
import json
import shutil
import threading
from contextlib import asynccontextmanager

from broker import Spoke, connect
from broker import _gossip_ext as ext
from broker.cli.app import main
from broker.hub.groups.stored_presence import RECORDS
from broker.protocol.presence.records import Status
from tests.cli.processes import broker
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, details, take, until

ADMIN = ext.generate_secret()


def drop_connection(spoke):
    """End a spoke's connection to a killed hub now; its idle timeout would take seconds."""
    spoke._link.disconnect("the hub was killed")


def payload_bytes(hub, group):
    """Return the bytes of the payloads that a group's dispatcher holds."""
    return sum(len(event.frame) for event in hub.router.groups.get(group).dispatcher._open.values())


@asynccontextmanager
async def device(hub, name, detail="gone", after=0.0):
    """A spoke with a will on the topic ``state`` that leaves without a goodbye."""
    async with a_peer(hub.ticket, name=name) as peer:
        peer.send("hub.presence", {"after": after, "will": json.dumps({"type": "state", "detail": detail})})
        peer.send("hub.ping", {"n": 1})
        await peer.receive("hub.pong", n=1)
        yield peer.endpoint.node_id


async def stored(hub, pattern, since):
    """Return all events that a new subscriber gets, once the hub has committed what it has done so far."""
    async with connect(hub.ticket) as spoke:
        await spoke.publish("barrier")
        await spoke.flush()
        async with spoke.subscribe(pattern, since=since) as events:
            assert await events.settle(TIMEOUT) == "complete"
            return await take(events, events.queued)


async def presence(hub):
    return {one["id"]: one["online"] for one in details(await stored(hub, "hub.presence.*", "last"))}


def online_in_store(hub):
    """Return the NodeIds that a hub has stored as online at itself."""
    records = hub.router.store.records(RECORDS).items()
    return [one for one, (_, claimant, status, *_) in records if claimant == hub.node_id and status < Status.OFFLINE]


async def store_announcement(data, node_id, will, *, was_in_cluster=False):
    """Write a data directory in which a spoke is online with a will, in the form of the releases up to 0.7.0."""
    async with a_hub(data=data) as hub:
        hub.router.store.put("presence", node_id, ["door", 0.0, will])
        if was_in_cluster:
            hub.router.store.put("cluster_presence", node_id, [7, hub.node_id, 0, 1.5e9, "door", 0.0, will])
        await stored(hub, "state", "start")


def is_connected(hub, node_id):
    return node_id in hub.router.sessions.by_node


@asynccontextmanager
async def stage(groups=(), **config):
    """Yield a hub that retries failed events immediately, and a spoke of its administrator."""
    admission = {"admins": [ext.node_id(ADMIN)]}
    async with (
        a_hub(groups={"delay": 0.001, "max_attempts": 3, **dict(groups)}, admission=admission, **config) as hub,
        connect(hub.ticket, secret=ADMIN, name="admin", options=FAST) as admin,
    ):
        yield hub, admin


@asynccontextmanager
async def working(hub, function, who="worker", pattern="jobs", **options):
    app = Spoke(who, options=FAST)
    app.on(pattern, group="w", **options)(function)
    app.start(hub.ticket)
    try:
        await until(lambda: who in row(hub).get("members", ()))
        yield app
    finally:
        await app.close()


def row(hub):
    return hub.router.groups.rows().get("w", {})


async def idle(hub):
    await until(lambda: row(hub)["waiting"] == row(hub)["out"] == 0)


async def publish(spoke, values, topic="jobs", **options):
    for value in values:
        await spoke.publish(topic, value, **options)
    await spoke.flush()


async def handle(spoke, count, pattern="jobs", **options):
    """Acknowledge and return ``count`` events of the group ``w``, and check that no more are waiting."""
    async with spoke.subscribe(pattern, group="w", **options) as events:
        taken = await take(events, count)
        if taken:
            await taken[-1].ack()
        assert await events.settle(TIMEOUT) != "pending"
        return taken


class BlockingWrite:
    """A function for a thread. Its first call blocks until ``go`` is set."""

    def __init__(self):
        self.begun, self.go, self.written = threading.Event(), threading.Event(), []

    def __call__(self, value):
        if not self.begun.is_set():
            self.begun.set()
            self.go.wait(2 * TIMEOUT)
        self.written.append(value)


async def dead_letters(spoke, count):
    """Return the payload, the number of attempts and the reason of the first dead letters of the group ``w``."""
    async with spoke.subscribe("hub.dead.w", since="start") as letters:
        return [(one.detail, one.meta["dead"]["tries"], one.meta["dead"]["why"]) for one in await take(letters, count)]


async def join(spoke, **options):
    async with spoke.subscribe("jobs", group="w", **options):
        pass


@asynccontextmanager
async def watching(hub):
    async with connect(hub.ticket) as spoke, spoke.subscribe("state", "hub.presence.*", since="last") as events:
        await events.settle()
        yield events


@asynccontextmanager
async def crashing_peer(hub, after=0.0, detail="gone", topic="state", **options):
    """Yield a peer with a will, which disconnects without a goodbye."""
    async with a_peer(hub.ticket, **options) as peer:
        peer.send("hub.presence", {"after": after, "will": json.dumps({"type": topic, "detail": detail})})
        peer.send("call.requested", {"requestId": "r", "operationId": "hub.names"})
        await peer.receive("call.responded")
        yield peer


async def all_of(events, count):
    """Return ``count`` events' online flags or details, and check that no more were published."""
    taken = await take(events, count)
    assert (await events.settle(), events.queued) == ("complete", 0)
    return [one["online"] if isinstance(one, dict) else one for one in details(taken)]


async def command(*arguments):
    """Run a client command in a process of its own, since it configures logging, and return its output."""
    ended = await asyncio.to_thread(broker, *arguments)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def store_command(*arguments):
    return main(["store", *map(str, arguments)])


async def verdict(spoke, group="w", pattern="jobs"):
    async with spoke.subscribe(pattern, group=group) as events:
        return await events.settle(TIMEOUT)


def replace_store(data, source=None):
    for path in data.glob("topics.db*"):
        path.unlink()
    if source is not None:
        shutil.copy(source, data / "topics.db")
