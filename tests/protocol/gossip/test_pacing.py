"""Flow control in a swarm: a publisher's window, and its lead over the members."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.gossip.pacing import (
    BUDGET_REFILL_EVENTS,
    CHECK_INTERVAL,
    INITIAL_WINDOW,
    LATE_REPORT_DIVISOR,
    MAX_ACK_TIMES,
    MAX_QUEUE_DELAY,
    MAX_SEQUENCES,
    MAX_WINDOW,
    MIN_LEAD,
    MIN_WINDOW,
    OVERRUN_COOLDOWN,
    Key,
    Pacing,
)
from broker.protocol.gossip.progress import REPORT_EVENTS
from tests.protocol.gossip.rig import member_positions, paced_sequence

KEY: Key = ("author", "epoch")
MAX_BLOCK = 2.0
ROOM = MIN_LEAD
"""The number of events by which a publisher may initially lead its slowest member."""


def paced(**heard: int) -> Pacing:
    """Return a `Pacing` with these members, identified by their first letter, at these positions."""
    one = Pacing()
    for name, seq in heard.items():
        one.on_report(KEY, ord(name), seq, MAX_BLOCK, 0.0)
    return one


def held_for(one: Pacing, acked: int, *, until: float = 60.0) -> float:
    """Return the seconds for which a publisher stays blocked if no member reports."""
    now = 0.0
    while one.window(KEY, acked, now) == 0 and now < until:
        now += CHECK_INTERVAL
        assert one.next_due() is not None, "a blocked publisher is checked"
        one.check(now)
    return now


def test_the_window_halves_once_a_wave_and_grows_in_quiet() -> None:
    one = Pacing()
    one.on_ack(INITIAL_WINDOW - 1, 0.0)
    assert one.size == INITIAL_WINDOW
    one.on_ack(1, 0.0)
    assert one.size == int(INITIAL_WINDOW * 1.12)
    before = one.size
    for moment in (1.0, 1.05, 1.1):
        one.on_overrun(moment)
    assert one.size == before // 2, "one wave counts as one"
    one.on_ack(MAX_WINDOW, 1.2)
    assert one.size == before // 2, "no growth so soon after"
    one.on_overrun(1.01 + OVERRUN_COOLDOWN)
    assert one.size == before // 4


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), st.integers(1, 10_000), st.floats(0, 2)), max_size=300))
def test_a_window_has_bounds(steps: list[tuple[bool, int, float]]) -> None:
    one, now = Pacing(), 0.0
    for overrun, events, seconds in steps:
        now += seconds
        if overrun:
            one.on_overrun(now)
        else:
            one.on_ack(events, now)
        assert MIN_WINDOW <= one.size <= MAX_WINDOW


def test_a_member_that_never_reported_is_not_waited_for() -> None:
    one = Pacing()
    assert one.window(KEY, 1_000_000, 0.0) == INITIAL_WINDOW
    assert one.next_due() is None


def test_a_publisher_leads_the_slowest_member_by_at_most_its_limit() -> None:
    one = paced(a=2_000, b=1_000)
    assert one.window(KEY, 1_000, 0.0) == INITIAL_WINDOW
    assert one.window(KEY, 1_000 + ROOM - 10, 0.0) == 10
    assert one.window(KEY, 1_000 + ROOM, 0.0) == 0
    assert one.window(KEY, 5_000, 0.0) == 0


def test_only_the_slowest_members_report_unblocks_the_publisher() -> None:
    one = paced(a=1_000, b=1_000)
    assert one.window(KEY, 1_000 + ROOM, 0.0) == 0
    assert not one.on_report(KEY, ord("a"), 1_512, MAX_BLOCK, 0.1), "the other is there still"
    assert one.on_report(KEY, ord("b"), 1_512, MAX_BLOCK, 0.2)
    assert one.window(KEY, 1_000 + ROOM, 0.2) == INITIAL_WINDOW
    assert not one.on_report(KEY, ord("b"), 2_024, MAX_BLOCK, 0.3), "nobody waits"


def test_a_members_report_is_due_before_the_publisher_is_blocked() -> None:
    """Whatever the window, the publisher may always send enough to trigger the next report."""
    one = paced(a=1_000)
    for moment in range(1, 40):
        one.on_overrun(float(moment))
    assert one.size == MIN_WINDOW
    assert one.window(KEY, 1_000 + REPORT_EVENTS, 40.0) > 0


def test_a_silent_member_blocks_for_its_budget_and_not_again() -> None:
    one = paced(a=0, b=4_000)
    assert MAX_BLOCK <= held_for(one, ROOM) <= MAX_BLOCK + CHECK_INTERVAL
    assert one.left_behind == 1
    one.on_report(KEY, ord("a"), ROOM - REPORT_EVENTS - 1, MAX_BLOCK, 10.0)
    assert one.window(KEY, ROOM + 512, 10.0) == INITIAL_WINDOW, "it has not caught up yet"


def test_a_member_left_behind_is_waited_for_again_once_it_has_caught_up() -> None:
    one = paced(a=0, b=4_000)
    held_for(one, ROOM)
    one.on_report(KEY, ord("a"), ROOM - REPORT_EVENTS, MAX_BLOCK, 10.0)
    one.on_report(KEY, ord("b"), 9_000, MAX_BLOCK, 10.0)
    assert one.window(KEY, 9_000, 10.0) == 0


def test_a_slow_member_sets_the_pace_only_above_the_refill_rate() -> None:
    """With fewer than `BUDGET_REFILL_EVENTS` events within its budget a member is left behind; with more it sets the
    pace."""
    for rate, stays in (
        (BUDGET_REFILL_EVENTS / MAX_BLOCK * 0.8, False),
        (BUDGET_REFILL_EVENTS / MAX_BLOCK * 1.5, True),
    ):
        one, now, seq = paced(a=0, b=1 << 30), 0.0, 0
        while now < 30.0:
            one.window(KEY, seq + one.max_lead(KEY), now)
            now += REPORT_EVENTS / rate
            one.check(now)
            seq += REPORT_EVENTS
            one.on_report(KEY, ord("a"), seq, MAX_BLOCK, now)
        assert (one.left_behind == 0) is stays


def test_a_blocked_publisher_continues_when_the_member_leaves() -> None:
    one = paced(a=0, b=4_000)
    assert one.window(KEY, ROOM, 0.0) == 0
    one.remove_member(ord("a"))
    assert one.check(CHECK_INTERVAL) == [KEY]
    assert one.window(KEY, ROOM, CHECK_INTERVAL) == INITIAL_WINDOW
    assert one.next_due() is None


def test_a_reconnected_publisher_does_not_wait_for_stale_member_positions() -> None:
    one = paced(a=0)
    assert one.window(KEY, ROOM, 0.0) == 0
    one.forget(KEY)
    assert one.window(KEY, ROOM, 0.1) == INITIAL_WINDOW
    assert one.check(CHECK_INTERVAL) == [KEY]
    assert one.next_due() is None
    one.on_report(KEY, ord("a"), ROOM - 1, MAX_BLOCK, CHECK_INTERVAL)
    assert member_positions(one, KEY) == {ord("a"): ROOM - 1}


def test_an_overrun_reduces_the_publishers_lead() -> None:
    one = paced(a=0)
    assert one.window(KEY, ROOM - 1, 0.0) == 1
    for moment in (1.0, 2.0, 3.0):
        one.on_overrun(moment)
    assert one.window(KEY, ROOM - 1, 3.0) == 0
    assert one.window(KEY, REPORT_EVENTS + 3 * one.size - 1, 3.0) == 1
    one.on_ack(50 * INITIAL_WINDOW, 4.0)
    assert one.window(KEY, ROOM - 1, 4.0) == 1, "as far as before when it has been quiet"


class Flood:
    """A publisher that sends all it may to one member, which receives ``rate`` events a second, at least ``way``
    seconds after the hub."""

    def __init__(self, rate: float, way: float) -> None:
        self.pacing, self.rate, self.way, self.now = paced(a=0), rate, way, 0.0
        self.heard = self.acked = 0
        self.sent_at = [(0, 0.0)]

    def report(self) -> float:
        """Deliver the member's next report, and return how long the hub had had the reported event."""
        self.acked = self.heard + self.pacing.max_lead(KEY)
        self.sent_at.append((self.acked, self.now))
        self.pacing.on_ack(REPORT_EVENTS, self.now)
        self.pacing.window(KEY, self.acked, self.now)
        self.heard += REPORT_EVENTS
        sent = next(at for seq, at in self.sent_at if seq >= self.heard)
        self.now = max(self.now + REPORT_EVENTS / self.rate, sent + self.way)
        self.pacing.on_report(KEY, ord("a"), self.heard, MAX_BLOCK, self.now)
        return self.now - sent


