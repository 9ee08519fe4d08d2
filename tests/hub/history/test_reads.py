"""A connection's reads take turns, one at a time."""

from types import SimpleNamespace

from broker.hub.component import Scheduler
from broker.hub.history.reads import ReadQueues
from tests.clock import ManualClock


class Rig:
    def __init__(self):
        self.scheduler = Scheduler(ManualClock(), lambda: None)
        self.queues, self.started, self.blocked = ReadQueues(self.scheduler), [], set()

    def open(self, peer, *reads):
        def start(read):
            self.started.append(read)
            return read != "needless"

        part = self.queues.open(peer, lambda: part in self.blocked, start)
        for read in reads:
            part.add(read)
        return part

    def flush(self):
        self.scheduler.flush_now(self.queues)
        started, self.started = self.started, []
        return started


def test_components_alternate_with_one_read_for_each_connection():
    rig = Rig()
    replays, log = rig.open(1, "a", "b"), rig.open(1, "x")
    rig.open(2, "needless", "other")
    assert rig.flush() == ["a", "needless", "other"]
    replays.add("b")
    assert rig.flush() == []
    replays.finish()
    assert rig.flush() == ["x"]
    log.finish()
    assert rig.flush() == ["b"]
    replays.finish()
    assert rig.flush() == []


def test_a_blocked_component_delays_no_other_and_goes_on_after_a_drain():
    rig = Rig()
    rig.blocked.add(rig.open(1, "a"))
    log = rig.open(1, "x")
    assert rig.flush() == ["x"]
    log.finish()
    assert rig.flush() == []
    rig.blocked.clear()
    rig.queues.on_drained(1)
    assert rig.flush() == ["a"]


def test_the_reads_of_a_closed_connection_never_start():
    rig = Rig()
    rig.open(1, "a")
    rig.queues.on_disconnected(SimpleNamespace(peer=1), None, "")
    assert rig.flush() == []
