"""The delay by which a publisher collects more events into its next gossip message."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from broker.protocol.gossip.batching import ACK_SLACK, MAX_DELAY, MAX_TRACKED_MESSAGES, BatchDelay
from tests.protocol.gossip.rig import tracked_messages

NEAR, FAR = 0.002, 0.4
"""Seconds that an acknowledgement takes."""


def used_to(seconds: float) -> BatchDelay:
    """Return a `BatchDelay` that has measured one acknowledgement. The next sequence number is 2, and the time 10."""
    one = BatchDelay()
    one.on_sent(1, 9.0)
    one.on_ack(1, 9.0 + seconds)
    return one


def test_no_delay_while_no_message_is_in_flight() -> None:
    assert BatchDelay().delay(0.0) == 0.0
    assert used_to(NEAR).delay(10.0) == 0.0


def test_nothing_waits_before_the_first_acknowledgement() -> None:
    """Without a measured acknowledgement time, nothing can count as late."""
    one = BatchDelay()
    one.on_sent(1, 0.0)
    assert one.delay(100.0) == 0.0


def test_a_distant_hub_does_not_count_as_late() -> None:
    """At a hundred messages a second to a distant hub, some eighty are in flight and none is delayed."""
    one, now = used_to(FAR), 10.0
    under_way: list[tuple[int, float]] = []
    for seq in range(2, 500):
        now += 0.01
        while under_way and under_way[0][1] + 2 * FAR <= now:
            one.on_ack(under_way.pop(0)[0], now)
        assert one.delay(now) == 0.0
        one.on_sent(seq, now)
        under_way.append((seq, now))


def test_the_next_message_is_delayed_while_one_is_late() -> None:
    one = used_to(NEAR)
    one.on_sent(2, 10.0)
    assert one.delay(10.0 + 2 * NEAR + ACK_SLACK / 2) == 0.0
    late = 10.0 + 2 * NEAR + 2 * ACK_SLACK
    assert one.delay(late) == pytest.approx(10.0 + MAX_DELAY - late)
    assert one.delay(10.0 + MAX_DELAY) == 0.0, "no longer than that after the last one"
    one.on_sent(3, 11.0)
    assert one.delay(11.0) == pytest.approx(MAX_DELAY), "the first is late still"


def test_an_acknowledged_message_is_no_longer_late() -> None:
    one = used_to(NEAR)
    one.on_sent(5, 10.0)
    late = 10.0 + 2 * NEAR + 2 * ACK_SLACK
    one.on_ack(4, late)
    assert one.delay(late) > 0.0, "not all of it"
    one.on_ack(5, late)
    assert one.delay(late) == 0.0


def test_a_reset_measures_the_acknowledgement_time_anew() -> None:
    one = used_to(NEAR)
    one.on_sent(2, 10.0)
    one.reset()
    assert one.delay(100.0) == 0.0
    one.on_sent(3, 100.0)
    assert one.delay(101.0) == 0.0


def test_tracked_messages_are_bounded_and_the_oldest_counts() -> None:
    one = used_to(NEAR)
    for seq in range(2, 10 * MAX_TRACKED_MESSAGES):
        one.on_sent(seq, 10.0 + seq / 1_000)
    assert tracked_messages(one) == MAX_TRACKED_MESSAGES
    one.on_ack(MAX_TRACKED_MESSAGES, 10.65)
    assert one.delay(10.65) > 0.0, "one is left"
    one.on_ack(MAX_TRACKED_MESSAGES + 1, 10.65)
    assert one.delay(10.65) == 0.0


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(["gave", "acknowledged", "forget"]), st.floats(0, 0.2)), max_size=300))
@example([("gave", 0.125), ("gave", 0), ("acknowledged", 0.125), ("gave", 0.125), ("gave", 0.125), ("gave", 0)])
def test_the_delay_is_always_bounded(steps: list[tuple[str, float]]) -> None:
    one, now, seq, acked = BatchDelay(), 0.0, 0, 0
    for what, seconds in steps:
        now += seconds
        wait = one.delay(now)
        assert 0.0 <= wait <= MAX_DELAY
        assert one.delay(now + MAX_DELAY) == 0.0
        match what:
            case "gave":
                seq += 1
                one.on_sent(seq, now)
            case "acknowledged" if acked < seq:
                acked += 1
                one.on_ack(acked, now)
            case _:
                one.reset()
