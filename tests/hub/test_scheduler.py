"""When the hub's scheduler flushes and ticks components, and the alarm that it uses."""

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
        self._note("flush")
        return self.due

    def _note(self, what):
        if self.fails == what:
            self.fails = None
            raise RuntimeError("a bug")
        self.notes.append(f"{what} {self.name}")


def make_scheduler():
    clock, notes = ManualClock(), []
    return clock, notes, Scheduler(clock, lambda: notes.append("send"))


def test_an_alarm_fires_once_at_the_earliest_of_its_times():
    clock, fired = ManualClock(), []
    alarm = Alarm(clock, lambda: fired.append(clock.now))
    for due in (1_003, 1_002, None, 1_004):
        alarm.set(due)
    assert len(clock.timers) == 1
    for _ in range(5):
        clock.advance(1)
    assert fired == [1_002]


def test_an_alarm_can_be_set_from_its_callback_and_cancelled():
    clock = ManualClock()
    alarm = Alarm(clock, lambda: alarm.set(clock.now + 5))
    alarm.set(0.0)
    clock.advance()
    assert list(clock.timers.values()) == [alarm.due] == [1_005]
    alarm.cancel()
    assert not clock.timers
    alarm.set(1_009)
    assert alarm.due == 1_009


def test_components_scheduled_outside_a_batch_flush_once_each_in_reverse_order():
    clock, notes, scheduler = make_scheduler()
    a, b = RecordingComponent("a", notes), RecordingComponent("b", notes)
    for component in (a, b, a):
        scheduler.schedule_flush(component)
    clock.advance()
    assert notes == ["flush a", "flush b", "send"]


def test_only_the_due_component_ticks_and_none_after_stop():
    clock, notes, scheduler = make_scheduler()
    late = RecordingComponent("b", notes, 1_002)
    scheduler.schedule_flush(RecordingComponent("a", notes, 1_001))
    scheduler.schedule_flush(late)
    clock.advance()
    notes.clear()
    clock.advance(1)
    scheduler.stop()
    scheduler.schedule_flush(late)
    clock.advance(5)
    assert notes == ["tick a", "flush a", "send"]


@pytest.mark.parametrize("what", ["tick", "flush"])
def test_a_component_that_raised_is_retried(what):
    clock, notes, scheduler = make_scheduler()
    component = RecordingComponent("a", notes, 1_001)
    scheduler.schedule_flush(component)
    clock.advance()
    component.fails = what
    with pytest.raises(RuntimeError, match="a bug"):
        clock.advance(1)
    notes.clear()
    clock.advance(RETRY_DELAY)
    assert notes == ["tick a", "flush a", "send"]


def test_a_batch_of_calls_makes_no_other_component_dirty():
    endpoint = FakeEndpoint()
    router = router_on(endpoint, HubConfig(open=True), ManualClock())
    endpoint.opened(1, "1" * 64)
    router.opened(1, "1" * 64, True, 0)
    router.batch_done(1)
    router.frames(1, [encode("call.requested", {"requestId": "1", "operationId": "a.b", "input": 1})])
    assert list(router.scheduler.dirty) == [router.call_messages]
