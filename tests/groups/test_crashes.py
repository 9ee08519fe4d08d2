"""A job that ends its worker fails alone. The hub's dispatcher and its members run here in virtual time."""

import orjson
import pytest

from broker.protocol.codec import decode, encode
from broker.protocol.groups.dispatcher import GroupRules
from broker.protocol.groups.group import ConsumerGroup, TopicBounds, restore
from broker.protocol.groups.member import BATCHING_PAUSE, MAX_ACK_DELAY, GroupMember
from broker.protocol.groups.messages import GroupJoin, GroupStatus, Work
from broker.protocol.groups.records import TopicLog, by_group, unfold
from broker.protocol.groups.tracks import EventRun, Location


class Group:
    """A consumer group with one worker at a time. Messages arrive immediately."""

    def __init__(self, details, *, attempts=5, concurrency=8):
        self.rules, self.concurrency = GroupRules(max_attempts=attempts, delay=0.01, grace=1.0), concurrency
        self.frames = [encode("jobs", detail) for detail in details]
        self.consumer_group = ConsumerGroup("w", ["jobs"], self.rules, 1, in_order=False)
        self.bounds = TopicBounds("jobs", 0, 0, len(self.frames), len(self.frames) - 1, "")
        self.consumer_group.start_topic(self.bounds, 0)
        self.consumer_group.progress.reread()
        self.now, self.workers, self.reports = 0.0, 0, 0
        self.records, self.dead = {}, []
        self.start_worker()

    def start_worker(self):
        self.workers += 1
        self.member = GroupMember(GroupJoin(f"m{self.workers}", "w", ["jobs"], at_once=self.concurrency))
        self.state = self.consumer_group.dispatcher.join(self.member.join().member, self.concurrency, self.now)

    def crash(self, *, restart_hub=False):
        self.consumer_group.dispatcher.on_disconnected(self.state, self.now)
        self.now += self.rules.grace
        self.consumer_group.dispatcher.expire(self.now)
        self.commit()
        if restart_hub:
            records, topics = by_group(self.records)["w"], {"jobs": self.bounds}
            cursor = records[">"]["offset"]  # offsets equal indexes here
            unfolded = unfold(records, {"jobs": TopicLog(0, len(self.frames), Location(cursor, cursor), "", ())})
            self.consumer_group = restore("w", unfolded, topics, len(self.frames), self.rules, self.now, self.now)
            self.consumer_group.replace_records(records)
        self.now += 10  # past the retry delay
        self.start_worker()

    def commit(self):
        self.dead += [decode(dead.frame).detail for dead in self.consumer_group.dispatcher.dead_letters]
        self.consumer_group.dispatcher.dead_letters.clear()
        self.records |= orjson.loads(orjson.dumps(dict(self.consumer_group.take_changes(self.now, self.now))))
        self.records = {key: value for key, value in self.records.items() if value is not None}

    def exchange(self):
        """Deliver what is due in both directions, and return the jobs that the worker runs then."""
        dispatcher, progress = self.consumer_group.dispatcher, self.consumer_group.progress
        if (report := self.member.take_report(self.now)) is not None:
            self.reports += 1
            dispatcher.on_report(self.state, report, self.now)
            self.member.on_status(GroupStatus(self.state.id, report.ref))
        if (wanted := progress.next_read()) is not None:
            run = EventRun(0, 0.0, 0.0, self.frames, range(len(self.frames)))
            progress.on_read(wanted, [(wanted.tracks[0], run)], len(self.frames))
        for events in dispatcher.dispatch(self.now, self.now).values():
            self.member.on_work(Work(self.state.id, self.state.last_report, events), 4096, self.now)
        self.commit()
        while self.member.start_next(self.now):
            pass
        return list(self.member.running.values())

    def finish(self, job, seconds):
        self.now += seconds
        self.member.ack(job, self.now)


@pytest.mark.parametrize("restart_hub", [False, True])
@pytest.mark.parametrize("attempts", [1, 2, 5])
@pytest.mark.parametrize(("concurrency", "seconds"), [(8, 0.1), (8, 0.0001), (1, 0.0001)])
def test_only_the_jobs_that_crash_their_worker_become_dead_letters(concurrency, seconds, attempts, restart_hub):
    poison, done = [3, 20, 21, 50], set()
    group = Group(range(60), attempts=attempts, concurrency=concurrency)
    for _ in range(1_000):
        jobs = group.exchange()
        if any(job.event.detail in poison for job in jobs):
            group.crash(restart_hub=restart_hub)
        elif jobs:
            done.add(jobs[0].event.detail)
            group.finish(jobs[0], seconds)
        else:
            group.now += 0.1
    assert (sorted(group.dead), done) == (poison, set(range(60)) - set(poison))


def test_after_one_crash_a_worker_retries_one_suspect_at_a_time_beside_new_jobs():
    group = Group(range(30))
    group.exchange()
    group.crash()
    assert sorted(job.failed_attempts for job in group.exchange()) == [0] * 7 + [1]


def run_quick_jobs(group, count):
    """Return the number of reports that they took."""
    before = group.reports
    for _ in range(count):
        group.finish(group.exchange()[0], MAX_ACK_DELAY / 50)
    return group.reports - before


def start_batch(group):
    """Run quick jobs until an acknowledgement is held back."""
    run_quick_jobs(group, 100)
    while run_quick_jobs(group, 1) or group.member.next_due() <= group.now:
        pass


def test_quick_jobs_share_reports():
    assert run_quick_jobs(Group(range(2_000), concurrency=1), 1_000) < 100


def test_a_member_whose_hub_is_slow_asks_for_more_only_at_half_and_at_the_end():
    group = Group(range(2_000), concurrency=1)
    run_quick_jobs(group, 100)
    group.member.request_report()
    member, (job,), reports = group.member, group.exchange(), []
    while job is not None:
        group.finish(job, MAX_ACK_DELAY / 10_000)
        reports += filter(None, [member.take_report(group.now)])
        job = member.start_next(group.now)
    half, rest = (len(report.done) for report in reports)
    assert 50 < rest <= half <= rest + 1


def test_a_batch_does_not_wait_for_a_slow_job():
    group = Group(range(2_000), concurrency=1)
    start_batch(group)
    (slow,) = group.exchange()
    group.now += MAX_ACK_DELAY
    group.exchange()
    assert group.consumer_group.progress.waiting == 2_000 - slow.event.detail


def test_jobs_that_are_not_quick_are_acknowledged_before_the_next_begins():
    group = Group(range(100), concurrency=1)
    for number in range(50):
        (job,) = group.exchange()
        assert group.consumer_group.progress.waiting == 100 - number
        group.finish(job, 2 * MAX_ACK_DELAY)


def test_batching_pauses_after_a_handler_has_blocked_the_event_loop():
    group = Group(range(2_000), concurrency=1)
    start_batch(group)
    group.finish(group.exchange()[0], 0.5)
    assert run_quick_jobs(group, 100) == 100
    group.now += BATCHING_PAUSE
    assert run_quick_jobs(group, 500) < 100
