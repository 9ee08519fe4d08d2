"""Dealer and members in random worlds: messages are late, connections break, members are killed and frozen, the hub
is killed between commits, events fail, expire and are removed."""

import random
from collections import Counter, deque

import orjson
import pytest

from broker.protocol.codec import decode, encode
from broker.protocol.groups import dispatcher as dealing
from broker.protocol.groups import progress
from broker.protocol.groups.dispatcher import GroupRules
from broker.protocol.groups.group import ConsumerGroup, restore
from broker.protocol.groups.member import GroupMember
from broker.protocol.groups.messages import Failure, GroupJoin, GroupStatus, MemberReport, Work, work_frames
from broker.protocol.groups.progress import EventRun, IndexRanges

RULES = GroupRules(max_attempts=3, delay=0.1, session_timeout=6.0, grace=2.0)
TOPICS = ("a", "b")


class Worker:
    def __init__(self, id, at_once, in_order):
        self.id, self.member = id, GroupMember(GroupJoin(id, "w", list(TOPICS), None, in_order, at_once))
        self.up, self.down = deque(), deque()
        self.frozen_until = 0.0
        self.late = set()
        """Jobs that it had begun when the hub took it for lost."""


class World:
    def __init__(self, seed):
        self.chance = chance = random.Random(seed)
        self.in_order, self.removes = chance.random() < 0.25, chance.random() < 0.3
        self.now = 0.0
        self.log = {topic: [] for topic in TOPICS}
        self.first = dict.fromkeys(TOPICS, 0)
        self.events, self.poison, self.mortal = {}, set(), set()
        self.records, self.dead, self.answers, self.reading = {}, [], [], None
        self.begun, self.handled, self.stored = Counter(), set(), set()
        self.workers, self.joined, self.born = [], set(), 0
        self.name = ConsumerGroup("w", TOPICS, RULES, 7, in_order=self.in_order)
        self.commit()

    # The hub.

    def publish(self):
        topic, chance = self.chance.choice(TOPICS), self.chance
        begin, frames = self.end(topic), []
        expires = self.now + 1 if self.removes and chance.random() < 0.2 else 0
        for place in range(begin, begin + chance.randint(1, 6)):
            key = chance.choice([None, "x", "y", "z"])
            self.events[topic, place] = "" if self.in_order else key
            frames.append(encode(topic, [place, "é" * chance.choice([0, 0, 400])], {"key": key}))
            if chance.random() < 0.04:
                self.poison.add((topic, place))
            if expires:
                self.mortal.add((topic, place))
        self.log[topic].append(run := EventRun(begin, self.now, expires, frames))
        self.name.progress.grow(
            self.name.track(topic), self.end(topic), [run], has_members=bool(self.name.dispatcher.members)
        )

    def end(self, topic):
        return sum(len(run.frames) for run in self.log[topic])

    def remove(self):
        topic = self.chance.choice(TOPICS)
        if self.removes:
            self.first[topic] = self.chance.randint(self.first[topic], self.end(topic))
            self.mortal |= {(topic, place) for place in range(self.first[topic])}
            self.name.on_events_removed(topic, self.first[topic], "age")

    def read(self):
        if self.reading is None:
            return
        wanted, self.reading = self.reading, None
        place = max(wanted.start, self.first[wanted.track.topic])
        runs = [
            run._replace(start=max(place, run.start), frames=run.frames[max(0, place - run.start) :])
            for run in self.log[wanted.track.topic]
            if run.start + len(run.frames) > place
        ][:3]
        until = runs[-1].start + len(runs[-1].frames) if runs else wanted.end
        self.name.progress.on_read(wanted, runs, until, has_members=bool(self.name.dispatcher.members))

    def commit(self):
        self.dead += [
            (decode(dead.frame).type, decode(dead.frame).detail[0]) for dead in self.name.dispatcher.dead_letters
        ]
        self.name.dispatcher.dead_letters.clear()
        self.records |= orjson.loads(orjson.dumps(dict(self.name.take_changes(self.now, self.now))))
        self.records = {key: value for key, value in self.records.items() if value is not None}
        for worker, report in self.answers:
            self.stored |= {(topic, place) for topic, _, place in report.done}
            if worker in self.joined and not report.more:
                worker.down.append(GroupStatus(worker.id, report.ref, silence=RULES.session_timeout).frame())
        self.answers = []

    def restart(self):
        for worker in self.workers:
            self.cut(worker)
        ((self.name, members),) = restore(self.records, RULES, self.now, self.now)
        for topic in TOPICS:
            self.name.progress.grow(self.name.track(topic), self.end(topic))
            self.name.on_events_removed(topic, self.first[topic], "age")
        self.name.dispatcher.expect(members, self.now)
        self.answers, self.reading = [], None

    def hear(self, worker):
        if not worker.up:
            return
        type, detail, _ = decode(worker.up.popleft())
        dealer = self.name.dispatcher
        if type == "topic.join":
            dealer.join(worker.id, GroupJoin.read(detail).at_once, self.now)
            self.joined.add(worker)
        elif worker in self.joined:
            dealer.on_report(dealer.members[worker.id], report := MemberReport.read(detail), self.now)
            self.answers.append((worker, report))
        else:
            worker.down.append(GroupStatus(worker.id, code="REJOIN").frame())

    def settle(self):
        dealer, by_id = self.name.dispatcher, {worker.id: worker for worker in self.workers}
        for seat in dealer.expire(self.now):
            if worker := by_id.get(seat.id):
                self.joined.discard(worker)
                worker.late |= set(worker.member.running)
        for seat, events in dealer.dispatch(self.now, self.now).items():
            assert not self.stored & {(one.id[0], one.id[2]) for one in events}, "dealt after it was stored as handled"
            by_id[seat.id].down.extend(work_frames(seat.id, seat.last_report, events, 1024))
        self.reading = self.reading or self.name.progress.next_read(wants_more=dealer.wants_more)

    # Members.

    def hire(self):
        if len(self.workers) < 3:
            self.born += 1
            self.workers.append(
                Worker(f"m{self.born}", 1 if self.in_order else self.chance.randint(1, 4), self.in_order)
            )

    def cut(self, worker):
        if worker in self.joined:
            self.name.dispatcher.on_disconnected(self.name.dispatcher.members[worker.id], self.now)
        self.joined.discard(worker)
        self.answers = [answer for answer in self.answers if answer[0] is not worker]
        worker.member.on_disconnected()
        worker.up, worker.down = deque(), deque()

    def kill(self, worker):
        self.cut(worker)
        self.workers.remove(worker)

    def freeze(self, worker):
        worker.frozen_until = self.now + self.chance.uniform(0, 10)

    def act(self, worker, failing=0.1):
        member, chance = worker.member, self.chance
        if worker.frozen_until > self.now:
            return
        if not member.connected:
            worker.up.append(member.join().frame())
        for _ in range(chance.randint(0, len(worker.down))):
            type, detail, _ = decode(worker.down.popleft())
            if type == "topic.work":
                member.on_work(Work.read(detail), 4096, self.now)
            elif detail["code"]:
                worker.up.append(member.join().frame())
            else:
                member.on_status(GroupStatus.read(detail))
        for job in [job for job in member.running.values() if chance.random() < 0.6]:
            if (job.id[0], job.id[2]) in self.poison or chance.random() < failing:
                member.fail(job, "no")
            else:
                self.handled.add((job.id[0], job.id[2]))
                member.ack(job, self.now)
        while job := member.start_next(self.now):
            self.check(job)
        if report := member.take_report(self.now):
            worker.up.extend(report.frames(150))

    def check(self, job):
        topic, _, place = job.id
        assert (job.event.type, job.event.detail[0]) == (topic, place)
        assert job.redelivered or not self.begun[topic, place], "it comes again and does not say so"
        self.begun[topic, place] += 1
        rivals = [
            other
            for worker in self.workers
            for other in worker.member.running.values()
            if other is not job and other.order not in worker.late
        ]
        if job.key is not None:
            assert job.key not in [other.key for other in rivals], "one key at two members that are heard"
            for earlier in range(place):
                if self.events[topic, earlier] == job.key:
                    assert (topic, earlier) in self.handled or earlier in self.name.track(topic).settled, "out of order"

    def run(self):
        chance = self.chance
        of_hub = {self.publish: 6, self.read: 15, self.commit: 15, self.hire: 3, self.remove: 0.5, self.restart: 0.4}
        of_one = {self.act: 50, self.hear: 70, self.cut: 0.6, self.kill: 0.4, self.freeze: 0.4}
        steps = of_hub | of_one
        for step in chance.choices(list(steps), list(steps.values()), k=1000):
            self.now += 1.5 if chance.random() < 0.015 else 0.001
            if step in of_hub:
                step()
            elif self.workers:
                step(chance.choice(self.workers))
            self.settle()
        self.hire()
        for _ in range(5_000):
            if not self.name.progress.waiting:
                break
            self.now += 0.02
            for worker in self.workers:
                self.act(worker, failing=0)
                while worker.up:
                    self.hear(worker)
            self.read()
            self.settle()
            self.commit()
        self.commit()


