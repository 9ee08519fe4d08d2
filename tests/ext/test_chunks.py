"""Events that fit no batch travel in signed chunks. Chunks that are invalid are dropped and counted."""

from __future__ import annotations

import pytest

from broker import _gossip_ext as ext
from broker.protocol.gossip.batches import Frame
from tests.ext import swarms
from tests.ext.chunks import announcement, chunk
from tests.ext.pair import Node, wait_until
from tests.ext.rig import EPOCH, HONEST, OTHER, assert_rejected, publication, swarm_with_forger
from tests.ext.swarms import MAX_EVENT_BYTES, join, peers, receive_events, reference_to, sized

pytestmark = pytest.mark.timeout(120)

MAX_HELD_BYTES = 2 * MAX_EVENT_BYTES
"""A limit in gossip_ext/src/wire/chunk.rs."""

EVENT = publication().publish("".join(f"{number:05}" for number in range(600)))
END = len(EVENT)


def next_batch(a: Node, at_a: ext.Swarm) -> list[Frame]:
    item = a.wait(ext.BATCH, conn=at_a.id)
    assert item[2:5] == (HONEST, EPOCH, 1)
    return item[5]


def relay(forger: ext.Swarm, *messages: bytes) -> None:
    for message in messages:
        forger.relay(message)


def test_a_large_event_arrives_in_chunks_between_its_neighbours_in_the_sequence() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        assert at_a.max_event_bytes() == MAX_EVENT_BYTES
        frames = [sized(a.node_id, seq, size) for seq, size in enumerate((200, 900_000, 200, 4_097, 200), 1)]
        assert at_a.publish(swarms.EPOCH, 1, frames)
        assert list(receive_events(b, at_b, 5).items()) == list(enumerate(frames, 1))
        counted = at_b.counters()
        assert counted["chunks_in"] == at_a.counters()["chunks_out"] > 900_000 // swarms.MESSAGE_BYTES
        assert (counted["chunks_dropped"], counted["chunk_bytes"], at_b.arriving(60)) == (0, 0, [])


@pytest.mark.slow
def test_the_largest_event_arrives_and_a_larger_one_is_a_reference() -> None:
    with peers(2, 65_536) as (a, b):
        at_a, at_b = join([a, b])
        largest, larger = sized(a.node_id, 1, MAX_EVENT_BYTES), sized(a.node_id, 2, MAX_EVENT_BYTES + 1)
        swarms.publish(a, at_a, 1, [largest])
        assert receive_events(b, at_b, 1) == {1: largest}
        chunks = at_a.counters()["chunks_out"]
        swarms.publish(a, at_a, 2, [larger])
        assert receive_events(b, at_b, 1) == {2: reference_to(larger)}
        assert at_a.counters()["chunks_out"] == chunks


def test_chunks_may_come_in_any_order_and_wait_for_their_announcement() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        relay(forger, chunk(EVENT, 2_000, END), chunk(EVENT, 0, 1_000), chunk(EVENT, 1_000, 2_000))
        wait_until(lambda: at_a.counters()["chunks_in"] == 3)
        a.collect(0)
        assert ext.BATCH not in a.kinds()
        forger.relay(announcement(EVENT))
        assert next_batch(a, at_a) == [EVENT]


def test_an_event_with_a_missing_chunk_is_a_reference_until_that_chunk_arrives() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        relay(forger, chunk(EVENT, 0, 1_000), chunk(EVENT, 2_000, END), announcement(EVENT))
        assert next_batch(a, at_a) == [reference_to(EVENT)]
        assert at_a.arriving(60) == [(HONEST, EPOCH, 1)]
        wait_until(lambda: not at_a.arriving(0.05))
        assert at_a.counters()["chunk_bytes"] >= END - 1_000
        forger.relay(chunk(EVENT, 1_000, 2_000))
        assert next_batch(a, at_a) == [EVENT]
        assert at_a.counters()["chunk_bytes"] == 0


