"""Randomised test of dispatcher and members: messages are late, connections break, members are killed and frozen, the
hub is killed between commits, and events fail, expire and are removed."""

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
    def __init__(self, id, concurrency, in_order):
        self.id, self.member = id, GroupMember(GroupJoin(id, "w", list(TOPICS), None, in_order, concurrency))
        self.up, self.down = deque(), deque()
        self.frozen_until = 0.0
        self.late = set()
        """The jobs that the worker had started when the hub removed it."""


class World:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.in_order, self.removes = rng.random() < 0.25, rng.random() < 0.3
        self.now = 0.0
        self.log = {topic: [] for topic in TOPICS}
        self.first = dict.fromkeys(TOPICS, 0)
        self.events, self.poison, self.may_be_lost = {}, set(), set()
        self.records, self.dead, self.answers, self.reading = {}, [], [], None
        self.begun, self.acked, self.stored = Counter(), set(), set()
        self.workers, self.joined, self.born = [], set(), 0
        self.group = ConsumerGroup("w", TOPICS, RULES, 7, in_order=self.in_order)
        self.commit()

    # The hub.

    def publish(self):
        topic, rng = self.rng.choice(TOPICS), self.rng
        begin, frames = self.end(topic), []
        expires = self.now + 1 if self.removes and rng.random() < 0.2 else 0
        for index in range(begin, begin + rng.randint(1, 6)):
            key = rng.choice([None, "x", "y", "z"])
            self.events[topic, index] = "" if self.in_order else key
            frames.append(encode(topic, [index, "é" * rng.choice([0, 0, 400])], {"key": key}))
            if rng.random() < 0.04:
                self.poison.add((topic, index))
            if expires:
                self.may_be_lost.add((topic, index))
        self.log[topic].append(run := EventRun(begin, self.now, expires, frames))
        self.group.progress.grow(
            self.group.track(topic), self.end(topic), [run], has_members=bool(self.group.dispatcher.members)
        )

    def end(self, topic):
        return sum(len(run.frames) for run in self.log[topic])

    def remove(self):
        topic = self.rng.choice(TOPICS)
        if self.removes:
            self.first[topic] = self.rng.randint(self.first[topic], self.end(topic))
            self.may_be_lost |= {(topic, index) for index in range(self.first[topic])}
            self.group.on_events_removed(topic, self.first[topic], "age")

    def read(self):
        if self.reading is None:
            return
        wanted, self.reading = self.reading, None
        index = max(wanted.start, self.first[wanted.track.topic])
        runs = [
            run._replace(start=max(index, run.start), frames=run.frames[max(0, index - run.start) :])
            for run in self.log[wanted.track.topic]
            if run.start + len(run.frames) > index
        ][:3]
        until = runs[-1].start + len(runs[-1].frames) if runs else wanted.end
        self.group.progress.on_read(wanted, runs, until, has_members=bool(self.group.dispatcher.members))

    def commit(self):
        self.dead += [
            (decode(dead.frame).type, decode(dead.frame).detail[0]) for dead in self.group.dispatcher.dead_letters
        ]
        self.group.dispatcher.dead_letters.clear()
        self.records |= orjson.loads(orjson.dumps(dict(self.group.take_changes(self.now, self.now))))
        self.records = {key: value for key, value in self.records.items() if value is not None}
        for worker, report in self.answers:
            self.stored |= {(topic, index) for topic, _, index in report.done}
            if worker in self.joined and not report.more:
                worker.down.append(GroupStatus(worker.id, report.ref, silence=RULES.session_timeout).frame())
        self.answers = []

    def restart(self):
        for worker in self.workers:
            self.cut(worker)
        ((self.group, members),) = restore(self.records, RULES, self.now, self.now)
        for topic in TOPICS:
            self.group.progress.grow(self.group.track(topic), self.end(topic))
            self.group.on_events_removed(topic, self.first[topic], "age")
        self.group.dispatcher.expect(members, self.now)
        self.answers, self.reading = [], None

    def receive(self, worker):
        if not worker.up:
            return
        type, detail, _ = decode(worker.up.popleft())
        dispatcher = self.group.dispatcher
        if type == "topic.join":
            dispatcher.join(worker.id, GroupJoin.read(detail).at_once, self.now)
            self.joined.add(worker)
        elif worker in self.joined:
            dispatcher.on_report(dispatcher.members[worker.id], report := MemberReport.read(detail), self.now)
            self.answers.append((worker, report))
        else:
            worker.down.append(GroupStatus(worker.id, code="REJOIN").frame())

    def settle(self):
        dispatcher, by_id = self.group.dispatcher, {worker.id: worker for worker in self.workers}
        for state in dispatcher.expire(self.now):
            if worker := by_id.get(state.id):
                self.joined.discard(worker)
                worker.late |= set(worker.member.running)
        for state, events in dispatcher.dispatch(self.now, self.now).items():
            assert not self.stored & {(one.id[0], one.id[2]) for one in events}, "dispatched after its stored ack"
            by_id[state.id].down.extend(work_frames(state.id, state.last_report, events, 1024))
        self.reading = self.reading or self.group.progress.next_read(wants_more=dispatcher.wants_more)

    # Members.

    def add_worker(self):
        if len(self.workers) < 3:
            self.born += 1
            self.workers.append(Worker(f"m{self.born}", 1 if self.in_order else self.rng.randint(1, 4), self.in_order))

    def cut(self, worker):
        if worker in self.joined:
            self.group.dispatcher.on_disconnected(self.group.dispatcher.members[worker.id], self.now)
        self.joined.discard(worker)
        self.answers = [answer for answer in self.answers if answer[0] is not worker]
        worker.member.on_disconnected()
        worker.up, worker.down = deque(), deque()

    def kill(self, worker):
        self.cut(worker)
        self.workers.remove(worker)

    def freeze(self, worker):
        worker.frozen_until = self.now + self.rng.uniform(0, 10)

    def act(self, worker, failing=0.1):
        member, rng = worker.member, self.rng
        if worker.frozen_until > self.now:
            return
        if not member.connected:
            worker.up.append(member.join().frame())
        for _ in range(rng.randint(0, len(worker.down))):
            type, detail, _ = decode(worker.down.popleft())
            if type == "topic.work":
                member.on_work(Work.read(detail), 4096, self.now)
            elif detail["code"]:
                worker.up.append(member.join().frame())
            else:
                member.on_status(GroupStatus.read(detail))
        for job in [job for job in member.running.values() if rng.random() < 0.6]:
            if (job.id[0], job.id[2]) in self.poison or rng.random() < failing:
                member.fail(job, "no")
            else:
                self.acked.add((job.id[0], job.id[2]))
                member.ack(job, self.now)
        while job := member.start_next(self.now):
            self.check(job)
        if report := member.take_report(self.now):
            worker.up.extend(report.frames(150))

    def check(self, job):
        topic, _, index = job.id
        assert (job.event.type, job.event.detail[0]) == (topic, index)
        assert job.redelivered or not self.begun[topic, index], "redelivered without the flag"
        self.begun[topic, index] += 1
        rivals = [
            other
            for worker in self.workers
            for other in worker.member.running.values()
            if other is not job and other.order not in worker.late
        ]
        if job.key is not None:
            assert job.key not in [other.key for other in rivals], "one key at two live members"
            for earlier in range(index):
                if self.events[topic, earlier] == job.key:
                    assert (topic, earlier) in self.acked or earlier in self.group.track(topic).settled, "out of order"

    def run(self):
        rng = self.rng
        of_hub = {
            self.publish: 6,
            self.read: 15,
            self.commit: 15,
            self.add_worker: 3,
            self.remove: 0.5,
            self.restart: 0.4,
        }
        of_one = {self.act: 50, self.receive: 70, self.cut: 0.6, self.kill: 0.4, self.freeze: 0.4}
        steps = of_hub | of_one
        for step in rng.choices(list(steps), list(steps.values()), k=1000):
            self.now += 1.5 if rng.random() < 0.015 else 0.001
            if step in of_hub:
                step()
            elif self.workers:
                step(rng.choice(self.workers))
            self.settle()
        self.add_worker()
        for _ in range(5_000):
            if not self.group.progress.waiting:
                break
            self.now += 0.02
            for worker in self.workers:
                self.act(worker, failing=0)
                while worker.up:
                    self.receive(worker)
            self.read()
            self.settle()
            self.commit()
        self.commit()


