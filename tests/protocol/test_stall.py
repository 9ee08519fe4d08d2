"""Stall detection in virtual time, with a connection modelled by its counters."""

from __future__ import annotations

import pytest

from broker.protocol.stall import POLL_INTERVAL, Progress, StallDetector

STALL_TIMEOUT = 6.0
ALIVE = {"packets": 1, "packet_acks": 1}


class Connection:
    def __init__(self, *, is_direct: bool = False, **progress) -> None:
        self.detector, self.now, self.progress = StallDetector(STALL_TIMEOUT), 100.0, Progress(**progress)
        self.is_direct = is_direct
        assert self.run(1) == {}

    def set(self, **progress) -> None:
        self.progress = self.progress._replace(**progress)

    def run(self, polls: int, *, every: int = 1, interval: float = POLL_INTERVAL, **growth: int) -> dict[int, str]:
        """Let counters grow at every ``every``-th poll, and return the effects by the number of their poll."""
        effects = {}
        for number in range(1, polls + 1):
            self.now += interval
            if number % every == 0:
                self.set(**{name: getattr(self.progress, name) + step for name, step in growth.items()})
            if effect := self.detector.poll(self.now, self.progress, is_direct=self.is_direct):
                effects[number] = effect
            if effect == "leave":
                break
        return effects


@pytest.mark.parametrize("every", [1, 2, 20])
def test_an_idle_connection_is_never_probed_even_if_its_path_changes(every: int) -> None:
    assert Connection().run(600, every=every, path=1, **ALIVE) == {}


def test_writes_that_need_no_answer_are_not_probed() -> None:
    connection = Connection()
    assert connection.run(60, unanswered=100, **ALIVE) == {}
    assert connection.run(15, **ALIVE) == {}
    assert connection.run(60, path=1, **ALIVE) == {}


@pytest.mark.parametrize("counter", ["read", "acknowledged"])
@pytest.mark.parametrize("gap", [1, 2, 5])
def test_a_stream_that_advances_is_kept_whatever_else_is_wrong(counter: str, gap: int) -> None:
    connection = Connection(awaits_acknowledgement=True, unanswered=10**9)
    for _ in range(50):
        effects = connection.run(gap - 1, path=1, stream_frames=1, **ALIVE)
        assert "leave" not in effects.values()
        assert connection.run(1, **{counter: 2_000}, **ALIVE) == {}


@pytest.mark.parametrize(("every", "effects"), [(1, {3: "ask", 6: "leave"}), (2, {4: "ask", 8: "leave"})])
def test_bytes_that_stay_unacknowledged_while_packets_flow_are_a_stall(every: int, effects: dict) -> None:
    assert Connection(awaits_acknowledgement=True).run(60, every=every, **ALIVE) == effects


def test_a_small_write_that_is_lost_with_its_path_is_a_stall() -> None:
    connection = Connection()
    connection.run(1, unanswered=100, **ALIVE)
    connection.set(path=1)
    assert connection.run(3, **ALIVE) == {3: "ask"}
    connection.set(awaits_acknowledgement=True, unanswered=1_700)
    assert connection.run(60, **ALIVE) == {3: "leave"}


def test_frames_that_cannot_be_read_are_a_stall_although_the_probe_is_acknowledged() -> None:
    connection = Connection()
    assert connection.run(1, stream_frames=1, **ALIVE) == {}
    assert connection.run(2, **ALIVE) == {2: "ask"}
    assert connection.run(1, acknowledged=1_600, unanswered=1_600, stream_frames=1, **ALIVE) == {}
    assert connection.run(60, **ALIVE) == {2: "leave"}


@pytest.mark.parametrize("acknowledged", [1_700, 0], ids=["busy", "flow control blocks the probe"])
def test_a_hub_that_does_not_read_is_kept(acknowledged: int) -> None:
    connection = Connection()
    connection.run(1, unanswered=100, stream_frames=1, path=1, **ALIVE)
    assert connection.run(2, **ALIVE) == {2: "ask"}
    connection.set(acknowledged=acknowledged)
    assert connection.run(600, **ALIVE) == {}


def test_packet_loss_on_an_only_path_is_not_a_stall() -> None:
    connection = Connection(is_only_path=True, awaits_acknowledgement=True)
    assert connection.run(60, stream_frames=1, **ALIVE) == {}
    connection.set(is_only_path=False)
    assert connection.run(60, **ALIVE) == {3: "ask", 6: "leave"}


