"""Which calls count as too slow for a caller to balance on its own."""

import pytest

from broker.protocol.calls.pace import MANY_CALLS, ReplicaPace


def check(pace, finished=(), running=(), round_trip=0.0):
    for seconds in finished:
        pace.durations["op"].append(seconds)
    return pace.check([("op", age) for age in running], round_trip)


@pytest.mark.parametrize(
    ("interval", "is_slow"),
    [
        ({"finished": [0.001] * 3}, False),
        ({"finished": [0.05] * 3}, True),
        ({"finished": [0.05] * 3, "round_trip": 0.04}, False),
        ({"finished": [0.05] * MANY_CALLS}, False),
        ({"running": [0.4] * MANY_CALLS}, True),
        ({"finished": [0.001] * 20, "running": [0.02]}, False),
    ],
    ids=["quick", "slow", "far away", "queued by the caller", "hanging", "one outlier"],
)
def test_few_and_slow_calls_are_reported_at_the_second_check(interval, is_slow):
    pace = ReplicaPace()
    assert [check(pace, **interval), check(pace, **interval)] == [[], ["op"] if is_slow else []]


def test_a_quick_interval_clears_a_slow_one_and_an_idle_one_does_not():
    pace = ReplicaPace()
    assert [check(pace, finished) for finished in ([1], [0.001], [1], [], [1])] == [[], [], [], [], ["op"]]
