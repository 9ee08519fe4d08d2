"""Simulated runs with keyed events on many topics, retention and restores, and proof that the checker finds bugs."""

from collections import Counter
from itertools import count, islice

import pytest

from broker.hub.history.losses import Losses
from broker.hub.log.reader import LogReader
from broker.hub.store import blocks, topic_store
from broker.hub.store.consumers import Consumption
from broker.hub.topics.topics import Topics
from broker.protocol.groups.progress import GroupProgress
from broker.spoke.topics.stream import StreamSender
from tests.sim.network import NetworkProfile
from tests.sim.regression_rig import play
from tests.sim.runner import run
from tests.sim.scenario import WITH_LOG, Action, DiskSpec, HubSpec, SpokeSpec, draw
from tests.sim.shrink import find_failure

pytestmark = pytest.mark.slow

EXPECTED = {
    "order held across topics": 2_000,
    "publisher processes": 60,
    "published while disconnected": 100,
    "reconnects": 50,
    "hub starts": 25,
    "restores": 5,
    "erased by a restore": 50,
    "resent after a restore": 20,
    "unknown after a restore": 50,
    "deleted by retention": 200,
    "missed and counted": 50,
    "deleted after its ack": 100,
    "overtaken while it waited": 20,
    "rewinds": 5,
    "dead letters": 10,
    "log events read": 2_000,
    "events replayed": 500,
    "log resumed": 5,
}
"""The least that the runs of the first test must count, so that they cannot pass by doing nothing."""

_pump, _reset = StreamSender.pump, StreamSender.reset


def pump_by_topic(self, request=None):
    sent, left = [], {}
    for box in list(self._pending):
        self._pending.clear()
        self.add(box)
        sent += _pump(self)
        left |= self._pending
    self._pending.clear()
    self._pending.update(left)
    return sent if left else sent + _pump(self, request)


def each_topic_has_its_own_outbox(patch):
    patch.setattr(StreamSender, "pump", pump_by_topic)


def events_are_resent_topic_by_topic(patch):
    reconnected = set()

    def reset(self, unanswered=(), first=None):
        _reset(self, unanswered, first)
        (reconnected.add if self._unanswered else reconnected.discard)(self)

    def pump(self, request=None):
        if sent := (pump_by_topic if self in reconnected else _pump)(self, request):
            reconnected.discard(self)
        return sent

    patch.setattr(StreamSender, "reset", reset)
    patch.setattr(StreamSender, "pump", pump)


def offsets_are_assigned_topic_by_topic(patch):
    def assign(runs, head):
        numbers = count()
        return blocks.assign_offsets([one._replace(offsets=list(islice(numbers, one.events))) for one in runs], head)

    patch.setattr(topic_store, "assign_offsets", assign)


def retention_ignores_groups(patch):
    patch.setattr(Consumption, "first_needed", lambda _self, topic: topic.next)


def a_failed_job_counts_as_done(patch):
    patch.setattr(GroupProgress, "fail", lambda self, track, index, _: self.settle(track, index))


def a_group_counts_no_losses(patch):
    patch.setattr(GroupProgress, "lost", property(lambda _self: 0, lambda _self, _value: None), raising=False)


def a_log_reader_counts_no_losses(patch):
    patch.setattr(LogReader, "_lose", lambda *_: 0)


def a_restore_goes_unnoticed(patch):
    patch.setattr(Losses, "_report_loss", lambda *_, **__: None)


def a_replay_starts_after_what_is_being_resent(patch):
    record = vars(Topics)["_record_announcement"]
    patch.setattr(Topics, "_record_announcement", lambda *args: record(*args[:3], args[4], *args[4:]))


BUGS = {
    a_replay_starts_after_what_is_being_resent: ("skipped", 19),
    each_topic_has_its_own_outbox: ("order", 0),
    events_are_resent_topic_by_topic: ("order", 0),
    offsets_are_assigned_topic_by_topic: ("order", 0),
    retention_ignores_groups: ("until_acked", 0),
    a_failed_job_counts_as_done: ("skipped", 3),
    a_group_counts_no_losses: ("miscounted", 0),
    a_log_reader_counts_no_losses: ("miscounted", 40),
    a_restore_goes_unnoticed: ("false verdict", 2),
}
"""Each bug with the check that must find it, and a seed that is known to show it."""


@pytest.mark.timeout(300)
def test_keys_keep_their_order_and_nothing_is_lost_silently():
    counts = sum((Counter(run(WITH_LOG + seed).counts()) for seed in range(8, 20)), Counter())
    assert {what: counts[what] for what, least in EXPECTED.items() if counts[what] < least} == {}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("plant", BUGS)
@pytest.mark.extended
def test_a_planted_bug_is_found(plant, monkeypatch):
    plant(monkeypatch)
    check, first = BUGS[plant]
    failures = (find_failure(draw(WITH_LOG + seed)) for seed in range(first, first + 40))
    assert any(str(failure).startswith(f"Failure: {check}: ") for failure in failures)


def test_a_log_reader_is_not_owed_lost_events_that_a_restore_brings_back():
    retention = (("t.logs.>", {"events": 2}), ("t.jobs.>", True))
    result = play(
        WITH_LOG,
        [SpokeSpec(name="s1"), SpokeSpec(name="s3"), SpokeSpec(name="s6")],
        [
            Action(1.0, "publish_keyed", "s6", (1, 1)),
            Action(1.5, "crash", "s3", (4.0, 0.1, True)),
            Action(2.0, "publish_keyed", "s6", (2, 1)),
            Action(2.5, "back_up", "h1", ()),
            Action(3.0, "publish_keyed", "s6", (2, 1)),
            Action(4.0, "depart", "s6", ()),
            Action(7.0, "restore", "h1", (0.1, 0.1)),
        ],
        NetworkProfile(),
        HubSpec(disk=DiskSpec(seconds=0.001, fails=0.0, retention=retention)),
        length=8.0,
    )
    assert result.counts()["lost and then restored"] == 2


def test_a_replay_keeps_its_order_when_a_publisher_returns_with_new_events():
    run(3_040_537)


def test_a_publisher_that_is_due_a_notice_during_a_rewind_resends_in_order():
    assert run(3_054_504).counts()["rewinds"]
