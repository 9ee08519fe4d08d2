"""A seeded model of resume tokens: the real hub and a subscriber's real progress, in virtual time.

Hub and subscriber crash, the connection breaks or fills up, topics are trimmed and evicted, events expire, rows are
damaged, and backups are restored. The subscriber saves its results together with its positions. Once it has caught up:

- it has skipped nothing that could be read, whatever its verdict;
- unless it says `unknown`, it has nothing twice or out of order, and its count of lost events is exact;
- it says `unknown` only after a restore, or after tombstones were dropped.

What an unmarked restore removes without leaving evidence is excused. So is skipping an event that was already lost,
and that a restore has brought back.
"""

import copy
from collections import Counter, deque
from random import Random

import orjson
import pytest

from broker import Event, HubConfig
from broker.hub.cluster_state import Cluster
from broker.hub.data_dir import HubState
from broker.hub.history.losses import Losses
from broker.hub.log.reader import LogReader
from broker.hub.store import INCARNATION_RECORD, WriteBatch, log_history
from broker.hub.store.blocks import frames_in_order
from broker.hub.store.memory import MemoryStore
from broker.hub.store.topic_store import OpenedStore, StoreListener
from broker.hub.store.worker import LoopWorker
from broker.hub.wiring import HubRouter
from broker.protocol.codec import decode, encode
from broker.protocol.log.incarnations import Incarnations
from broker.protocol.log.messages import LogBatch, LogCredit, LogOpen
from broker.protocol.log.progress import LogProgress
from broker.protocol.ticket import Ticket
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import _metrics
from tests.unlogged import unlogged

pytestmark = pytest.mark.slow

TOPICS = ("in.a", "in.b", "in.last", "out")
PUBLISHER, SUBSCRIBER, PUBLISHER_ID = 1, 2, "1" * 64
STEPS, SEEDS = 150, 150


class Violation(AssertionError):
    pass


def numbers(rows):
    return [decode(frame).detail for frame in frames_in_order([row for row in rows if row.topic.startswith("in.")])]


class Disk(MemoryStore):
    """An engine that also lists the wanted events that were ever stored or acknowledged, and can hide rows."""

    def __init__(self):
        super().__init__(persistent=True)
        self.due, self.damaged = [], {}

    def write(self, batch):
        super().write(batch)
        self.due += numbers(batch.runs)

    def read_log(self, topics, start, end, max_bytes):
        page = super().read_log(topics, start, end, max_bytes)
        rows = [(row, self.damaged.get(row.offsets[-1])) for row in page.runs]
        return page._replace(runs=[row._replace(frames=[]) if how else row for row, how in rows if how != "missing"])

    def rows(self):
        return super().read_log(self.load().topics.keys(), 0, 2**60, 2**60).runs


