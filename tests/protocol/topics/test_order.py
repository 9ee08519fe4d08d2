"""Events wait for their predecessor in the hub's order, within bounds of size and time."""

from itertools import permutations

import pytest

from broker.protocol.codec import decode
from broker.protocol.topics.order import MAX_REQUESTS, Arrival, HubOrder, split_at_marks, with_mark
from broker.protocol.topics.positions import Origin
from broker.protocol.topics.sequence import Repair, Sequences

ANN, BOB = ("t", "ann", "e"), ("t", "bob", "e")


def run(key, first, count=1, previous=None, is_ordered=True):
    return Arrival(key, first, [None] * count, 100, previous and Origin(*previous[0][1:], previous[1]), is_ordered)


class Subscriber:
    def __init__(self, max_bytes=10_000):
        self.has_hub = True
        self.sequences = Sequences("start")
        self.order = HubOrder(self.sequences, max_bytes, lambda: self.has_hub)

    def offer(self, *arrivals):
        """Return the events that are delivered now, as the publisher's initial and the number."""
        for one in arrivals:
            self.order.hold(one)
            self.sequences.on_swarm_head(*one.key, one.last, 0.0)
        delivered = []
        for key, first, events, *_ in self.order.take_next():
            names = [f"{key[1][0]}{seq}" for seq in range(first, first + len(events))]
            delivered += self.sequences.on_run(*key, first, names, 0.0)
        return delivered


@pytest.mark.parametrize(
    "frame", [b'{"type":"t","detail":1.50,"meta":{"seq":1}}', b'{"meta":{"seq":1},"type":"t","detail":{"a":{}}}']
)
def test_a_mark_is_added_and_removed_without_changing_the_event(frame):
    previous, plain = Origin("bob", "e", 3), decode(frame)
    parts = list(split_at_marks(7, [plain, decode(with_mark(frame, previous)), plain]))
    assert parts == [(7, [plain], None), (8, [plain, plain], previous)]


@pytest.mark.parametrize("value", [b"1", b"{}", b'{"author":1}'])
def test_a_publishers_own_field_of_that_name_is_no_mark(value):
    event = decode(b'{"type":"t","detail":0,"meta":{"follows":%s}}' % value)
    assert list(split_at_marks(1, [event])) == [(1, [event], None)]
    assert "follows" in event.meta


@pytest.mark.parametrize("arrivals", list(permutations(range(4))))
def test_events_are_delivered_in_the_hubs_order_however_they_arrive(arrivals):
    runs = [run(ANN, 1, 2), run(BOB, 1, previous=(ANN, 2)), run(BOB, 2), run(ANN, 3, previous=(BOB, 2))]
    subscriber = Subscriber()
    assert [event for at in arrivals for event in subscriber.offer(runs[at])] == ["a1", "a2", "b1", "b2", "a3"]
    assert not subscriber.order.held


def test_waiting_events_are_bounded_and_are_not_requested():
    subscriber = Subscriber(2 * run(ANN, 1).cost)
    assert subscriber.offer(*(run(ANN, seq) for seq in (2, 3, 4))) == []
    assert list(subscriber.order.to_request(Repair(*ANN, 1, 5))) == [Repair(*ANN, 1, 1), Repair(*ANN, 4, 5)]


def test_a_copy_with_another_predecessor_replaces_one_from_before_a_restart():
    subscriber = Subscriber()
    assert subscriber.offer(run(ANN, 1, previous=(BOB, 1))) == []
    assert subscriber.offer(run(ANN, 1)) == ["a1"]
    assert not subscriber.order.held


def test_events_behind_several_losses_keep_the_order_of_their_arrival():
    subscriber, eve = Subscriber(), ("t", "eve", "e")
    assert subscriber.offer(run(BOB, 1, previous=(eve, 1)), run(ANN, 2)) == []
    for key in (ANN, eve):
        (lost,) = subscriber.order.on_lost(Repair(*key, 1, 1))
        subscriber.sequences.on_lost(*lost, 0.0)
    assert subscriber.offer() == ["b1", "a2"]


@pytest.mark.parametrize("end", ["copy", "disconnect", "lost"])
def test_an_event_that_bypassed_the_hub_waits_for_the_hubs_copy_while_there_can_be_one(end):
    subscriber = Subscriber()
    assert subscriber.offer(run(ANN, 1, is_ordered=False), run(BOB, 1)) == ["b1"]
    subscriber.has_hub = end != "disconnect"
    if end == "lost":
        assert subscriber.order.on_lost(Repair(*ANN, 1, 1)) == []
    assert subscriber.offer(*[run(ANN, 1, previous=(BOB, 1))] * (end == "copy")) == ["a1"]


def test_a_waiting_event_is_requested_in_the_end_and_stops_waiting_if_the_hub_does_not_answer():
    subscriber, requested = Subscriber(), []
    subscriber.offer(run(ANN, 1, previous=(BOB, 1)))
    for _ in range(MAX_REQUESTS + 1):
        assert not list(subscriber.order.take_overdue())
        (repair,) = subscriber.sequences.due_repairs(subscriber.sequences.next_due())
        requested.append(list(subscriber.order.to_request(repair)) == [repair])
    assert requested == [False, False, True, True, True]
    assert [one.first for one in subscriber.order.take_overdue()] == [1]


def test_events_that_bypassed_the_hub_are_requested_all_at_once_and_stop_waiting_together():
    subscriber = Subscriber()
    subscriber.offer(*(run(ANN, seq, is_ordered=False) for seq in range(1, 6)))
    for _ in range(MAX_REQUESTS + 1):
        (repair,) = subscriber.sequences.due_repairs(subscriber.sequences.next_due())
        assert list(subscriber.order.to_request(repair)) == [Repair(*ANN, 1, 5)]
    (first,) = subscriber.order.take_overdue()
    subscriber.sequences.on_run(*ANN, first.first, first.events, 0.0)
    assert subscriber.offer() == ["a2", "a3", "a4", "a5"]
