"""Randomised test of a group's progress, dispatcher and members on a log of several topics: messages are late,
connections break, members are killed and frozen, the hub is killed between commits, patterns change, topics are deleted
and return, and events fail, expire, are removed and are damaged."""

import random
from collections import Counter, deque

import orjson
import pytest

from broker.hub.groups.log import locate, unfold_all
from broker.hub.store import BLOCK_OFFSETS, StoredRun, TopicRow, WriteBatch
from broker.hub.store.blocks import assign_offsets, in_log_order
from broker.hub.store.memory import MemoryStore
from broker.protocol.codec import decode, encode
from broker.protocol.groups import cursor, progress
from broker.protocol.groups import dispatcher as dealing
from broker.protocol.groups.dispatcher import GroupRules
from broker.protocol.groups.group import ConsumerGroup, TopicBounds, restore
from broker.protocol.groups.member import GroupMember
from broker.protocol.groups.messages import Failure, GroupJoin, GroupStatus, MemberReport, Work, work_frames
from broker.protocol.groups.records import Deleted, by_group
from broker.protocol.groups.tracks import EventRun, IndexRanges

RULES = GroupRules(max_attempts=3, delay=0.1, session_timeout=6.0, grace=2.0)
TOPICS = ("a", "b", "c", "d")
LATE, OTHER = "late", "other"
"""A topic that the group adds to its patterns at some time, and one that it never consumes."""


class Log:
    """A store whose changes are durable immediately. The payload of each event begins with its serial number."""

    def __init__(self):
        self.store, self.rows, self.head, self.count = MemoryStore(), {}, 0, 0
        self.deleted = Counter()
        self.missing = set()
        """The rows that reads leave out, by their last offset."""

    def append(self, events, now, expires):
        """Commit events, given as (topic, frame), and return their rows."""
        runs = []
        for topic in dict.fromkeys(topic for topic, _ in events):
            row = self.rows.setdefault(topic, TopicRow(created_offset=self.head))
            arrivals = [at for at, (name, _) in enumerate(events) if name == topic]
            frames = [events[at][1] for at in arrivals]
            size = sum(map(len, frames))
            runs.append(
                StoredRun(topic, row.next, "", "", row.next, len(frames), size, 0, now, expires, frames, arrivals)
            )
        runs, self.head = assign_offsets(runs, self.head)
        for run in runs:
            self.rows[run.topic] = self.rows[run.topic]._replace(next=run.end, last_offset=run.offsets[-1])
        self.store.write(WriteBatch(topics=dict(self.rows), runs=runs))
        return runs

    def trim(self, topic, first):
        self.rows[topic] = self.rows[topic]._replace(first=first, removal_reason="age")
        self.store.write(WriteBatch(cuts={topic: first}))

    def delete(self, topic):
        self.store.write(WriteBatch(deleted={topic}))
        self.deleted[topic] += self.rows[topic].next
        del self.rows[topic]

    def bounds(self, topic):
        row = self.rows[topic]
        return TopicBounds(topic, row.created_offset, row.first, row.next, row.last_offset, row.removal_reason)

    def rows_from(self, topics, offset):
        found = {}
        for run in self.read_log(topics, offset, self.head, 10**9).runs:
            found.setdefault(run.topic, run)
        return found

    def read_log(self, topics, start, end, max_bytes):
        page = self.store.read_log(topics, start, end, max_bytes)
        return page._replace(runs=[run for run in page.runs if run.offsets[-1] not in self.missing])


def event_runs(group, rows):
    for row, begin, end in in_log_order(rows):
        run = EventRun(row.start + begin, row.at, row.expires, row.frames[begin:end], row.offsets[begin:end])
        yield group.progress.tracks[row.topic], run


