"""Gossiped events wait for their predecessor in the hub's order, within bounds of size and time."""

import pytest

from broker.protocol.codec import decode
from broker.protocol.topics.order import GossipOrder, GossipRun, split_at_marks, with_mark
from broker.protocol.topics.positions import Origin
from broker.protocol.topics.sequence import Repair, Sequences

ANN, BOB = ("t", "ann", "e"), ("t", "bob", "e")


def run(key, first, count=1, previous=None):
    return GossipRun(key, first, [None] * count, 100, previous)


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


def test_waiting_events_are_bounded():
    sequences = Sequences("start")
    order = GossipOrder(sequences, 2 * run(ANN, 1).cost)
    for seq in (2, 3, 4):
        order.hold(run(ANN, seq))
    assert list(order.without_held(Repair(*ANN, 1, 5))) == [Repair(*ANN, 1, 1), Repair(*ANN, 4, 5)]
    assert [one.first for one in order.take_through(ANN, 9)] == [2, 3]


def test_an_unmarked_event_waits_until_the_replay_of_other_sequences_has_arrived():
    sequences = Sequences("start")
    order = GossipOrder(sequences, 10_000)
    sequences.on_start(*BOB, 1, 1, 0.0)
    order.on_listed(BOB, 1)
    order.hold(run(ANN, 1))
    assert order.take_next() is None
    sequences.on_event(*BOB, 1, None, 0.0)
    assert order.take_next() == run(ANN, 1)


def test_a_waiting_event_that_the_hub_has_lost_waits_for_its_predecessor_but_not_for_the_replay():
    sequences = Sequences("start")
    order = GossipOrder(sequences, 10_000)
    sequences.on_start(*BOB, 1, 2, 0.0)
    order.on_listed(BOB, 2)
    order.hold(waiting := run(ANN, 1, previous=Origin(*BOB[1:], 1)))
    assert (order.on_lost(Repair(*ANN, 1, 2)), order.take_next()) == ([Repair(*ANN, 2, 2)], None)
    sequences.on_lost(*BOB, 1, 1, 0.0)
    assert order.take_next() == waiting


@pytest.mark.parametrize("connected", [True, False])
def test_events_stop_waiting_for_a_hub_that_does_not_answer_but_without_one_not_for_a_predecessor(connected):
    sequences = Sequences("start")
    order = GossipOrder(sequences, 10_000)
    order.awaited["t"] = ""
    plain, marked = run(ANN, 1), run(BOB, 1, previous=Origin("eve", "e", 1))
    for one in (plain, marked):
        order.hold(one)
        sequences.on_swarm_head(*one.key, 1, 0.0)
    while (now := sequences.next_due()) < 7:
        sequences.due_repairs(now)
        assert (list(order.take_overdue(connected=connected)), order.take_next()) == ([], None)
    sequences.due_repairs(now)
    released = [*order.take_overdue(connected=connected), *iter(order.take_next, None)]
    assert released == ([plain, marked] if connected else [plain])
