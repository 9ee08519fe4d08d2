"""An outbox's queue drains a backlog over a modelled line. It fills the line, and queues little before new events."""

from collections import deque

import pytest

from broker.protocol.codec import decode, encode
from broker.protocol.topics.outbox_queue import OutboxQueue, StoredEvent

ROUND_TRIP = 0.1
EVENT_BYTES = 370


def drain(count, rate, *, may_probe=True, round_trip=ROUND_TRIP):
    """Return the seconds for the backlog, the longest that a new event would have queued, and the bytes sent."""
    queue = OutboxQueue(count * EVENT_BYTES if may_probe else 0)
    events = []
    for position in range(count):
        topic, seq = f"t{position % 4}", position // 4 + 1
        frame = encode(topic, None, {"seq": seq}).ljust(EVENT_BYTES)
        events.append(StoredEvent(position, topic, "epoch", seq, frame, True))
    queue.on_read(events, count)
    now = free_at = longest = sent = 0
    acks = deque()
    while len(queue.acknowledged) < count:
        queue.advance(now, 1024 * 1024)
        for frame in queue.frames:
            sent += len(frame)
            free_at = max(free_at, now) + len(frame) / rate
            message = decode(frame)
            numbers = message.meta or message.detail
            acks.append((numbers.get("topic", message.type), "epoch", numbers["seq"], free_at + round_trip))
        queue.frames.clear()
        longest = max(longest, free_at - now)
        *_, now = ack = acks.popleft()
        queue.on_ack(*ack)
    return now, longest, sent


@pytest.mark.parametrize("may_probe", [True, False])
@pytest.mark.parametrize(("kbit", "most_seconds"), [(64, 4.5), (256, 2.5), (2_000, 2.5)])
def test_a_backlog_fills_a_slow_line_and_delays_new_events_by_seconds(kbit, most_seconds, may_probe):
    rate = kbit * 125
    seconds, longest, sent = drain(3_000, rate, may_probe=may_probe)
    assert longest < most_seconds
    assert seconds < sent / rate + 4 * ROUND_TRIP
    assert sent < 3_000 * EVENT_BYTES * 1.04


def test_a_probe_saves_a_round_trip_on_a_fast_line():
    assert drain(1_440, 1e9)[0] == pytest.approx(2 * ROUND_TRIP, abs=0.01)
    assert drain(1_440, 1e9, may_probe=False)[0] == pytest.approx(3 * ROUND_TRIP, abs=0.01)


def test_a_long_round_trip_does_not_close_the_window():
    assert drain(3_000, 1e9, round_trip=2.5)[0] < 10 * 2.5


def test_a_small_backlog_sends_no_padding():
    assert drain(600, 1e9)[2] < 600 * EVENT_BYTES + 1_000