def test_total_silence_is_not_a_stall() -> None:
    assert Connection(awaits_acknowledgement=True).run(600, unanswered=100) == {}


def test_a_hub_whose_packets_arrive_but_acknowledge_nothing_is_left() -> None:
    assert Connection().run(600, packets=1) == {}
    assert Connection().run(600, packets=1, unanswered=100) == {13: "leave"}
    assert Connection(is_only_path=True).run(600, packets=1, unanswered=100) == {13: "leave"}
    assert Connection(path=1).run(600, packets=1, unanswered=100, read=100) == {}
    assert Connection(path=0).run(600, packets=1, unanswered=100, read=100) == {13: "leave"}


def test_the_time_without_acknowledgements_is_reported_although_data_arrives() -> None:
    connection = Connection(path=1)
    connection.run(7, packets=1, unanswered=100, read=100)
    assert (connection.detector.unacknowledged, connection.detector.unheard) == (6.0, 0.0)
    connection.run(1, **ALIVE)
    assert connection.detector.unacknowledged == 0.0


def test_an_outage_of_8_s_in_one_direction_is_not_a_stall() -> None:
    connection = Connection(awaits_acknowledgement=True)
    assert connection.run(8, packets=1, unanswered=100) == {3: "ask"}
    assert connection.run(7, **ALIVE) == {}


@pytest.mark.parametrize("before", range(6))
def test_retransmission_may_take_as_long_as_the_outage(before: int) -> None:
    connection = Connection(awaits_acknowledgement=True)
    connection.run(before, **ALIVE)
    assert connection.run(8) == {}
    assert connection.run(60, **ALIVE) == {13: "ask", 16: "leave"}


def stall_after_outage(silent_polls: int, *, from_direct: bool, to_direct: bool) -> int:
    """Return the seconds from the end of an outage that changes the path until a stuck connection is given up."""
    connection = Connection(is_direct=from_direct, awaits_acknowledgement=True, path=1)
    connection.run(1, read=1, **ALIVE)
    connection.is_direct = False
    connection.set(path=2)
    assert connection.run(silent_polls) == {}
    connection.is_direct = to_direct
    effects = connection.run(60, **ALIVE)
    assert effects[max(effects)] == "leave"
    return max(effects)


@pytest.mark.parametrize("silent_polls", [2, 4, 6])
def test_data_that_a_short_outage_left_on_a_direct_path_is_waited_for(silent_polls: int) -> None:
    assert stall_after_outage(silent_polls, from_direct=True, to_direct=True) > 4.4 * (silent_polls + 1)


@pytest.mark.parametrize("before", range(6))
def test_data_on_a_direct_path_is_waited_for_although_the_relay_hid_its_silence(before: int) -> None:
    connection = Connection(is_direct=True, awaits_acknowledgement=True, path=1)
    connection.run(before, **ALIVE)
    assert connection.run(1, path=1, **ALIVE) == {}
    assert connection.run(60, **ALIVE) == {5: "ask", 8: "leave"}


def test_a_dead_relay_is_not_waited_for() -> None:
    assert stall_after_outage(2, from_direct=False, to_direct=True) <= STALL_TIMEOUT


def test_a_stall_after_a_long_outage_ends_early_unless_tcp_may_be_the_cause() -> None:
    assert stall_after_outage(15, from_direct=True, to_direct=True) <= 10
    assert stall_after_outage(15, from_direct=True, to_direct=False) > 15


@pytest.mark.parametrize("is_stuck", [True, False])
def test_sending_is_checked_after_an_outage_although_data_arrives(is_stuck: bool) -> None:
    connection = Connection(is_direct=True, path=1)
    connection.set(path=2)
    connection.run(10)
    assert connection.run(7, read=100, **ALIVE) == {7: "ask"}
    connection.set(awaits_acknowledgement=is_stuck, acknowledged=0 if is_stuck else 1_600)
    assert connection.run(60, read=100, **ALIVE) == ({3: "leave"} if is_stuck else {})


def test_a_long_round_trip_extends_both_waits() -> None:
    assert Connection(awaits_acknowledgement=True, rtt=4.0).run(60, **ALIVE) == {12: "ask", 24: "leave"}


def test_a_pause_of_this_process_is_not_a_stall() -> None:
    assert Connection(awaits_acknowledgement=True).run(1, interval=600, **ALIVE) == {}
