"""Fills, damages and reads a hub's store."""

import sqlite3
from collections import Counter
from contextlib import closing, contextmanager
from dataclasses import replace

from broker import connect
from broker.protocol.ticket import Ticket
from tests.groups.rig import publish
from tests.hub.stepped import SteppedHub, event
from tests.rig import TIMEOUT, details, spokes, take, until

READING_BYTES = len(event(1, 1_000, "x" * 2_600, "sales.000"))
PAGE = 4_096


@contextmanager
def store_set_aside(data):
    """Take the SQLite store out of a data directory for a while, so that its hub starts on another engine."""
    aside = (data / "topics.db").rename(data / "aside.db")
    yield
    aside.rename(data / "topics.db")


class Fleet:
    """Devices that each publish readings of `READING_BYTES` to a topic of their own."""

    def __init__(self, hub, devices):
        self.hub = hub
        self.store = hub.router.store
        self.topics = [f"sales.{number:03}" for number in range(devices)]
        self.reboot()

    def reboot(self):
        self._conn = self.hub.connect()
        self._seqs = Counter()

    def publish(self, *topics):
        self._seqs.update(topics)
        seqs = self._seqs
        frames = [event(self._conn, seqs[one], "x" * (2_604 - len(str(seqs[one]))), one) for one in topics]
        self.hub.send(self._conn, *frames)
        self.hub.endpoint.sent.clear()

    def fill(self, depth):
        """Have all devices publish once a second."""
        for _ in range(depth):
            self.publish(*self.topics)
            self.hub.advance(0)
            self.hub.advance(1)

    def kept(self):
        return [self.store.topics[one].stored - self.store.topics[one].first for one in self.topics]


@contextmanager
def a_fleet(engine, devices, **config):
    with closing(engine):
        hub = SteppedHub(engine, config)
        try:
            yield Fleet(hub, devices)
        finally:
            hub.router.stop()


def limited(limit, devices, depth):
    """Return the config with which each device keeps ``depth`` readings."""
    if limit == "store":
        return {"store": {"bytes": devices * depth * READING_BYTES}}
    return {"topics": {"retention": {"sales.*": {limit: depth}}}}


def overload(fleet, commits, topics):
    """Publish without a pause, so that a commit comes between any two steps of retention."""
    for _ in range(commits):
        fleet.publish(*topics)
        fleet.hub.clock.advance(0.1)
        fleet.hub.clock.advance()


async def read(hub, pattern, since="start", positions=None):
    async with spokes(hub.ticket, "late") as (late,), late.subscribe(pattern, since=since) as events:
        await until(lambda: events.verdict != "pending" and not any(one.missing for one in events.verdicts))
        got = details(await take(events, events.queued))
        if positions is not None:
            await events.settle(TIMEOUT)
            positions.update(events.positions())
        return got, events.verdict


async def publish_all(hub, topic, values, *, apart=False, **options):
    """Publish values from a new publisher, and return its sequence. With ``apart``, each is stored in a run
    of its own."""
    async with spokes(hub.ticket, "pub") as (pub,):
        for value in values:
            published = await pub.publish(topic, value, **options)
            if apart:
                await pub.flush(TIMEOUT)
        await pub.flush(TIMEOUT)
        return {"topic": topic, "author": pub.node_id, "epoch": published.epoch}


def zero_page(path, number):
    with path.open("r+b") as file:
        file.seek(number * PAGE)
        file.write(bytes(PAGE))


def count_sqlite_steps(monkeypatch):
    """Return a list that gets an item for every 100 instructions that SQLite runs on connections opened from now on."""
    connect, counted = sqlite3.connect, []

    def counting(*args, **options):
        (db := connect(*args, **options)).set_progress_handler(lambda: counted.append(None), 100)
        return db

    monkeypatch.setattr(sqlite3, "connect", counting)
    return counted


async def enrol(hub, invite, name, secret=None):
    invited = replace(Ticket.decode(hub.ticket), secret=invite)
    async with connect(invited, name=name, secret=secret, timeout=TIMEOUT) as device:
        await device.publish(f"sales.{name}", confirm=True)


def rules(**limits):
    return {"retention": {"jobs.>": {"until_acked": True, **limits}}}


def retained(hub, topic):
    stored = hub.router.store.topics.get(topic)
    return stored.stored - stored.first if stored else 0


async def publish_apart(spoke, values, topic):
    for value in values:
        await publish(spoke, [value], topic)


async def last_values(hub, pattern):
    """Return the last values, after checking that a log reader gets the same."""
    values, verdict = await read(hub, pattern, "last")
    async with spokes(hub.ticket, "log") as (spoke,), spoke.subscribe(pattern, since="last", carrier="log") as events:
        assert await events.settle(TIMEOUT) == verdict == "complete"
        assert sorted(details(await take(events, events.queued))) == sorted(values)
    return sorted(values)
