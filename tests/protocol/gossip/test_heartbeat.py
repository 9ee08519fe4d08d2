"""The schedule of a hub's heartbeats in a swarm."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.gossip.heartbeat import HEARTBEAT_INTERVAL, HEARTBEAT_LINGER, MIN_INTERVAL, HeartbeatSchedule

ROUNDING = 1e-6


def needed(now: float) -> HeartbeatSchedule:
    beats = HeartbeatSchedule()
    beats.extend(now)
    return beats


def due(beats: HeartbeatSchedule) -> float:
    assert beats.due is not None
    return beats.due


def test_heartbeats_stop_soon_after_the_last_change_and_resume_with_the_next() -> None:
    beats, sent = needed(100.0), list[float]()
    while (at := beats.due) is not None:
        assert at <= 100.0 + HEARTBEAT_LINGER
        assert beats.tick(at, 3, 1, converging=False)
        sent.append(at)
    assert sent == [100.0, 100.0 + HEARTBEAT_INTERVAL, 100.0 + 2 * HEARTBEAT_INTERVAL]
    assert not beats.tick(1_000.0, 3, 1, converging=False)
    beats.on_invitation(1_000.0, 3, 1)
    assert beats.due == 1_000.0


def test_heartbeats_are_frequent_while_converging_and_rare_afterwards() -> None:
    beats = needed(100.0)
    assert beats.tick(100.0, 3, 1, converging=False)
    assert beats.due == 100.0 + HEARTBEAT_INTERVAL
    beats.on_invitation(100.5, 3, 1)
    soon = due(beats)
    assert 100.5 < soon <= 100.5 + 3 * MIN_INTERVAL
    assert not beats.tick(soon - 0.001, 3, 1, converging=True)
    assert beats.tick(soon, 3, 1, converging=True)
    assert due(beats) - soon <= 3 * MIN_INTERVAL
    assert beats.tick(due(beats), 3, 1, converging=False)
    assert due(beats) > soon + HEARTBEAT_INTERVAL


@pytest.mark.parametrize(("members", "least"), [(2, MIN_INTERVAL), (10, 0.1), (25, 0.25), (5_000, 0.25)])
def test_the_heartbeat_interval_grows_only_in_small_swarms(members: int, least: float) -> None:
    beats = needed(7.0)
    beats.tick(7.0, members, 1, converging=True)
    assert least <= due(beats) - 7.0 + ROUNDING <= least + 0.1 + MIN_INTERVAL


@pytest.mark.parametrize(("members", "joining", "interval"), [(20, 1, 0.2), (2_000, 1, 2), (2_000, 2_000, 0.25)])
def test_a_few_spokes_that_keep_joining_cause_few_heartbeats_in_a_large_swarm(members, joining, interval) -> None:
    beats = needed(0.0)
    while (now := due(beats)) < 60:
        beats.tick(now, members, joining, converging=True)
        beats.on_invitation(now, members, joining)
        last = now
    assert now - last == pytest.approx(interval, abs=MIN_INTERVAL + ROUNDING)


def test_swarms_that_converge_together_send_heartbeats_together() -> None:
    dues = set()
    for number in range(200):
        beats = needed(50.0)
        beats.tick(50.0, 3, 1, converging=False)
        beats.on_invitation(50.001 + number / 5_000, 3, 1)
        dues.add(due(beats))
    assert len(dues) <= 2


@pytest.mark.slow
@given(st.lists(st.tuples(st.floats(0, 3), st.booleans(), st.integers(0, 5_000)), max_size=50))
def test_the_heartbeat_interval_stays_in_bounds_however_many_join(steps: list[tuple[float, bool, int]]) -> None:
    beats, now, last = needed(0.0), 0.0, float("-inf")
    for seconds, tells, members in steps:
        end = now + seconds
        while due(beats) <= end:
            now = max(now, due(beats))
            assert beats.tick(now, members, 1, converging=tells)
            beats.extend(now)  # as if the members kept changing
            assert now - last >= MIN_INTERVAL - ROUNDING
            last = now
        now = end
        assert now - last <= HEARTBEAT_INTERVAL + ROUNDING
        if tells:
            beats.on_invitation(now, members, 1)
            assert due(beats) <= now + HEARTBEAT_INTERVAL + ROUNDING
