"""The presence tables of several hubs, connected by links with random delays."""

from collections import deque
from itertools import combinations, count
from random import Random

import pytest

from broker.protocol.codec import decode, encode
from broker.protocol.presence.records import PresenceSync
from broker.protocol.presence.table import Now, PresenceLimits, PresenceTable, Surroundings

LIMITS = PresenceLimits(1_000, 1_000, offline_age=1e6, failover=10, reconnect=45, stale_connection=8)
WILL = encode("state", "gone").decode()
STEP, MAX_BYTES = 0.25, 4_096


def node(number):
    return f"{number:064x}"


class Model:
    """Hubs with skewed clocks, whose stored records survive a crash."""

    def __init__(self, size, seed=0):
        self.rng, self.time, self.ids = Random(seed), 0.0, count()
        self.hubs = [node(1_000 + one) for one in range(size)]
        self.skew = {hub: self.rng.uniform(100, 200) for hub in self.hubs}
        self.stored = {hub: {} for hub in self.hubs}
        self.tables, self.links, self.wills, self.offline = {}, {}, [], []
        for hub in self.hubs:
            self.start(hub)
        self.run(3)

    def now(self, hub):
        return Now(self.time, self.time + self.skew[hub])

    def start(self, hub):
        others = list(self.tables)
        self.tables[hub] = PresenceTable(hub, LIMITS, is_shared=True)
        self.tables[hub].restore(self.stored[hub].values(), self.now(hub))
        for other in others:
            self.link(hub, other)

    def crash(self, hub):
        del self.tables[hub]
        for other in self.tables:
            self.cut(hub, other)

    def link(self, one, other):
        link = next(self.ids)
        for sender, receiver in ((one, other), (other, one)):
            self.links[sender, receiver] = link, deque()
            self.tables[sender].on_link_opened(link, receiver)

    def cut(self, one, other):
        for hub, peer in ((one, other), (other, one)):
            link, _ = self.links.pop((hub, peer))
            if hub in self.tables:
                self.tables[hub].on_link_closed(link, peer, self.now(hub), timed_out=True, stopped=False)

    def connect(self, spoke, hub, after=1.0):
        self.tables[hub].on_connected(spoke, "door", after, WILL, self.now(hub))

    def run(self, seconds):
        for _ in range(round(seconds / STEP)):
            self.time += STEP
            for (sender, receiver), (link, queue) in self.rng.sample(list(self.links.items()), len(self.links)):
                for frames in self.tables[sender].frames(link, MAX_BYTES):
                    queue.extend((self.time + self.rng.choice((0, STEP)), frame) for frame in frames)
                while queue and queue[0][0] <= self.time:
                    _, frame = queue.popleft()
                    assert len(frame) <= MAX_BYTES
                    self.tables[receiver].on_sync(link, PresenceSync.read(decode(frame).detail), self.now(receiver))
            for hub, table in self.tables.items():
                if (due := table.next_deadline()) is not None and due <= self.time:
                    table.tick(self.now(hub), Surroundings(len(self.hubs), hears_anyone=True))
                while table.changes:
                    spoke, _, record, publishes_will, _ = table.changes.popleft()
                    self.stored[hub][spoke] = record
                    self.wills += [spoke] * publishes_will
                    self.offline += [spoke] * (not record.is_online)

    def views(self):
        return [set(table.online) for table in self.tables.values()]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_hubs_agree_and_only_dead_spokes_leave_one_will(seed):
    model = Model(2 + seed % 4, seed)
    rng, tables, at, dead, closed = model.rng, model.tables, {}, [], []
    for number in range(30):
        action, hub = rng.choice(("move", "die", "close", "crash", "crash", "start")), rng.choice(list(tables))
        spoke = node(number)
        model.connect(spoke, at.setdefault(spoke, hub))
        model.run(2)
        spoke = rng.choice(list(at))
        if action in ("move", "die"):
            tables[at[spoke]].on_disconnected(spoke, model.now(at.pop(spoke)), timed_out=False)
            if action == "move":
                model.run(0.5)
                model.connect(spoke, at.setdefault(spoke, hub))
            else:
                dead.append(spoke)
        elif action == "close":
            tables[at[spoke]].on_goodbye(spoke, model.now(at.pop(spoke)))
            closed.append(spoke)
        elif action == "crash" and len(tables) > 1:
            model.crash(hub)
            model.run(rng.uniform(0, 8))
            for spoke in [one for one in at if at[one] == hub]:
                del at[spoke]
                if rng.random() < 0.3:
                    dead.append(spoke)
                else:
                    model.connect(spoke, at.setdefault(spoke, rng.choice(list(tables))))
        elif down := [one for one in model.hubs if one not in tables]:
            model.start(rng.choice(down))
        model.run(rng.choice((5, 20)))
    model.run(200)
    assert sorted(model.wills) == sorted(dead)
    for hub in [one for one in model.hubs if one not in tables]:
        model.start(hub)
    model.run(100)
    assert model.views() == [set(at)] * len(model.hubs)
    assert sorted(model.wills) == sorted(dead)
    assert set(model.offline) == {*dead, *closed}


def test_one_broken_link_causes_no_will():
    model = Model(3)
    model.connect(node(1), model.hubs[1])
    model.run(2)
    model.cut(*model.hubs[:2])
    model.connect(node(2), model.hubs[1])
    model.run(200)
    assert (model.wills, model.views()) == ([], [{node(1), node(2)}] * 3)


def test_only_the_larger_side_of_a_partition_publishes_wills_and_presence_recovers():
    model = Model(3)
    spokes = {node(number) for number in range(3)}
    for number, hub in enumerate(model.hubs):
        model.connect(node(number), hub)
    model.run(2)
    crossing = [pair for pair in combinations(model.hubs, 2) if model.hubs[0] in pair]
    for pair in crossing:
        model.cut(*pair)
    model.run(100)
    for pair in crossing:
        model.link(*pair)
    model.run(12)
    assert (model.wills, model.views()) == ([node(0)], [spokes] * 3)


def test_a_goodbye_cancels_the_will_at_a_hub_that_still_has_the_old_connection():
    model = Model(2)
    for hub in model.hubs:
        model.connect(node(1), hub)
        model.run(1)
    model.tables[hub].on_goodbye(node(1), model.now(hub))
    model.run(5)
    model.tables[model.hubs[0]].on_disconnected(node(1), model.now(model.hubs[0]), timed_out=True)
    model.run(200)
    assert (model.wills, model.views()) == ([], [set(), set()])


def test_many_and_large_records_fit_the_smallest_frames():
    model = Model(2)
    hub, will = model.hubs[0], encode("state", '"' * 750).decode()
    for number in range(300):
        model.tables[hub].on_connected(node(number), "\U0001f980" * (number % 256), 1, will, model.now(hub))
    model.run(2)
    assert [len(view) for view in model.views()] == [300, 300]
