"""The components of a swarm at the hub: the forward queue, head timers and limits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import pytest

from broker import _gossip_ext as ext
from broker.hub.gossip import directory, swarms
from broker.hub.gossip import forwarding as forwards
from broker.hub.gossip.forwarding import (
    HEAD_DELAYS,
    MAX_RUN_EVENTS,
    ForwardQueue,
    HeadTimers,
)
from broker.protocol.topics.sequence import Sequences
from tests.hub.gossip.rig import (
    EPOCH,
    a_gossip_peer,
    event_rates_after_one_second,
    gossip_peers,
    streamed_details,
)
from tests.rig import MetricValues, a_hub, a_peer, until

KEY, OTHER = ("author", EPOCH), ("other", EPOCH)


class FakeSwarm:
    """A swarm handle that accepts events up to its capacity."""

    def __init__(self, room: int = 10**6) -> None:
        self.room = room
        self.taken: list[tuple[str | None, int, int]] = []

    def publish(self, epoch: str, first_seq: int, frames: Sequence[bytes], *, author: str | None = None) -> bool:
        if len(frames) > self.room:
            return False
        self.room -= len(frames)
        self.taken.append((author, first_seq, len(frames)))
        return True


def flush(one: ForwardQueue, swarm: FakeSwarm, *others: FakeSwarm) -> bool:
    return one.flush(cast(ext.Swarm, swarm), [cast(ext.Swarm, other) for other in others])


def test_consecutive_events_are_forwarded_together() -> None:
    one, swarm, old = ForwardQueue(), FakeSwarm(), FakeSwarm(2)
    for key, seq in ((KEY, 1), (KEY, 2), (OTHER, 1), (KEY, 3), (KEY, 5)):
        one.add(key, seq, [b"x"])
    assert flush(one, swarm, old)
    assert swarm.taken == [("author", 1, 2), ("other", 1, 1), ("author", 3, 1), ("author", 5, 1)]
    assert old.taken == [("author", 1, 2)], "an old generation gets what it has capacity for"
    assert len(one) == 0


def test_a_run_has_bounds_in_events_and_bytes() -> None:
    one, swarm = ForwardQueue(), FakeSwarm()
    for seq in range(1, MAX_RUN_EVENTS + 2):
        one.add(KEY, seq, [b"x"])
    one.add(OTHER, 1, [b"x" * 200_000])
    one.add(OTHER, 2, [b"x" * 200_000])
    flush(one, swarm)
    assert [count for _, _, count in swarm.taken] == [MAX_RUN_EVENTS, 1, 1, 1]


def test_the_forward_queue_is_bounded_and_discards_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwards, "MAX_WAITING_EVENTS", 2 * MAX_RUN_EVENTS)
    one, swarm = ForwardQueue(), FakeSwarm(0)
    for seq in range(1, 2 * MAX_RUN_EVENTS + 2):
        one.add(KEY, seq, [b"x"])
    assert not flush(one, swarm)
    assert one.left_out == MAX_RUN_EVENTS
    swarm.room = 10**6
    assert flush(one, swarm)
    assert swarm.taken[0] == ("author", MAX_RUN_EVENTS + 1, MAX_RUN_EVENTS)


def test_the_forward_queue_is_bounded_in_bytes_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwards, "MAX_WAITING_BYTES", 3_000)
    one, swarm = ForwardQueue(), FakeSwarm(0)
    for key, seq in ((KEY, 1), (OTHER, 1), (KEY, 2), (OTHER, 2)):
        one.add(key, seq, [b"x" * 1_000])
    assert one.left_out == 1, "the oldest"
    assert len(one) == 3
    swarm.room = 10**6
    assert flush(one, swarm)
    assert swarm.taken == [("other", 1, 1), ("author", 2, 1), ("other", 2, 1)]
    for seq in range(3, 6):
        one.add(KEY, seq, [b"x" * 1_000])
    assert one.left_out == 1, "what was handed over does not count any more"
    one.add(OTHER, 3, [b"x" * 3_001])
    assert (one.left_out, len(one)) == (5, 0), "one that is larger than the bound is left to repair"


def test_a_head_is_announced_at_growing_intervals_and_then_no_more() -> None:
    one = HeadTimers()
    one.on_event(KEY, 7, 0.0)
    told: list[tuple[float, str]] = []
    while (due := one.next_due()) is not None:
        assert not one.pop_due(due - 0.01)
        told += [(due, key[0]) for key, _ in one.pop_due(due)]
    stream = [at for at, who in told if who == "author"]
    assert stream == [sum(HEAD_DELAYS[: count + 1]) for count in range(len(HEAD_DELAYS))]
    one.on_event(KEY, 8, 100.0)
    assert one.pop_due(101.0) == [(KEY, 8)]


def test_the_head_of_each_of_1500_publishers_is_announced_though_fewer_are_tracked() -> None:
    one, keys = HeadTimers(1_000), [(f"author {number}", EPOCH) for number in range(1_500)]
    evicted = [head for seq, key in enumerate(keys, 1) for head in one.on_event(key, seq, 0.0)]
    assert len(evicted) == 500
    assert evicted + one.pop_due(HEAD_DELAYS[0]) == [(key, seq) for seq, key in enumerate(keys, 1)]


def test_a_sequence_can_begin_where_something_else_ended() -> None:
    one: Sequences[int] = Sequences(since="start")
    one.begin("a", "author", EPOCH, 5, 0.0)
    assert one.on_event("a", "author", EPOCH, 4, 4, 0.0) == []
    assert one.on_event("a", "author", EPOCH, 5, 5, 0.0) == [5]
    one.begin("a", "author", EPOCH, 50, 0.0)
    assert one.on_event("a", "author", EPOCH, 6, 6, 0.0) == [6], "it is known already"
    assert [verdict.status for verdict in one.verdicts()] == ["complete"]


async def test_publishers_wait_for_acknowledgements_while_gossip_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        a_hub(topics={"carrier": "gossip"}) as hub,
        a_peer(hub.ticket) as old,
        gossip_peers(hub, "x", want=True) as (x,),
    ):
        swarm = hub.router.swarms.by_topic["a"]
        (handle,) = swarm.handles.values()
        full = FakeSwarm(0)
        monkeypatch.setitem(cast("dict[int, Any]", swarm.handles), 1, full)
        for _ in range(300):
            old.send("a", 1)
        await until(lambda: hub.router.topics.by_name["a"].published == 300)
        await old_answers(old)
        assert not [message for message in old.received if message["type"] == "topic.ack"]
        swarm.handles[1] = handle
        hub.router.swarms.swarm_drained(handle.id)
        hub.router.flush_all()
        await old.receive("topic.ack", seq=300)
        await until(lambda: len(x.events) >= 300)


async def old_answers(peer: Any) -> None:
    """Wait until everything that the hub has sent so far has arrived."""
    peer.send("call.requested", {"requestId": "1", "operationId": "hub.topics", "input": None})
    await peer.receive("call.responded")


async def test_a_topic_with_more_publishers_than_can_be_listed_uses_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "MAX_LISTED_PUBLISHERS", 1)
    scopes = {"all": {"subscribe": [">"], "publish": [">"], "call": [">"]}}
    config = {"access": {"scopes": scopes, "default": ["all"]}, "topics": {"carrier": "gossip"}}
    async with (
        a_hub(**config) as hub,
        a_peer(hub.ticket) as one,
        a_peer(hub.ticket) as two,
        gossip_peers(hub, "x", want=True) as (x,),
    ):
        one.send("a", 1)
        await until(lambda: len(x.events) == 1)
        two.send("a", 2)
        await until(lambda: "a" not in hub.router.swarms.by_topic)
        one.send("a", 3)
        await until(lambda: 3 in streamed_details(x) and 2 in streamed_details(x))
        x.send("topic.swarm", {"topic": "a", "generation": 0, "joined": False, "want": True})
        await x.receive("hub.error", code="NO_SWARM")


async def test_a_non_hex_epoch_is_refused_on_a_gossip_topic() -> None:
    async with a_hub(topics={"carrier": "gossip"}) as hub, a_gossip_peer(hub, "x") as x:
        x.publish("a", 1, epoch="ZZZZZZZZZZZZZZZZ")
        error = await x.receive("hub.error", code="VALIDATION_ERROR")
        assert error["about"] == "a"
        assert hub.router.topics.by_name["a"].published == 0


async def test_swarms_beyond_the_bound_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(swarms, "MAX_SWARMS", 1)
    async with a_hub(topics={"carrier": "gossip"}) as hub, a_peer(hub.ticket) as one:
        one.send("a", 1)
        one.send("b", 1)
        await until(lambda: MetricValues(hub)("limited_total", limit="swarms") == 1)
        assert list(hub.router.swarms.by_topic) == ["a"]


async def test_an_idle_topic_does_not_hide_the_event_rate_of_a_busy_one() -> None:
    """Topics are evaluated in the order of their last event, and a newly opened one is last."""
    async with a_hub() as hub, a_peer(hub.ticket) as one:
        one.send("a", 1)
        await until(lambda: "a" in hub.router.topics.by_name)
        looking = hub.router.swarms
        assert event_rates_after_one_second(looking) == {"a": 1.0}
        one.send("a", 2)
        await until(lambda: hub.router.topics.by_name["a"].published == 2)
        hub.router.topics.get_or_open("new")
        assert event_rates_after_one_second(looking) == {"new": 0.0, "a": 1.0}
        assert event_rates_after_one_second(looking) == {}
