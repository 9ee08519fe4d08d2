"""A whole hub on SQLite without a network, whose clock and input the test controls."""

from contextlib import closing, contextmanager

from broker.config import HubConfig
from broker.hub.store.sqlite import SqliteStore
from broker.hub.store.topic_store import OpenedStore
from broker.hub.store.worker import LoopWorker
from broker.protocol.codec import decode, encode
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import router_on


def event(conn, seq, detail=0, topic="t", **meta):
    return encode(topic, detail, {"author": f"{conn:064x}", "epoch": "0" * 16, "seq": seq, **meta})


class SteppedHub:
    def __init__(self, engine, config):
        self.endpoint, self.clock = FakeEndpoint(), ManualClock()
        store = OpenedStore(engine, LoopWorker(self.clock), engine.load())
        self.router = router_on(self.endpoint, HubConfig(open=True, http="", **config), self.clock, store=store)

    def connect(self, *capabilities):
        conn = len(self.endpoint.live) + 1
        self.endpoint.opened(conn, f"{conn:064x}")
        self.router.opened(conn, f"{conn:064x}", True, 0)
        registration = {"name": "raw", "operations": [], "protocol": 1, "capabilities": capabilities}
        self.send(conn, encode("hub.register", registration))
        self.advance(0.01)
        return conn

    def send(self, conn, *frames):
        self.router.frames(conn, list(frames))
        self.router.batch_done(1)

    def advance(self, seconds):
        """Advance the clock, and run all that is then due or follows immediately."""
        self.clock.advance(seconds)
        while min(self.clock.timers.values(), default=float("inf")) <= self.clock.now:
            self.clock.advance()

    def received(self, conn):
        return [decode(frame) for to, frame in self.endpoint.sent if to == conn]

    def acked_after(self, conn, seconds):
        self.advance(seconds)
        return max((one.detail["seq"] for one in self.received(conn) if one.type == "topic.ack"), default=0)


@contextmanager
def stepped_hub(path, **config):
    with closing(SqliteStore(path)) as engine:
        hub = SteppedHub(engine, config)
        try:
            yield hub
        finally:
            hub.router.stop()