@pytest.mark.parametrize("seed", range(60))
def test_each_event_ends_handled_dead_or_lost(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(dealing, "MAX_OPEN_BYTES", 2_000)
        monkeypatch.setattr(progress, "READ_AHEAD_BYTES", 1_000)
    world = World(seed)
    world.run()
    done = world.name.progress
    assert (done.waiting, done.failed) == (0, 0)
    assert len(set(world.dead)) == len(world.dead)
    missed = set(world.events) - world.handled - set(world.dead)
    assert missed <= world.mortal
    assert len(missed) <= done.lost <= len(world.mortal - set(world.dead))
    assert set(world.records) == {"w", "w a", "w b"}


def test_places_are_a_set():
    chance = random.Random(1)
    for _ in range(300):
        places, plain = IndexRanges(), set()
        for _ in range(8):
            begin, low, high = (chance.randrange(30) for _ in range(3))
            places.add(begin, end := begin + chance.randrange(5))
            plain |= set(range(begin, end))
            assert places.edges == [n for n in range(40) if (n in plain) != (n - 1 in plain)]
            assert places.count_missing(low, high) == len(set(range(low, high)) - plain)
            assert places.first_missing(low) == min(set(range(low, 40)) - plain)


@pytest.mark.parametrize("seed", range(10))
def test_a_member_that_reports_nonsense_leaves_nothing_stuck(seed):
    world = World(seed)
    chance, read = world.chance, world.read

    def some():
        return [(chance.choice(TOPICS), 7, chance.randrange(world.end("a") + 2)) for _ in range(chance.randrange(3))]

    def babble():
        dealer = world.name.dispatcher
        if world.now < 15:
            failed = [Failure(id, chance.randrange(3), "", chance.choice([None, 0])) for id in some()]
            holds = [(id, chance.choice([None, "x", "q"])) for id in some()]
            flags = {flag: chance.random() < 0.3 for flag in ("only", "leaves", "more")}
            report = MemberReport("", 1, some()[1:], failed, holds, drains=True, **flags)
            dealer.on_report(dealer.join("babbler", 3, world.now), report, world.now)
        read()

    world.read, world.check = babble, lambda job: None
    world.run()
    assert (world.name.progress.waiting, world.name.progress.failed) == (0, 0)