def settled_events(group):
    return {topic: track.settled.edges for topic, track in group.progress.tracks.items() if track.settled.edges}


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
        self.log = Log()
        self.events, self.poison, self.may_be_lost = {}, set(), set()
        """Each event that the group must process, by serial number, as (key, topic, offset of its creation, index)."""
        self.unordered, self.sent = set(), set()
        self.records, self.dead, self.answers, self.reading = {}, [], [], None
        self.begun, self.acked, self.stored = Counter(), set(), set()
        self.workers, self.joined, self.born = [], set(), 0
        self.group = ConsumerGroup("w", TOPICS, RULES, 7, in_order=self.in_order)
        self.commit()

    # The hub.

    def publish(self):
        rng, log, events, ends = self.rng, self.log, [], Counter()
        expires = self.now + 1 if self.removes and rng.random() < 0.2 else 0
        for topic in rng.choices(rng.sample([*TOPICS, LATE, OTHER], rng.randint(1, 3)), k=rng.randint(1, 8)):
            key, row, log.count = rng.choice([None, "x", "y", "z"]), log.rows.get(topic), log.count + 1
            events.append((topic, encode(topic, [log.count, "é" * rng.choice([0, 0, 400])], {"key": key})))
            where = (row.created_offset, row.next + ends[topic]) if row else (log.head, ends[topic])
            ends[topic] += 1
            if topic != OTHER:
                self.events[log.count] = "" if self.in_order else key, topic, *where
            if rng.random() < 0.04:
                self.poison.add(log.count)
            if expires:
                self.may_be_lost.add(log.count)
        group = self.group
        rows = [row for row in log.append(events, self.now, expires) if group.consumes(row.topic)]
        for row in rows:
            group.track(row.topic, log.rows[row.topic].created_offset)
        buffer = bool(group.dispatcher.members) and group.progress.can_buffer
        group.progress.on_stored(event_runs(group, rows), buffer=buffer)

    def endanger(self, topic, begin, end):
        where = topic, self.log.rows[topic].created_offset
        found = {n for n, event in self.events.items() if event[1:3] == where and begin <= event[3] < end}
        self.may_be_lost |= found
        return found

    def remove(self):
        topic = self.rng.choice(TOPICS)
        if self.removes and (row := self.log.rows.get(topic)):
            self.log.trim(topic, first := self.rng.randint(row.first, row.next))
            self.endanger(topic, 0, first)
            self.group.on_events_removed(self.group.progress.tracks[topic], first, "age")

    def damage(self):
        """Make a row disappear that the group has not read."""
        topic = self.rng.choice(TOPICS)
        if self.removes and (track := self.group.progress.tracks.get(topic)):
            runs = [
                run for run in self.log.store.read(topic, 0, 10**9) if run.start >= max(track.dispatched, track.listed)
            ]
            for run in self.rng.sample(runs, min(len(runs), 1)):
                self.log.missing.add(run.offsets[-1])
                self.unordered |= self.endanger(topic, run.start, run.end)

    def delete(self):
        topic = self.rng.choice(TOPICS)
        if not self.removes or topic not in self.log.rows:
            return
        self.endanger(topic, 0, self.log.rows[topic].next)
        self.log.delete(topic)
        self.reading = None
        if self.rng.random() < 0.5:
            self.group.drop_topic(self.group.progress.tracks[topic])
        else:
            self.restart()
        self.commit()

    def widen(self):
        if LATE not in self.group.patterns:
            self.group.patterns = [*self.group.patterns, LATE]
            if LATE in self.log.rows:
                self.group.join_topic(self.log.bounds(LATE), 0)
            self.unordered |= {n for n, event in self.events.items() if event[1] == LATE}
            self.group.progress.reread()
            self.commit()

    def read(self):
        request, self.reading, log, done = self.reading, None, self.log, self.group.progress
        if (again := self.group.dispatcher.next_reread()) is not None:
            page = log.read_log(again.topics, again.offset, log.head, 1_000)
            self.group.dispatcher.on_reread(again, [(run.topic, run.start, run.frames) for run in page.runs], page.end)
        if isinstance(request, dict):
            rows = log.store.rows_at({track.topic: index for track, index in request.items()}, None)
            done.on_found(request, {one: locate(rows[one.topic], at) for one, at in request.items() if rows[one.topic]})
        elif request:
            request, head = request
            page = log.read_log({track.topic for track in request.tracks}, request.start, head, request.max_bytes)
            firsts = ((run, max(log.rows[run.topic].first, run.index_at(request.start))) for run in page.runs)
            rows = [run.from_index(first) for run, first in firsts if first < run.end]
            done.on_read(request, event_runs(self.group, rows), page.end)

    def commit(self):
        self.group.deleted = 0, sum(self.log.deleted[topic] for topic in self.group.patterns)
        self.dead += [decode(dead.frame).detail[0] for dead in self.group.dispatcher.dead_letters]
        self.group.dispatcher.dead_letters.clear()
        self.records |= orjson.loads(orjson.dumps(dict(self.group.take_changes(self.now, self.now))))
        self.records = {key: value for key, value in self.records.items() if value is not None}
        for worker, report in self.answers:
            self.stored |= {id for id in report.done if id in self.sent}
            if worker in self.joined and not report.more:
                worker.down.append(GroupStatus(worker.id, report.ref, silence=RULES.session_timeout).frame())
        self.answers = []
        if self.rng.random() < 0.2:
            self.check_records()

    def check_records(self):
        """Check that the stored records give the group's progress back, apart from losses that it has yet to see."""
        live, loaded = self.group.progress, self.load().progress
        # A settled event of the window is unsettled again if its row is damaged.
        assert loaded.waiting + loaded.lost >= live.waiting + live.lost
        assert loaded.waiting + loaded.lost == live.waiting + live.lost or self.log.missing
        if not self.log.missing and all(
            track.settled.first_missing(0) >= track.first for track in live.tracks.values()
        ):
            assert (settled_events(self.load()), loaded.lost) == (settled_events(self.group), live.lost)
            assert all(track.generation == live.tracks[topic].generation for topic, track in loaded.tracks.items())

    def load(self):
        stored = by_group(self.records)
        records = dict(stored["w"])
        topics = {topic: self.log.bounds(topic) for topic in records[""]["patterns"] if topic in self.log.rows}
        unfolded = unfold_all({"w": records}, self.log.rows, Deleted(0, self.log.deleted), self.log)["w"]
        group = restore("w", unfolded, topics, self.log.head, RULES, self.now, self.now)
        group.replace_records(stored["w"])
        return group

    def restart(self):
        for worker in self.workers:
            self.cut(worker)
        self.group = self.load()
        if self.records["w"]["members"]:
            self.group.mark_all_dispatched()
        self.group.dispatcher.expect(self.records["w"]["members"], self.now)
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
            self.sent |= {one.id for one in events}
            assert not self.stored & {one.id for one in events}, "dispatched after its stored ack"
            by_id[state.id].down.extend(work_frames(state.id, state.last_report, events, 1024))
        if self.reading is None and (done := self.group.progress).must_search:
            self.reading = done.next_search()
        elif self.reading is None and dispatcher.members and (request := done.next_read()):
            self.reading = request, self.log.head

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
            if job.event.detail[0] in self.poison or rng.random() < failing:
                member.fail(job, "no")
            else:
                self.acked.add(job.event.detail[0])
                member.ack(job, self.now)
        while job := member.start_next(self.now):
            self.check(job)
        if report := member.take_report(self.now):
            worker.up.extend(report.frames(150))

    def check(self, job):
        number = job.event.detail[0]
        assert job.id[::2] == self.events[number][1::2]
        assert job.redelivered or not self.begun[number], "redelivered without the flag"
        self.begun[number] += 1
        rivals = [
            other
            for worker in self.workers
            for other in worker.member.running.values()
            if other is not job and other.order not in worker.late
        ]
        if job.key is not None:
            assert job.key not in [other.key for other in rivals], "one key at two live members"
            for earlier, (key, *where) in self.events.items():
                if earlier < number and key == job.key and earlier not in self.acked:
                    assert earlier in self.unordered or self.is_over(*where), "out of order"

    def is_over(self, topic, created, index):
        """Return whether the group has settled an event, or does not consume its topic."""
        track = self.group.progress.tracks.get(topic)
        return track is None or track.created != created or index in track.settled

    def run(self):
        rng = self.rng
        of_hub = {
            self.publish: 6,
            self.read: 15,
            self.commit: 15,
            self.add_worker: 3,
            self.remove: 0.5,
            self.damage: 0.2,
            self.delete: 0.2,
            self.widen: 0.2,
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
        self.widen()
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


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(58), 98, 148])
def test_each_event_ends_acknowledged_dead_or_lost(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(dealing, "MAX_OPEN_BYTES", 2_000)
        monkeypatch.setattr(progress, "MAX_BUFFERED_BYTES", 1_000)
        monkeypatch.setattr(progress, "PAGE_BYTES", 1_000)
    if seed % 4 < 2:
        monkeypatch.setattr(dealing, "OPEN_AT_ONCE", 2)
    if seed % 3 == 0:
        monkeypatch.setattr(cursor, "MAX_WINDOW_EVENTS", 10)
    world = World(seed)
    world.run()
    done = world.group.progress
    assert (done.waiting, done.failed) == (0, 0)
    assert len(set(world.dead)) == len(world.dead)
    missed = set(world.events) - world.acked - set(world.dead)
    assert missed <= world.may_be_lost
    assert len(missed) <= done.lost <= len(world.may_be_lost & set(world.events) - set(world.dead))
    assert set(world.records) == {"w", "w >"}


def test_a_commit_writes_the_same_for_one_topic_and_for_many():
    def commits(topics):
        log, group = Log(), ConsumerGroup("w", ["*"], RULES, 7, in_order=False)
        rows = log.append([(f"t{n % topics}", b"{}") for n in range(4 * BLOCK_OFFSETS)], 1.0, 0)
        for row in rows:
            group.track(row.topic, 0)
        group.progress.on_stored(event_runs(group, rows), buffer=True)
        taken = group.progress.take_runs(4 * BLOCK_OFFSETS)
        events = [(track, index) for track, run in taken for index in range(run.start, run.start + len(run.frames))]
        for begin in (300, 100, 700, 0):
            group.progress.settle_all(events[begin : begin + 100])
            yield dict(group.take_changes(0.0, 0.0))

    for one, many in zip(commits(1), commits(1_000), strict=True):
        assert one.keys() == many.keys() <= {"w", "w >"}
        assert len(many["w >"]["window"]) <= 6


def test_index_ranges_behave_like_a_set():
    rng = random.Random(1)
    for _ in range(300):
        ranges, plain = IndexRanges(), set()
        for _ in range(8):
            begin, low, high = (rng.randrange(30) for _ in range(3))
            span = range(begin, begin + rng.randrange(5))
            change, mirror = rng.choice([(ranges.add, plain.update)] * 2 + [(ranges.remove, plain.difference_update)])
            change(span.start, span.stop)
            mirror(span)
            assert ranges.insert(high) == (high not in plain)
            plain.add(high)
            assert ranges.edges == [n for n in range(40) if (n in plain) != (n - 1 in plain)]
            assert ranges.count_missing(low, high) == len(set(range(low, high)) - plain)
            assert ranges.first_missing(low) == min(set(range(low, 40)) - plain)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_member_that_reports_nonsense_leaves_nothing_stuck(seed):
    world = World(seed)
    rng, read = world.rng, world.read

    def some():
        return [
            (
                topic := rng.choice(TOPICS),
                7 + world.log.rows.get(topic, TopicRow()).created_offset,
                rng.randrange(world.log.count // 5 + 2),
            )
            for _ in range(rng.randrange(3))
        ]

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
