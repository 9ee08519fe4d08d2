"""The choice between stream and gossip delivery."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.gossip import mode
from broker.protocol.gossip.mode import ModeSelector, StreamBudget, TopicLoad
from broker.protocol.gossip.policy import MIN_COST, MIN_SUBSCRIBERS, RETURN_DELAY

BUDGET = StreamBudget(uplink_bytes=1_000_000, deliveries=10_000)


def load(subscribers: int, *, events: float = 0.0, size: float = 0.0) -> TopicLoad:
    return TopicLoad(subscribers=subscribers, events=events, bytes=size)


def moves_at(selector, its_load, now, budget=BUDGET):
    """Apply the cause that a load gives, and return whether there was one."""
    if cause := selector.evaluate(its_load, budget, now):
        selector.change(cause)
    return cause is not None


def select_modes(topics, budget, now):
    causes, selectors = mode.select_modes(topics, budget, now), {topic: one for topic, one, _ in topics}
    for topic, cause in causes.items():
        selectors[topic].change(cause)
    return list(causes)


@pytest.mark.parametrize(("cause", "returns"), [("heavy", True), ("burst", False)])
def test_a_topic_that_a_burst_has_moved_must_fit_the_estimated_uplink_to_return(cause, returns):
    one, budget = ModeSelector("auto"), StreamBudget(uplink_bytes=1e9, deliveries=1e9, uplink=100_000)
    one.change(cause)
    assert any(moves_at(one, load(10, size=10_000), now, budget) for now in (0, RETURN_DELAY)) is returns


def test_a_topic_moves_when_bytes_or_deliveries_pass_the_budget() -> None:
    for heavy in (load(10, size=100_001), load(10, events=1_001)):
        one = ModeSelector("auto")
        assert not moves_at(one, load(10, events=1_000, size=100_000), 0.0)
        assert moves_at(one, heavy, 1.0)
        assert one.gossip


def test_a_few_subscribers_stay_with_the_stream_whatever_it_costs() -> None:
    one = ModeSelector("auto")
    assert not moves_at(one, load(MIN_SUBSCRIBERS - 1, size=1e9), 0.0)
    assert moves_at(one, load(MIN_SUBSCRIBERS, size=1e9), 1.0)


def test_a_topic_returns_to_streams_after_ten_consecutive_cheap_seconds() -> None:
    one = ModeSelector("auto")
    moves_at(one, load(10, size=200_000), 0.0)
    cheap, dear = load(10, size=79_000), load(10, size=81_000)
    assert not moves_at(one, cheap, 1.0)
    assert not moves_at(one, dear, 5.0), "so near the budget, the topic could flap"
    assert not moves_at(one, cheap, 6.0)
    assert not moves_at(one, cheap, 6.0 + RETURN_DELAY - 0.1)
    assert moves_at(one, cheap, 6.0 + RETURN_DELAY)
    assert not one.gossip


def test_the_quiet_time_begins_again_after_a_burst() -> None:
    one = ModeSelector("auto")
    moves_at(one, load(10, size=200_000), 0.0)
    assert not moves_at(one, load(10), 1.0)
    one.note_busy()
    assert not moves_at(one, load(10), 1.0 + RETURN_DELAY)
    assert moves_at(one, load(10), 1.0 + 2 * RETURN_DELAY)


def test_a_configured_mode_never_changes() -> None:
    stream, gossip = ModeSelector("stream"), ModeSelector("gossip")
    for second in range(60):
        assert not moves_at(stream, load(1_000, size=1e9), second)
        assert not moves_at(gossip, load(0), second)
    stream.change("request", 1)
    stream.change("resume")
    assert not stream.gossip
    assert gossip.gossip


def test_a_request_for_gossip_holds_while_its_spoke_is_connected() -> None:
    one = ModeSelector("auto")
    one.change("request", 1)
    assert one.gossip
    assert not any(moves_at(one, load(0), float(second)) for second in range(60))
    one.change("withdrawal", 1)
    assert not moves_at(one, load(0), 60.0)
    assert moves_at(one, load(0), 60.0 + RETURN_DELAY)


def test_a_swarm_that_a_restarted_hub_finds_is_left_when_it_is_not_worth_it() -> None:
    one = ModeSelector("auto")
    one.change("resume")
    assert one.gossip
    assert not moves_at(one, load(1), 0.0)
    assert moves_at(one, load(1), RETURN_DELAY)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 100), st.floats(0, 1e5), st.floats(0, 1e7)), max_size=200))
def test_a_topic_never_moves_there_and_back_within_ten_seconds(steps: list[tuple[int, float, float]]) -> None:
    one, moves = ModeSelector("auto"), []
    for second, (subscribers, events, size) in enumerate(steps):
        if moves_at(one, load(subscribers, events=events, size=size), float(second)):
            moves.append(second)
    backs = moves[1::2]
    assert all(back - there >= RETURN_DELAY for there, back in zip(moves[::2], backs, strict=False))
    assert one.gossip == (len(moves) % 2 == 1)


def part(cost: float) -> TopicLoad:
    """Return a load whose streams cost this fraction of the budget."""
    return load(10, size=cost * BUDGET.uplink_bytes / 10)


def test_the_budget_applies_to_all_topics_together() -> None:
    carriers = {f"{number:03}": ModeSelector("auto") for number in range(100)}
    moved = select_modes([(topic, one, part(0.9)) for topic, one in carriers.items()], BUDGET, 0.0)
    assert len(moved) == 99
    assert sum(not one.gossip for one in carriers.values()) == 1


def test_the_most_expensive_topics_move_first_and_cheap_ones_stay() -> None:
    costs = {"a": 0.5, "b": 0.6, "c": 0.3, "d": MIN_COST / 2}
    carriers = {topic: ModeSelector("auto") for topic in costs}
    assert select_modes([(topic, carriers[topic], part(cost)) for topic, cost in costs.items()], BUDGET, 0.0) == ["b"]
    cheap = [(str(number), ModeSelector("auto"), part(MIN_COST * 0.9)) for number in range(200)]
    assert select_modes(cheap, BUDGET, 0.0) == []


def test_the_cheapest_topics_return_first_while_the_budget_allows() -> None:
    carriers = {topic: ModeSelector("auto") for topic in "abc"}
    for one in carriers.values():
        one.change("resume")
    costs = {"a": 0.5, "b": 0.1, "c": 0.3}
    topics = [(topic, carriers[topic], part(cost)) for topic, cost in costs.items()]
    assert select_modes(topics, BUDGET, 0.0) == []
    assert select_modes(topics, BUDGET, RETURN_DELAY) == ["b", "c"], "all three would cost over 80 % of the budget"


@pytest.mark.slow
@given(st.lists(st.tuples(st.floats(0, 3), st.integers(0, 20), st.booleans()), max_size=30))
def test_together_streams_stay_within_the_budget_and_none_moves_that_need_not(
    topics: list[tuple[float, int, bool]],
) -> None:
    carriers = [ModeSelector("auto") for _ in topics]
    loads = [load(many, size=cost * BUDGET.uplink_bytes / max(many, 1)) for cost, many, _ in topics]
    for one, (_, _, gossip) in zip(carriers, topics, strict=True):
        if gossip:
            one.change("resume")
    rows = [(str(index), one, its) for index, (one, its) in enumerate(zip(carriers, loads, strict=True))]
    moved = {int(topic) for topic in select_modes(rows, BUDGET, 0.0)}
    assert not any(topics[index][2] for index in moved), "no topic returns before RETURN_DELAY"
    costs = [its.cost(BUDGET) for its in loads]
    streams = [index for index, one in enumerate(carriers) if not one.gossip]
    could = [index for index in streams if costs[index] >= MIN_COST and topics[index][1] >= MIN_SUBSCRIBERS]
    left = sum(costs[index] for index in streams)
    assert left <= 1.0 + 1e-9 or not could
    if moved:
        cheapest = min(costs[index] for index in moved)
        assert all(costs[index] <= cheapest for index in could), "the most expensive first"
        assert left + cheapest > 1.0 - 1e-9
    assert not set(select_modes(rows, BUDGET, 0.0)), "asked again, it is the same"
