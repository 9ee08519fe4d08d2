"""Reads the coverage metrics, and runs devices that die: on loopback, or at a hub whose clock the test controls."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from itertools import count

import orjson
import pytest

from broker import SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.admin import Admin
from broker.hub.reports import coverage, handover
from broker.hub.reports.roster import RosterFile
from broker.protocol.codec import encode
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.message import REPORTS
from tests.hub.reports.receipts_rig import pinned
from tests.hub.stepped import event, stepped_hub
from tests.rig import TIMEOUT, cut, until
from tests.spoke.files.rig import pieces

TOPIC = "fleet.config"
CLOSED = {"code": 0, "reason": "closed by the spoke"}
ADMIN = ext.generate_secret()
DEVICE = ext.generate_secret()


def saved_in(file):
    """Return the content of subscribers.json with its journal applied, which is what a kill would leave."""
    return orjson.dumps(RosterFile(file).load()).decode()


def series(name, *hubs):
    families = (family for hub in hubs for family in hub.router.coverage.collect())
    return [one for family in families for one in family.samples if one.name == f"broker_coverage_{name}"]


def counts(*hubs, topic=TOPIC):
    """Return the subscribers by status, summed over the hubs."""
    found = Counter()
    for one in series("subscribers", *hubs):
        found[one.labels["status"]] += one.value * (one.labels["topic"] == topic)
    return dict(+found)


def missing(*hubs):
    """Return the seconds for which each missing subscriber has lacked an event, by name."""
    return {one.labels["spoke"]: one.value for one in series("missing_subscriber_seconds", *hubs)}


async def reaches(*hubs, timeout=TIMEOUT, **wanted):
    try:
        await until(lambda: counts(*hubs) == wanted, timeout)
    except TimeoutError:
        assert counts(*hubs) == wanted, missing(*hubs)


@asynccontextmanager
async def slow_line(port, hub_port, rate):
    """Forward TCP connections to a hub, each at ``rate`` bytes a second."""
    tasks = []

    async def carry(source, sink):
        with closing(sink), suppress(OSError):
            while data := await source.read(4_000):
                sink.write(data)
                await asyncio.sleep(len(data) / rate)

    async def forward(reader, writer):
        from_hub, to_hub = await asyncio.open_connection("127.0.0.1", hub_port)
        tasks.extend(map(asyncio.create_task, (carry(reader, to_hub), carry(from_hub, writer))))

    with closing(await asyncio.start_server(forward, "127.0.0.1", port)):
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


class Devices:
    """Real subscribers of `TOPIC`. A name keeps its key."""

    def __init__(self):
        self._keys, self._running, self._spokes, self._events = {}, {}, {}, {}

    def node_id(self, name):
        return ext.node_id(self._keys[name])

    async def start(self, hub, *names, has_key=True, **options):
        ticket = pinned(hub)
        for name in names:
            key = self._keys.setdefault(name, ext.generate_secret()) if has_key else None
            stack = self._running[name] = AsyncExitStack()
            patient = SpokeOptions(backoff_first=0.3, backoff_most=0.3)
            spoke = await stack.enter_async_context(connect(ticket, name=name, secret=key, options=patient))
            self._spokes[name] = spoke
            self._events[name] = await stack.enter_async_context(spoke.subscribe(TOPIC, **options))
            await self._events[name].settle(TIMEOUT)

    async def settle(self, name):
        await self._events[name].settle(TIMEOUT)

    async def unsubscribe(self, name):
        await self._events[name].__aexit__(None, None, None)

    async def stop(self, *names):
        await asyncio.gather(*(self._running.pop(name).aclose() for name in names or list(self._running)))

    async def kill(self, hub, *names):
        for name in names:
            # A device that reached a hub again, or another hub, would close normally there.
            self._spokes[name]._link._dialler._dial = lambda _: asyncio.sleep(0)
            cut(hub, name)
        await until(lambda: not any(one.name in names for one in hub.router.sessions.values()))
        await self.stop(*names)


@pytest.fixture
async def devices(monkeypatch):
    """`Devices`, at hubs that update their coverage without delay."""
    monkeypatch.setattr(coverage, "INTERVAL", 0.02)
    monkeypatch.setattr(coverage, "REPORT_GRACE", 0)
    monkeypatch.setattr(coverage, "SAVE_INTERVAL", 0)
    monkeypatch.setattr(handover, "POLL_INTERVAL", 0.05)
    yield (devices := Devices())
    await devices.stop()


class Fleet:
    """Scripted subscribers and one publisher at a `SteppedHub`. A subscriber is its connection's number."""

    def __init__(self, hub):
        self.hub, self._conns, self.newest = hub, count(1), Counter()
        self._silent = {}
        self._publisher = self.join(name="publisher")

    def join(self, *patterns, name=None, node=None, capabilities=(REPORTS,)):
        hub, conn = self.hub, next(self._conns)
        hub.endpoint.opened(conn, node_id := f"{node or conn:064x}")
        hub.router.opened(conn, node_id, True, 0)
        registration = {"name": name or f"d{node or conn}", "protocol": 1, "capabilities": capabilities}
        hub.send(conn, encode("hub.register", registration))
        if patterns:
            hub.send(conn, encode("__subscribe", {"topics": patterns}))
        return conn

    def publish(self, topic=TOPIC, *, to=(), detail=0):
        self.newest[topic] += 1
        self.hub.send(self._publisher, event(self._publisher, self.newest[topic], detail, topic=topic))
        self.hub.advance(0)
        self.report(*to, topic=topic)

    def report(self, *conns, topic=TOPIC, first=1):
        row = [topic, f"{self._publisher:064x}", "0" * 16, first, self.newest[topic], [], [0] * 7, []]
        for conn in conns:
            self.hub.send(conn, encode("topic.report", {"clock": 0, "sequences": [row]}))

    def send_file(self, topic):
        """Publish a file of one piece."""
        self.publish(topic, detail=pieces(b"1")[0])

    def report_step(self, topic, step, *conns):
        """Give each receiver's receipt for the file that was sent last."""
        send = f"{self._publisher:064x}", "0" * 16, self.newest[topic], self.newest[topic]
        receipt = FileReceipt(topic, "path", True, *send, step == "installed", step=step)
        for conn in conns:
            self.hub.send(conn, receipt.frame())

    def receipts(self, topic=TOPIC, **query):
        """Return each subscriber's status for a topic's newest event, by name."""
        query |= {"topic": topic, "epoch": "0" * 16, "seq": self.newest[topic]}
        rows = self.hub.router.receipts._answer(query, f"{self._publisher:064x}")["rows"]
        return {row["name"]: row["status"] for row in orjson.loads(orjson.dumps(rows))}

    def silence(self, conn):
        """Have the transport find that a connection has sent nothing for a minute."""
        self._silent[conn] = 60.0
        self.hub.endpoint.silences = lambda: list(self._silent.items())

    def end(self, *conns, code=None, reason="timed out"):
        for conn in conns:
            self.hub.endpoint.disconnect(conn)
            self.hub.router.closed(conn, code, reason, True)

    def wait(self, seconds=14):
        for _ in range(seconds):
            self.hub.advance(1)


@pytest.fixture
def hub(tmp_path):
    with stepped_hub(tmp_path / "topics.db") as hub:
        yield hub


@pytest.fixture
def fleet(hub):
    return Fleet(hub)


def topics(hub):
    return {one.labels["topic"] for one in series("missing_seconds", hub)}


async def publish(hub, **options):
    """Publish as `broker pub` does, with a new NodeId and epoch."""
    async with connect(hub.ticket) as publisher:
        await publisher.publish(TOPIC, confirm=True, **options)


ADMINS = {"admission": {"admins": [ext.node_id(ADMIN)]}}


async def delivered(hub, max_offline=None):
    """Return the receipts of a new event that the only known device has received."""
    async with (
        connect(hub.ticket, secret=DEVICE) as device,
        device.subscribe("config") as events,
        connect(hub.ticket) as sender,
    ):
        await events.settle(TIMEOUT)
        event = await sender.publish("config", 1)
        receipts = await sender.receipts("config", event, timeout=TIMEOUT, max_offline=max_offline)
    assert len(receipts.received) == len(receipts.subscribers) == 1
    return receipts


async def accept_loss(hub):
    async with connect(hub.ticket, secret=ADMIN) as admin:
        await Admin(admin).accept_loss()
