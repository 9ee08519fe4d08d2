"""The progress of a swarm's members: the window, members that lag, and whether gossip helps."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.gossip.progress import (
    CHECKPOINT_BYTES,
    MAX_LAG,
    MAX_SILENCE,
    MIN_RATE,
    REPORT_DELAY,
    WINDOW_BYTES,
    Lagging,
    SwarmProgress,
)

KEY = ("publisher", "epoch")
PEERS = range(10)
FAST = 1e9


def swarm(events: int, uplink: float = FAST) -> SwarmProgress:
    """`PEERS`, and events of one checkpoint each that entered the swarm at time 0."""
    progress = SwarmProgress(uplink)
    for peer in PEERS:
        progress.follow(peer, f"n{peer}", 0.0)
    for seq in range(1, events + 1):
        progress.add(KEY, seq, CHECKPOINT_BYTES, 0.0)
    return progress


def report(progress: SwarmProgress, peers: Iterable[int], seq: int, now: float) -> None:
    for peer in peers:
        progress.on_report(peer, KEY, seq, now)


def test_the_slowest_member_decides_the_window() -> None:
    progress = swarm(WINDOW_BYTES // CHECKPOINT_BYTES)
    report(progress, PEERS[1:], 1_000, 0.1)
    assert (progress.capacity, progress.unsent) == (0, 0)
    report(progress, [0], 2, 0.1)
    assert progress.capacity == 2 * CHECKPOINT_BYTES
    progress.unfollow(0, 0.2)
    assert (progress.capacity, progress.idle, progress.next_due()) == (WINDOW_BYTES, True, None)


def test_a_member_owes_nothing_from_before_it_joined_nor_its_own_events() -> None:
    progress = swarm(1)
    progress.follow(99, "late", 0.1)
    report(progress, PEERS, 1, 0.1)
    assert progress.idle
    progress.add(("late", "epoch"), 1, 10, 0.2)
    for peer in PEERS:
        progress.on_report(peer, ("late", "epoch"), 1, 0.3)
    assert progress.check(0.2 + REPORT_DELAY) == []
    assert progress.idle


def test_a_report_counts_that_came_before_the_member_was_followed() -> None:
    progress = SwarmProgress(FAST)
    progress.on_report(1, KEY, 5, 0.0)
    progress.follow(1, "n1", 0.5)
    progress.add(KEY, 5, 10, 1.0)
    assert progress.check(100.0) == []
    assert progress.idle


def test_members_that_fall_behind_the_others_lag() -> None:
    progress = swarm(2)
    report(progress, PEERS[2:], 2, 0.5)
    report(progress, [1], 1, 1.0)
    assert progress.check(0.5 + MAX_LAG) == []
    assert progress.check(0.5 + MAX_LAG + REPORT_DELAY) == [Lagging(0, slow=False), Lagging(1, slow=True)]


def test_all_are_cut_off_when_none_confirms_in_the_time_that_the_bytes_may_take() -> None:
    progress, limit = swarm(1), MAX_SILENCE + CHECKPOINT_BYTES / MIN_RATE
    assert progress.check(limit) == []
    assert progress.check(limit + REPORT_DELAY) == [Lagging(peer, slow=False) for peer in PEERS]


def test_nobody_is_cut_off_while_a_checkpoint_still_spreads() -> None:
    progress, limit = swarm(1), MAX_SILENCE + CHECKPOINT_BYTES / MIN_RATE
    for peer in PEERS[:3]:
        assert progress.check((peer + 1) * limit - 1) == []
        report(progress, [peer], 1, (peer + 1) * limit - 1)
    assert progress.check(4 * limit) == [Lagging(peer, slow=False) for peer in PEERS[3:]]


def verdict(progress: SwarmProgress, leaders: Iterable[int], seconds_each: float, events: int = 30) -> float | None:
    """The ``leaders`` confirm everything at once, and the other members one event every ``seconds_each``."""
    report(progress, leaders, events, 0.1)
    for seq in range(1, events + 1):
        now = 0.1 + seq * seconds_each
        assert all(one.peer in leaders for one in progress.check(now)), "members that are equally slow do not lag"
        if (rate := progress.failing_rate(now)) is not None:
            return rate
        report(progress, set(PEERS).difference(leaders), seq, now)
    return None


def test_gossip_does_not_help_when_most_members_are_later_than_streams_would_be() -> None:
    assert verdict(swarm(30), [0, 1], 1.0) == pytest.approx(CHECKPOINT_BYTES, rel=0.1)


def test_gossip_helps_when_streams_would_be_slower_still() -> None:
    assert verdict(swarm(30, uplink=len(PEERS) * CHECKPOINT_BYTES / 2), [0, 1], 1.0) is None


def test_gossip_is_not_blamed_when_the_hubs_neighbours_are_late_too() -> None:
    assert verdict(swarm(30), [], 1.0) is None


def test_one_member_that_claims_to_have_everything_cannot_decide_the_verdict() -> None:
    assert verdict(swarm(30), [0], 1.0) is None


def test_one_member_that_claims_to_have_nothing_cannot_decide_the_verdict() -> None:
    progress = swarm(30)
    progress.on_repair(0, 10**9)
    assert progress.failing_rate(0.1) is None
    report(progress, PEERS[1:], 30, 0.2)
    assert progress.failing_rate(1_000.0) is None
    assert progress.check(1_000.0) == [Lagging(0, slow=False)]


def test_gossip_does_not_help_when_most_members_fetch_most_bytes_as_repairs() -> None:
    progress = swarm(4)
    for peer in PEERS[:6]:
        assert progress.failing_rate(0.1) is None
        progress.on_repair(peer, 3 * CHECKPOINT_BYTES)
    assert progress.failing_rate(0.1) is not None


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("+-art"), st.integers(0, 3), st.integers(1, 100_000)), max_size=60))
def test_the_whole_window_is_free_once_all_members_have_confirmed_all(steps: list[tuple[str, int, int]]) -> None:
    progress, now, seq = SwarmProgress(FAST), 0.0, 0
    for step, peer, number in steps:
        if step == "+":
            progress.follow(peer, f"n{peer}", now)
        elif step == "-":
            progress.unfollow(peer, now)
        elif step == "a":
            seq += 1
            progress.add(KEY, seq, number, now)
        elif step == "r":
            progress.on_report(peer, KEY, number % (seq + 1), now)
        else:
            now += number / 10_000
            progress.failing_rate(now)
            for lagging in progress.check(now):
                progress.unfollow(lagging.peer, now)
        assert 0 <= progress.unsent <= WINDOW_BYTES - progress.capacity
    report(progress, range(4), seq, now)
    assert progress.check(now + 1.0) == []
    assert (progress.idle, progress.capacity) == (True, WINDOW_BYTES)