class World(StoreListener):
    def __init__(self, seed):
        self.rng, self.clock, self.disk, self.backup = Random(seed), ManualClock(), Disk(), Disk()
        self.restores, self.evicts, self.mild = seed % 2, seed % 3 == 0, self.rng.random() < 0.5
        rules = {} if self.mild else {"in.a": {"events": 4}, "in.last": {"events": 1}, "out": {"events": 2}}
        topics = {"retention": rules, "max_topics": 5 if self.evicts else 1_000}
        self.config = HubConfig.model_validate({"open": True, "topics": topics, "gossip": {"enabled": False}})
        self.count, self.before, self.owed, self.is_disturbed, self.progress = 0, 0, set(), False, None
        self.gone = set()
        self.start(HubState())

    # The hub.

    def start(self, state):
        self.clock.timers.clear()
        self.endpoint, self.uncommitted, self.sequences = FakeEndpoint(), {}, {}
        self.hub = HubRouter(
            self.config, self.endpoint, self.endpoint, _metrics(), Cluster.load(None, "0" * 64, self.rng),
            clock=self.clock, rng=self.rng, sign=lambda _: bytes(64), ticket=lambda _: Ticket("0" * 64),
            store=OpenedStore(self.disk, LoopWorker(self.clock), self.disk.load()), saved_state=state,
        )  # fmt: skip
        self.store = self.hub.store
        self.store.add_listener(self)
        self.connect(PUBLISHER, PUBLISHER_ID)
        self.reconnect()

    def connect(self, conn, node_id):
        self.endpoint.opened(conn, node_id)
        self.hub.opened(conn, node_id, True, 0)

    def send(self, conn, frame):
        self.hub.frames(conn, [frame])
        self.hub.batch_done(1)

    def publish(self):
        topic = self.rng.choice(TOPICS)
        if self.evicts and self.rng.random() < 0.15:
            topic = f"in.x{self.rng.randrange(6)}"
        epoch, seq = self.sequences.get(topic) or (self.rng.randbytes(8).hex(), 0)
        self.sequences[topic], self.count = (epoch, seq + 1), self.count + 1
        ttl = {"ttl": 1} if self.rng.random() < (0.005 if self.mild else 0.05) else {}
        self.send(PUBLISHER, encode(topic, self.count, {"author": PUBLISHER_ID, "epoch": epoch, "seq": seq + 1, **ttl}))
        self.uncommitted.setdefault(topic, []).append(self.count)

    def on_stored(self, written):
        for topic, runs in written.items():
            del self.uncommitted[topic.name][: sum(run.events for run in runs)]

    def on_topic_deleted(self, topic):
        self.sequences.pop(topic, None)
        self.is_disturbed |= len(self.store.records(log_history.TOMBSTONE_RECORDS)) > 2
        if (dropped := self.uncommitted.pop(topic, [])) and topic != "out":
            self.store.when_stored(lambda: self.disk.due.extend(set(dropped) - set(self.disk.due)))

    def turn(self):
        self.clock.advance(self.rng.choice((0, 0, 0.002, 0.002, 0.6)))

    def crash(self):
        self.start(HubState(port=1, life=self.hub.losses.incarnation))

    def damage(self):
        if rows := self.disk.rows():
            self.disk.damaged[self.rng.choice(rows).offsets[-1]] = self.rng.choice(("missing", "checksum"))

    def back_up(self):
        self.backup = copy.deepcopy(self.disk)

    def restore(self):
        if self.restores:
            self.gone |= set(self.disk.due) - self.readable()
            old, self.disk, self.is_disturbed = self.disk, copy.deepcopy(self.backup), True
            if self.rng.random() < 0.5:
                self.disk.write(WriteBatch(records={INCARNATION_RECORD: None}))
                self.owed.update(old.due)
            self.crash()

    # The subscriber.

    def subscribe(self, since, seen=(), lost=0, unknown=False):
        self.progress = LogProgress(since, self.rng.choice((600, 3_000, 10**6)), Event)
        self.seen, self.lost, self.unknown, self.queue, self.losses = list(seen), lost, unknown, deque(), []
        self.reconnect()

    def reconnect(self):
        if self.progress is None:
            return
        if SUBSCRIBER in self.endpoint.live:
            self.endpoint.disconnect(SUBSCRIBER)
            self.hub.closed(SUBSCRIBER, 0, "", True)
        self.endpoint.sent.clear()
        self.connect(SUBSCRIBER, "2" * 64)
        self.progress.used_credit = 0
        self.send(SUBSCRIBER, LogOpen("s", ["in.>"], self.progress.window, self.progress.on_connected()).frame())

    def receive(self, most=None):
        sent, most = self.endpoint.sent, most or self.rng.randrange(1, 9)
        for conn, frame in sent[:most]:
            if conn == SUBSCRIBER and (message := decode(frame)).type == LogBatch.TYPE:
                batch, start = LogBatch.read(message.detail), self.progress.received
                self.queue += (events := self.progress.on_batch(batch))
                self.losses.append((start + bool(events), batch.lost))
        del sent[:most]

    def read(self, most=None):
        for _ in range(min(len(self.queue), most or self.rng.randrange(1, 5))):
            self.seen.append(self.queue.popleft().detail)
        if not self.queue:
            credit, self.progress.used_credit = self.progress.used_credit, 0
            self.send(SUBSCRIBER, LogCredit("s", credit, self.progress.asked).frame())

    def congest(self):
        self.endpoint.full ^= {SUBSCRIBER}
        self.hub.drained(SUBSCRIBER)

    def save(self):
        read = self.progress.received - len(self.queue)
        lost = self.lost + sum(lost for passed_at, lost in self.losses if passed_at <= read)
        positions = orjson.loads(orjson.dumps(self.progress.positions(read)))
        self.saved = positions, tuple(self.seen), lost, self.unknown or bool(self.progress.unknown_reason)

    def resume(self):
        self.subscribe(*self.saved)

    def catch_up(self):
        progress = self.progress
        progress.asked += 1
        if SUBSCRIBER in self.endpoint.full:
            self.congest()
        for _ in range(1_000):
            self.read(10**6)
            self.clock.advance(0.002)
            self.receive(10**6)
            is_idle = not (self.store.is_committing or self.queue)
            if progress.answered == progress.asked and progress.has_reached_head and is_idle:
                return
        raise Violation("stuck")

    # The oracle.

    def readable(self):
        now, topics = self.store.now(), self.store.topics
        rows = [
            row.from_index(first)
            for row in self.disk.rows()
            if row.topic in topics
            and (first := topics[row.topic].first) < row.end
            and not (row.loss_reason(now) or row.offsets[-1] in self.disk.damaged)
        ]
        return set(numbers(rows))

    def check(self):
        self.catch_up()
        self.catch_up()
        self.save()
        _, seen, lost, unknown = self.saved
        due = [number for number in self.disk.due if number > self.before]
        if self.readable().intersection(due).difference(seen, self.gone):
            raise Violation("skipped")
        if unknown:
            if not self.is_disturbed:
                raise Violation(f"needless unknown: {self.progress.unknown_reason}")
            return "unknown"
        if list(seen) != sorted(set(seen)):
            raise Violation("duplicate or out of order")
        missed = {*due, *(number for number in self.owed if number > self.before)}.difference(seen)
        if lost != len(missed) or not set(seen) <= set(due):
            raise Violation(f"counted {lost} lost events of {len(missed)}")
        return "lost" if lost else "complete"

    def run(self):
        since = self.rng.choice(("start", None))
        for _ in range(20):
            self.rng.choice((self.publish, self.turn))()
        self.before = 0 if since else self.count
        self.subscribe(since)
        if since is None:
            self.catch_up()
        self.save()
        self.back_up()
        pace = self.rng.choice((2, 8, 20))
        weights = {
            self.publish: 30, self.turn: 30, self.receive: pace, self.read: pace, self.save: 6, self.resume: 3,
            self.reconnect: 2, self.congest: 1, self.crash: 1.5, self.back_up: 2, self.restore: 0.7,
            self.damage: 0 if self.mild else 0.5,
        }  # fmt: skip
        for step in self.rng.choices(list(weights), list(weights.values()), k=STEPS):
            step()
        return self.check()


