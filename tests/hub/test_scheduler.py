"""When parts get their turn, and the alarm behind it."""

from __future__ import annotations

import pytest

from broker.config import HubConfig
from broker.hub.component import RETRY_DELAY, Component, Scheduler
from broker.protocol.codec import encode
from broker.runtime.clock import Alarm
from tests.clock import ManualClock
from tests.fuzz.endpoint import FakeEndpoint
from tests.fuzz.hub import router_on


class RecordingComponent(Component):
    def __init__(self, name, notes, due=None):
        self.name, self.notes, self.due, self.fails = name, notes, due, None

    def tick(self, now):
        self._note("tick")
        self.due = None

    def flush(self, now):
        self._note("settle")
        return self.due

    def _note(self, what):
        if self.fails == what:
            self.fails = None
            raise RuntimeError("a bug")
        self.notes.append(f"{what} {self.name}")


def make_scheduler():
    clock, notes = ManualClock(), []
    return clock, notes, Scheduler(clock, lambda: notes.append("flush"))


def test_an_alarm_rings_once_at_the_earliest_of_its_times():
    clock, rung = ManualClock(), []
    alarm = Alarm(clock, lambda: rung.append(clock.now))
    for due in (1_003, 1_002, None, 1_004):
        alarm.set(due)
    assert len(clock.timers) == 1
    for _ in range(5):
        clock.advance(1)
    assert rung == [1_002]


def test_an_alarm_is_set_again_from_its_ring_and_can_be_cancelled():
    clock = ManualClock()
    alarm = Alarm(clock, lambda: alarm.set(clock.now + 5))
    alarm.set(0.0)
    clock.advance()
    assert list(clock.timers.values()) == [alarm.due] == [1_005]
    alarm.cancel()
    assert not clock.timers
    alarm.set(1_009)
    assert alarm.due == 1_009


def test_parts_that_are_touched_outside_a_batch_settle_soon_once_each_and_the_last_first():
    clock, notes, agenda = make_scheduler()
    a, b = RecordingComponent("a", notes), RecordingComponent("b", notes)
    for part in (a, b, a):
        agenda.schedule_flush(part)
    clock.advance()
    assert notes == ["settle a", "settle b", "flush"]


def test_only_the_part_whose_time_has_come_ticks_and_none_after_the_end():
    clock, notes, agenda = make_scheduler()
    late = RecordingComponent("b", notes, 1_002)
    agenda.schedule_flush(RecordingComponent("a", notes, 1_001))
    agenda.schedule_flush(late)
    clock.advance()
    notes.clear()
    clock.advance(1)
    agenda.stop()
    agenda.schedule_flush(late)
    clock.advance(5)
    assert notes == ["tick a", "settle a", "flush"]


@pytest.mark.parametrize("what", ["tick", "settle"])
def test_a_part_whose_turn_failed_has_another(what):
    clock, notes, agenda = make_scheduler()
    part = RecordingComponent("a", notes, 1_001)
    agenda.schedule_flush(part)
    clock.advance()
    part.fails = what
    with pytest.raises(RuntimeError, match="a bug"):
        clock.advance(1)
    notes.clear()
    clock.advance(RETRY_DELAY)
    assert notes == ["tick a", "settle a", "flush"]


def test_a_batch_of_calls_touches_no_other_part():
    endpoint = FakeEndpoint()
    router = router_on(endpoint, HubConfig(open=True), ManualClock())
    endpoint.opened(1, "1" * 64)
    router.opened(1, "1" * 64, True, 0)
    router.batch_done(1)
    router.frames(1, [encode("call.requested", {"requestId": "1", "operationId": "a.b", "input": 1})])
    assert list(router.scheduler.dirty) == [router.call_messages]
