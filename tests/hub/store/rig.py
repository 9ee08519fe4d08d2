"""A fleet that fills a hub's store, and a reader of what the store has kept."""

from collections import Counter
from contextlib import closing, contextmanager

from tests.hub.stepped import SteppedHub, event
from tests.rig import TIMEOUT, details, spokes, take, until

READING_BYTES = len(event(1, 1_000, "x" * 2_600, "sales.000"))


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