@pytest.fixture(autouse=True)
def few_tombstones(monkeypatch):
    monkeypatch.setattr(log_history, "MAX_TOMBSTONES", 4)
    with unlogged():
        yield


def test_a_subscriber_misses_nothing_silently_and_counts_losses_exactly():
    verdicts = Counter(World(seed).run() for seed in range(SEEDS))
    assert min(verdicts[one] for one in ("complete", "lost", "unknown")) > SEEDS // 15


COUNT_LOSSES = vars(Losses)["since_token"]


def ignore(*_arguments):
    return None


def trust_any_fork(self, token, patterns, head, version):
    return min(token.offset, head), ""


def trust_old_counts(self, token, patterns, start):
    return COUNT_LOSSES(self, token, patterns, start) if token.numbering == self.numbering else (0, "")


MISTAKES = {
    "one incarnation for each store": (Incarnations, "check", trust_any_fork),
    "a marked restore is ignored": (Losses, "on_loss", ignore),
    "an evicted topic leaves no tombstone": (Losses, "_bury", ignore),
    "dropped tombstones leave no floor": (Losses, "since_token", trust_old_counts),
    "losses while away are not counted": (Losses, "since_token", lambda *_: (0, "")),
    "a token counts uncommitted removals": (Losses, "confirm", lambda _, then: then()),
    "an eviction is not reported live": (LogReader, "on_topic_deleted", lambda self, topic: self.unread.pop(topic, 0)),
    "losses while reading are silent": (LogReader, "_lose", lambda *_: 0),
    "positions pass unread events": (
        LogProgress, "positions", lambda self, _, original=LogProgress.positions: original(self, self.received),
    ),
}  # fmt: skip


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.extended
def test_the_model_notices_a_planted_mistake(mistake, monkeypatch):
    monkeypatch.setattr(*MISTAKES[mistake])
    with pytest.raises(Violation):
        all(World(seed).run() for seed in range(3 * SEEDS))