def test_the_lead_is_what_members_receive_in_a_tenth_of_a_second() -> None:
    """This holds at any distance. For slow members the lead is just enough for their reports to arrive in time."""
    quick, far, slow = Flood(20_000.0, 0.01), Flood(20_000.0, 0.5), Flood(1_000.0, 0.01)
    quick_waits, far_waits, _ = ([flood.report() for _ in range(200)][-50:] for flood in (quick, far, slow))
    assert MAX_QUEUE_DELAY / 2 < sum(quick_waits) / len(quick_waits) - quick.way < 1.5 * MAX_QUEUE_DELAY
    assert max(quick_waits) - quick.way < 2 * MAX_QUEUE_DELAY
    assert far.pacing.max_lead(KEY) > 3 * MIN_LEAD, "path delay is not queueing delay"
    assert max(far_waits) - far.way < 2 * MAX_QUEUE_DELAY
    assert slow.pacing.max_lead(KEY) == MIN_LEAD


def flood_among(members: int, stalled: int) -> Pacing:
    """Run a flood in which all members report immediately, except a changing few that are twice
    `MAX_QUEUE_DELAY` late."""
    one, acked, now = Pacing(), 0, 0.0
    for peer in range(members):
        one.on_report(KEY, peer, 0, MAX_BLOCK, now)
    for turn in range(100):
        one.on_ack(REPORT_EVENTS, now)
        acked += one.max_lead(KEY)
        assert one.window(KEY, acked, now) == 0, "it waits for them"
        late = {(turn * stalled + number) % members for number in range(stalled)}
        for peers, seconds in ((set(range(members)) - late, 0.01), (late, 2 * MAX_QUEUE_DELAY)):
            now += seconds if peers else 0.0
            for peer in sorted(peers):
                one.on_report(KEY, peer, acked, MAX_BLOCK, now)
    return one


