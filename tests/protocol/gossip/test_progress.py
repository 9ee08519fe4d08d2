"""The progress of a swarm's members: the window, members that lag, and whether gossip helps."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.gossip.policy import MAX_LAG, MAX_PAUSE, MAX_SILENCE, MIN_RATE
from broker.protocol.gossip.progress import (
    CHECKPOINT_BYTES,
    MAX_SEQUENCES,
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
    assert progress.check(0.2 + REPORT_DELAY, has_room=True) == []
    assert progress.idle


@pytest.mark.parametrize(("others", "is_remembered"), [(MAX_SEQUENCES - 1, True), (MAX_SEQUENCES, False)])
def test_the_sequences_that_are_followed_have_a_bound(others: int, is_remembered: bool) -> None:
    progress = swarm(0)
    report(progress, PEERS, 1, 0.0)
    for number in range(others):
        progress.on_report(0, (f"publisher {number}", "epoch"), 1, 0.0)
    progress.add(KEY, 1, CHECKPOINT_BYTES, 0.1)
    for peer in PEERS:
        progress.on_report(peer, ("publisher 0", "epoch"), 1, 0.2)
    assert progress.idle == is_remembered


def test_a_member_whose_stream_was_held_back_is_found_late_for_the_burst_that_it_joined() -> None:
    progress = swarm(8)
    progress.follow(99, "late", 0.1, lacks_burst=True)
    report(progress, PEERS, 8, 0.2)
    assert [one.peer for one in first_remedy(progress, 0.3)[1]] == [99]
    report(progress, [99], 8, 5.0)
    assert progress.idle


def test_a_report_counts_that_came_before_the_member_was_followed() -> None:
    progress = SwarmProgress(FAST)
    progress.on_report(1, KEY, 5, 0.0)
    progress.follow(1, "n1", 0.5)
    progress.add(KEY, 5, 10, 1.0)
    assert progress.check(100.0, has_room=True) == []
    assert progress.idle


def first_remedy(progress: SwarmProgress, now: float, has_room: bool = True) -> tuple[float, list[Lagging]]:
    """Check as often as a hub does, and return the time at which some members first need more than to wait."""
    while not (found := [one for one in progress.check(now, has_room) if one.remedy != "wait"]):
        now += REPORT_DELAY
        assert now < 200
    return now, found


def with_two_behind(uplink: float = FAST) -> SwarmProgress:
    progress = swarm(16, uplink)
    report(progress, PEERS[2:], 16, 0.5)
    report(progress, [1], 1, 0.75)
    return progress


def test_members_get_their_streams_as_soon_as_those_would_be_faster() -> None:
    now, found = first_remedy(with_two_behind(), 0.75)
    assert found == [Lagging(0, slow=False), Lagging(1, slow=True)]
    assert now < 2.0


@pytest.mark.parametrize(("uplink", "has_room"), [(FAST, False), (10_000, True)], ids=["busy", "narrow"])
def test_without_room_for_their_streams_members_are_given_time_and_then_another_place(uplink, has_room) -> None:
    now, found = first_remedy(with_two_behind(uplink), 0.75, has_room)
    assert {one.remedy for one in found} == {"place"}
    assert now > 0.5 + MAX_LAG


def test_only_as_many_members_get_their_streams_as_the_uplink_serves_sooner() -> None:
    assert first_remedy(with_two_behind(uplink=80_000), 0.75)[1] == [Lagging(0, slow=False)]


def test_a_member_that_is_about_to_finish_keeps_its_place() -> None:
    progress = swarm(16)
    report(progress, PEERS[1:], 16, 0.5)
    report(progress, [0], 15, 0.5)
    assert first_remedy(progress, 0.5)[0] > 0.5 + MAX_LAG


def test_a_pause_of_all_members_demotes_none_before_it_has_lasted_long() -> None:
    now, found = first_remedy(swarm(1), 0.0)
    assert found == [Lagging(peer, slow=False) for peer in PEERS]
    assert now == pytest.approx(MAX_PAUSE + CHECKPOINT_BYTES / MIN_RATE, abs=REPORT_DELAY)


def test_a_stalled_swarm_gets_as_long_as_the_streams_would_need() -> None:
    by_stream = 40.0
    assert first_remedy(swarm(16, uplink=len(PEERS) * 16 * CHECKPOINT_BYTES / by_stream), 0.0)[0] > by_stream


def test_a_pause_of_the_hub_makes_nobody_late() -> None:
    assert with_two_behind().check(60.0, has_room=True) == []


def test_nobody_is_cut_off_while_a_checkpoint_still_spreads() -> None:
    progress = swarm(1)
    for step in range(1, 13):
        assert progress.check(step, has_room=True) == []
        report(progress, [step // 4], 1, step)
    now, found = first_remedy(progress, 12.0)
    assert found == [Lagging(peer, slow=False) for peer in PEERS[4:]]
    assert now > 12.0 + MAX_SILENCE


def verdict(progress: SwarmProgress, leaders: Iterable[int], seconds_each: float, events: int = 30) -> float | None:
    """The ``leaders`` confirm everything at once, and the other members one event every ``seconds_each``."""
    report(progress, leaders, events, 0.1)
    for seq in range(1, events + 1):
        now = 0.1 + seq * seconds_each
        assert all(one.peer in leaders for one in progress.check(now, has_room=True)), (
            "members that are equally slow do not lag"
        )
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


def test_gossip_is_not_blamed_while_the_streams_of_other_subscribers_fill_the_uplink() -> None:
    progress = swarm(30)
    report(progress, [0, 1], 30, 0.1)
    progress.on_streamed(round(20 * FAST), 0.1)
    assert progress.failing_rate(20.0) is None
    assert progress.failing_rate(25.0) is not None


def test_one_member_that_claims_to_have_everything_cannot_decide_the_verdict() -> None:
    assert verdict(swarm(30), [0], 1.0) is None


def test_one_member_that_claims_to_have_nothing_cannot_decide_the_verdict() -> None:
    progress = swarm(30)
    progress.on_repair(0, 10**9)
    assert progress.failing_rate(0.1) is None
    report(progress, PEERS[1:], 30, 0.2)
    assert progress.failing_rate(1_000.0) is None
    assert first_remedy(progress, 0.2)[1] == [Lagging(0, slow=False)]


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
            for lagging in progress.check(now, has_room=True):
                progress.unfollow(lagging.peer, now)
        assert 0 <= progress.unsent <= WINDOW_BYTES - progress.capacity
    report(progress, range(4), seq, now)
    assert progress.check(now + 1.0, has_room=True) == []
    assert (progress.idle, progress.capacity) == (True, WINDOW_BYTES)


def test_a_burst_is_held_up_if_most_members_lack_what_one_has_had_for_a_while() -> None:
    progress = swarm(16)
    report(progress, PEERS, 2, 0.3)
    report(progress, PEERS[:4], 16, 0.3)
    assert progress.held_up_at(0.9, is_narrow=False) is None
    assert progress.held_up_at(1.2, is_narrow=False) == progress.received(9) == 2 * CHECKPOINT_BYTES
    report(progress, [4], 16, 1.2)
    assert progress.held_up_at(1.2, is_narrow=False) is None


def test_the_silence_of_all_members_holds_a_burst_up_only_at_a_hub_with_few_children() -> None:
    progress = swarm(16)
    assert progress.held_up_at(1.0, is_narrow=True) is None
    assert progress.held_up_at(1.5, is_narrow=True) == 0
    assert progress.held_up_at(1.5, is_narrow=False) is None


@pytest.mark.parametrize(("events", "lagging"), [(WINDOW_BYTES // CHECKPOINT_BYTES, [0]), (2, [])])
def test_a_member_keeps_the_window_closed_for_at_most_its_max_block(events, lagging):
    progress = swarm(events)
    report(progress, PEERS[1:], events, 0.0)
    moved = {}
    for now in (0.25, 0.5, 0.75, 1.0):
        found = progress.check(now, has_room=False, max_block=lambda _peer: 1.0)
        moved[now] = [one.peer for one in found if one.remedy == "stream"]
    assert moved == {0.25: [], 0.5: [], 0.75: [], 1.0: lagging}


def test_members_that_are_slow_together_stay_in_the_swarm_beyond_their_max_block():
    progress = swarm(WINDOW_BYTES // CHECKPOINT_BYTES)
    for now in (0.25, 0.5, 0.75, 1.0):
        assert progress.check(now, has_room=False, max_block=lambda _peer: 0.0) == []