@pytest.mark.parametrize("seed", range(60))
def test_each_event_ends_acknowledged_dead_or_lost(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(dealing, "MAX_OPEN_BYTES", 2_000)
        monkeypatch.setattr(progress, "READ_AHEAD_BYTES", 1_000)
    world = World(seed)
    world.run()
    done = world.group.progress
    assert (done.waiting, done.failed) == (0, 0)
    assert len(set(world.dead)) == len(world.dead)
    missed = set(world.events) - world.acked - set(world.dead)
    assert missed <= world.may_be_lost
    assert len(missed) <= done.lost <= len(world.may_be_lost - set(world.dead))
    assert set(world.records) == {"w", "w a", "w b"}


def test_index_ranges_behave_like_a_set():
    rng = random.Random(1)
    for _ in range(300):
        ranges, plain = IndexRanges(), set()
        for _ in range(8):
            begin, low, high = (rng.randrange(30) for _ in range(3))
            ranges.add(begin, end := begin + rng.randrange(5))
            plain |= set(range(begin, end))
            assert ranges.edges == [n for n in range(40) if (n in plain) != (n - 1 in plain)]
            assert ranges.count_missing(low, high) == len(set(range(low, high)) - plain)
            assert ranges.first_missing(low) == min(set(range(low, 40)) - plain)


@pytest.mark.parametrize("seed", range(10))
def test_a_member_that_reports_nonsense_leaves_nothing_stuck(seed):
    world = World(seed)
    rng, read = world.rng, world.read

    def some():
        return [(rng.choice(TOPICS), 7, rng.randrange(world.end("a") + 2)) for _ in range(rng.randrange(3))]

    def babble():
        dispatcher = world.group.dispatcher
        if world.now < 15:
            failed = [Failure(id, rng.randrange(3), "", rng.choice([None, 0])) for id in some()]
            holds = [(id, rng.choice([None, "x", "q"])) for id in some()]
            flags = {flag: rng.random() < 0.3 for flag in ("only", "leaves", "more")}
            report = MemberReport("", 1, some()[1:], failed, holds, drains=True, **flags)
            dispatcher.on_report(dispatcher.join("babbler", 3, world.now), report, world.now)
        read()

    world.read, world.check = babble, lambda job: None
    world.run()
    assert (world.group.progress.waiting, world.group.progress.failed) == (0, 0)