def test_a_few_members_that_are_late_do_not_make_all_others_wait() -> None:
    """Every member sometimes has to request a message that its tree missed. Only many late members indicate
    queueing."""
    assert flood_among(20, 0).max_lead(KEY) > 2 * MIN_LEAD
    assert flood_among(20, 20 // LATE_REPORT_DIVISOR - 2).max_lead(KEY) > 2 * MIN_LEAD
    assert flood_among(20, 20 // LATE_REPORT_DIVISOR + 1).max_lead(KEY) == MIN_LEAD


def test_the_lead_does_not_grow_while_the_publisher_is_not_blocked() -> None:
    """Otherwise a quiet publisher would begin a flood by filling all queues."""
    one, now = paced(a=0), 0.0
    for seq in range(REPORT_EVENTS, 100 * REPORT_EVENTS, REPORT_EVENTS):
        now += 5.0
        one.window(KEY, seq, now)
        one.on_report(KEY, ord("a"), seq, MAX_BLOCK, now + 0.01)
    assert one.max_lead(KEY) == MIN_LEAD


def test_acknowledgement_times_are_bounded() -> None:
    """A member that is further behind is measured against the oldest time, which understates its delay."""
    one = paced(a=0)
    for seq in range(1, 10 * MAX_ACK_TIMES):
        one.window(KEY, seq, float(seq))
    sequence = paced_sequence(one, KEY)
    assert len(sequence.ack_times) == MAX_ACK_TIMES
    one.on_report(KEY, ord("a"), 5, MAX_BLOCK, 1_000.0)
    assert sequence.ack_times[0] == (9 * MAX_ACK_TIMES, 9.0 * MAX_ACK_TIMES)


def test_the_sequences_that_are_followed_have_a_bound() -> None:
    one = Pacing()
    for number in range(MAX_SEQUENCES + 1):
        one.on_report((f"author {number}", "e"), 1, 0, MAX_BLOCK, 0.0)
    assert one.window(("author 0", "e"), 10_000, 0.0) == INITIAL_WINDOW, "the oldest is not followed any more"
    assert one.window((f"author {MAX_SEQUENCES}", "e"), 10_000, 0.0) == 0
    held = [f"author {number}" for number in range(1, MAX_SEQUENCES)]
    for author in held:
        one.window((author, "e"), 10_000, 0.0)
    one.on_report(("another", "e"), 1, 0, MAX_BLOCK, 0.0)
    assert ("author 1", "e") in one.check(CHECK_INTERVAL), "a blocked sequence that is evicted is released too"
    assert one.window(("author 1", "e"), 10_000, CHECK_INTERVAL) == INITIAL_WINDOW


Steps = st.lists(
    st.one_of(
        st.tuples(st.just("heard"), st.integers(0, 4), st.integers(0, 6_000)),
        st.tuples(st.just("acked"), st.just(0), st.integers(0, 6_000)),
        st.tuples(st.just("gone"), st.integers(0, 4), st.just(0)),
        st.tuples(st.just("time"), st.just(0), st.integers(1, 8)),
    ),
    max_size=120,
)


def test_members_that_stall_together_block_a_publisher_no_longer_than_one() -> None:
    one, now, acked, quick = Pacing(), 0.0, 2 * REPORT_EVENTS, 20
    for member in range(quick):
        one.on_report(KEY, member, REPORT_EVENTS + member, MAX_BLOCK, now)
    while now <= MAX_BLOCK + 3 * CHECK_INTERVAL:
        one.on_report(KEY, quick, acked, MAX_BLOCK, now)
        acked += one.window(KEY, acked, now)
        now += CHECK_INTERVAL
        one.check(now)
    assert one.left_behind == 20
    assert list(member_positions(one, KEY)) == [quick]


@given(Steps)
def test_the_slowest_member_is_tracked_and_every_blocked_publisher_is_checked(
    steps: list[tuple[str, int, int]],
) -> None:
    """The state is compared with a full count of the members at each step."""
    one, now, acked = Pacing(), 0.0, 0
    said: dict[int, int] = {}
    for what, member, number in steps:
        match what:
            case "heard":
                one.on_report(KEY, member, said.get(member, 0) + number, MAX_BLOCK, now)
                said[member] = said.get(member, 0) + number
            case "acked":
                acked += number
            case "gone":
                one.remove_member(member)
                said.pop(member, None)
            case _:
                for _ in range(number):
                    now += CHECK_INTERVAL
                    one.check(now)
        room, followed = one.window(KEY, acked, now), member_positions(one, KEY)
        assert set(followed.items()) <= set(said.items())
        expected = min(followed.values(), default=acked) + one.max_lead(KEY) - acked
        assert room == max(0, min(one.size, expected))
        assert (room < one.size) == (one.next_due() is not None)
    for _ in range(int(MAX_BLOCK / CHECK_INTERVAL) * 6):
        now += CHECK_INTERVAL
        one.check(now)
        one.window(KEY, acked, now)
    assert one.window(KEY, acked, now) == one.size, "at worst five members spend their budgets in turn"