def test_overlapping_chunks_are_dropped_and_spoil_nothing() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        forger.relay(chunk(EVENT, 1_000, 2_000))
        overlaps = [(0, 1_001), (1_999, END), (1_200, 1_300), (0, END), (1_000, 2_000)]
        relay(forger, *(chunk(EVENT, start, end, data=b"?" * (end - start)) for start, end in overlaps))
        relay(forger, chunk(EVENT, 0, 1_000), chunk(EVENT, 2_000, END), announcement(EVENT))
        assert next_batch(a, at_a) == [EVENT]
        assert at_a.counters()["chunks_dropped"] == len(overlaps)


@pytest.mark.parametrize(
    ("message", "counter"),
    [
        pytest.param(chunk(EVENT, 0, 1_000, size=MAX_EVENT_BYTES + 1), "malformed", id="oversized event"),
        pytest.param(chunk(EVENT, 0, 1_000, size=999), "malformed", id="longer than its event"),
        pytest.param(chunk(EVENT, 2**32 - 1, 0, data=b"x"), "malformed", id="offset beyond the end"),
        pytest.param(chunk(EVENT, 0, 0), "malformed", id="empty"),
        pytest.param(chunk(EVENT, 0, 1_000)[:100], "malformed", id="cut short"),
        pytest.param(chunk(EVENT, 0, END)[:-64] + chunk(EVENT, 0, 9)[-64:], "bad_signature", id="wrong signature"),
        pytest.param(chunk(EVENT, 0, END, topic="another"), "bad_signature", id="another topic"),
        pytest.param(chunk(EVENT, 0, END, signer=OTHER), "not_allowed", id="signed for another publisher"),
    ],
)
def test_an_invalid_chunk_is_counted_and_takes_no_memory(message: bytes, counter: str) -> None:
    with swarm_with_forger() as (a, at_a, forger):
        assert_rejected(a, at_a, forger, message, counter)
        assert (at_a.counters()["chunks_in"], at_a.counters()["chunk_bytes"]) == (0, 0)
        forger.relay(announcement(EVENT))
        assert next_batch(a, at_a) == [reference_to(EVENT)]


def test_a_chunk_of_a_member_that_may_not_publish_is_refused() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        at_a.allow(hubs=[], authors=[HONEST])
        assert_rejected(a, at_a, forger, chunk(EVENT, 0, 1_000, signer=OTHER, author=OTHER), "not_allowed")
        assert at_a.counters()["chunk_bytes"] == 0


def test_an_event_that_does_not_match_its_hash_is_dropped() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        wrong = chunk(EVENT, 1_000, 2_000, data=b"7" * 1_000)
        relay(forger, chunk(EVENT, 0, 1_000), wrong, chunk(EVENT, 2_000, END), announcement(EVENT))
        assert next_batch(a, at_a) == [reference_to(EVENT)]
        assert (at_a.counters()["chunks_dropped"], at_a.counters()["chunk_bytes"]) == (3, 0)


def test_an_event_that_contradicts_its_announcement_is_dropped() -> None:
    event = publication(2).publish("x" * 3_000)
    with swarm_with_forger() as (a, at_a, forger):
        relay(forger, chunk(event, 0, len(event), seq=1), announcement(event, seq=1))
        assert next_batch(a, at_a) == [reference_to(event)]
        assert at_a.counters()["malformed"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count"), [(60_000, 400), (1, 1_500)], ids=["large chunks", "many events"])
def test_unfinished_events_stay_within_the_byte_limit(size: int, count: int) -> None:
    with swarm_with_forger() as (a, at_a, forger):
        for seq in range(1, count + 1):
            forger.relay(chunk(b"x" * size, 0, size, seq=seq, size=MAX_EVENT_BYTES, signer=OTHER, author=OTHER))
            if seq % 20 == 0:
                wait_until(lambda seq=seq: at_a.counters()["chunks_in"] == seq)
                assert at_a.counters()["chunk_bytes"] <= MAX_HELD_BYTES
        relay(forger, chunk(EVENT, 0, 1_000), chunk(EVENT, 1_000, END), announcement(EVENT))
        assert next_batch(a, at_a) == [EVENT], "a valid event still finds room"
        held = sorted(seq for _, _, seq in at_a.arriving(60))
        dropped = at_a.counters()["chunks_dropped"]
        assert dropped > 0
        assert held == list(range(dropped + 1, count + 1)), "the oldest went"
        assert len(held) * size <= MAX_HELD_BYTES
