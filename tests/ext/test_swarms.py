"""Gossip between endpoints on loopback: which events arrive, in which form, and how they are counted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import pytest

from broker import _gossip_ext as ext
from broker.errors import Closed
from broker.events import Event
from broker.protocol.codec import Message, decode, decode_parts
from broker.protocol.gossip.batches import Frame
from tests.ext.pair import hub, wait_until
from tests.ext.swarms import (
    EPOCH,
    ID,
    MAX_EVENT_BYTES,
    TOPIC,
    dial_until,
    event,
    events,
    join,
    join_through,
    peers,
    publish,
    receive_events,
    reference_to,
    sized,
    wait_for_neighbour,
)


def test_two_members_exchange_events() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        assert at_a.neighbours() == [b.node_id]
        assert at_b.neighbours() == [a.node_id]
        for node, swarm, other, other_swarm in ((a, at_a, b, at_b), (b, at_b, a, at_a)):
            frames = events(node.node_id, 1, 3)
            assert swarm.publish(EPOCH, 1, frames)
            assert receive_events(other, other_swarm, 3, node.node_id) == dict(enumerate(frames, 1))
        assert (at_a.counters()["events_out"], at_a.counters()["events_in"]) == (3, 3)


def test_five_members_receive_every_event_once_except_their_own() -> None:
    with peers(5) as nodes:
        swarms = join(nodes)
        author, swarm = nodes[2], swarms[2]
        frames = events(author.node_id, 1, 2000)
        publish(author, swarm, 1, frames)
        for node, other in zip(nodes, swarms, strict=True):
            if node is not author:
                assert receive_events(node, other, 2000) == dict(enumerate(frames, 1))
        assert swarm.counters()["batches_in"] == 0
        assert ext.BATCH not in author.kinds()


def test_a_thousand_identical_payloads_all_arrive() -> None:
    with peers(3) as nodes:
        swarms = join(nodes)
        frames = events(nodes[0].node_id, 1, 1000, {"n": 1})
        publish(nodes[0], swarms[0], 1, frames)
        for node, swarm in zip(nodes[1:], swarms[1:], strict=True):
            assert receive_events(node, swarm, 1000) == dict(enumerate(frames, 1))


def test_parts_decode_to_the_same_events_as_whole_messages() -> None:
    with peers(3) as (a, b, c):
        at_a, at_b, at_c = (
            join_through(a, []),
            *(join_through(node, [a.node_id], events="parts" if node is b else "frames") for node in (b, c)),
        )
        wait_until(lambda: all(swarm.neighbours() for swarm in (at_a, at_b, at_c)))
        first = event(a.node_id, 1, {"n": [1, "]}"]})
        frames = [first, event(a.node_id, 2, None)[:-2] + b',"ts":1,"id":"}}"}}', *events(a.node_id, 3, 20)]
        publish(a, at_a, 1, frames)
        assert receive_events(c, at_c, len(frames)) == dict(enumerate(frames, 1))
        read: dict[int, Message] = {}
        while len(read) < len(frames):
            *_, seq, payload = b.wait(ext.BATCH, conn=at_b.id)
            assert isinstance(payload, tuple)
            read |= enumerate(decode_parts(payload, TOPIC, a.node_id, EPOCH, seq, Event), seq)
        assert read == dict(enumerate(map(decode, frames), 1))


@pytest.mark.parametrize(
    "odd",
    [
        pytest.param(lambda frame: frame.replace(b'"x"', b"[" * 65 + b"]" * 65), id="too many levels for parts"),
        pytest.param(lambda frame: frame[:-1] + b',"more":1}', id="more beside meta"),
        pytest.param(lambda frame: frame.replace(b'"x"', b'"x","y":1'), id="more beside detail"),
        pytest.param(lambda frame: frame.replace(b":", b": "), id="spaced"),
        pytest.param(lambda frame: frame.replace(b'"x"', b'"%b"' % (b"x" * MAX_EVENT_BYTES)), id="by reference"),
    ],
)
def test_a_batch_with_an_event_that_has_no_parts_comes_in_frames(odd: Callable[[bytes], bytes]) -> None:
    with peers(2) as (a, b):
        at_a, at_b = join_through(a, []), join_through(b, [a.node_id], events="parts")
        wait_until(lambda: bool(at_a.neighbours() and at_b.neighbours()))
        frames = [event(a.node_id, 1), odd(event(a.node_id, 2))]
        publish(a, at_a, 1, frames)
        expected = frames if len(frames[1]) <= MAX_EVENT_BYTES else [frames[0], reference_to(frames[1])]
        assert receive_events(b, at_b, 2) == dict(enumerate(expected, 1))


def test_count_mode_gives_the_number_of_events_unless_one_is_a_reference() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join_through(a, []), join_through(b, [a.node_id], events="count")
        wait_until(lambda: bool(at_a.neighbours() and at_b.neighbours()))
        publish(a, at_a, 1, events(a.node_id, 1, 40))
        counted = 0
        while counted < 40:
            _, _, author, epoch, seq, count = b.wait(ext.BATCH, conn=at_b.id)
            assert (author, epoch, seq) == (a.node_id, EPOCH, counted + 1)
            counted += count
        large = event(a.node_id, 42, "x" * MAX_EVENT_BYTES)
        frames = [event(a.node_id, 41), large]
        publish(a, at_a, 41, frames)
        assert receive_events(b, at_b, 2) == {41: frames[0], 42: reference_to(large)}


@pytest.mark.slow
def test_a_cached_batch_reaches_each_swarm_of_the_process_in_its_own_format() -> None:
    """There are more batches than the process caches (wire/verify.rs), and most members get each from that cache."""
    formats: list[Literal["frames", "parts", "count"]] = ["frames", "parts", "count", "frames", "parts"]
    with peers(1 + len(formats)) as (author, *others):
        own = join_through(author, [])
        swarms = [
            join_through(node, [author.node_id], events=event_format)
            for node, event_format in zip(others, formats, strict=True)
        ]
        wait_until(lambda: len(own.neighbours()) == len(swarms) and all(swarm.neighbours() for swarm in swarms))
        frames = [event(author.node_id, seq, f"{seq}" + "x" * 200) for seq in range(1, 2_001)]
        publish(author, own, 1, frames)
        for node, swarm, event_format in zip(others, swarms, formats, strict=True):
            if event_format == "frames":
                assert receive_events(node, swarm, len(frames), author.node_id) == dict(enumerate(frames, 1))
                continue
            read: dict[int, Message | None] = {}
            while len(read) < len(frames):
                *_, first, payload = node.wait(ext.BATCH, conn=swarm.id)
                if isinstance(payload, int):
                    read |= dict.fromkeys(range(first, first + payload))
                else:
                    read |= enumerate(decode_parts(payload, TOPIC, author.node_id, EPOCH, first, Event), first)
            assert read == (
                dict(enumerate(map(decode, frames), 1)) if event_format == "parts" else dict.fromkeys(range(1, 2_001))
            )
        assert own.counters()["batches_out"] > 64


def test_an_unknown_event_format_is_rejected() -> None:
    with peers(1) as (a,), pytest.raises(ValueError, match='must be "frames", "parts" or "count", not "words"'):
        a.endpoint.join(TOPIC, ID, events="words")  # type: ignore[arg-type]


@pytest.mark.parametrize("message_bytes", [512, 4096, 65_536])
def test_an_event_of_the_limit_fits_and_one_byte_more_goes_in_chunks(message_bytes: int) -> None:
    with peers(2, message_bytes) as (a, b):
        at_a, at_b = join([a, b])
        limit = at_a.message_bytes()
        frames = [sized(a.node_id, seq, size) for seq, size in enumerate((limit, limit + 1, 3 * limit, limit), 1)]
        publish(a, at_a, 1, frames)
        assert receive_events(b, at_b, 4) == dict(enumerate(frames, 1))
        assert at_a.counters()["references_out"] == 2
        assert at_b.counters()["malformed"] == 0


def test_a_single_event_is_sent_without_waiting_for_more() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        for seq in range(1, 41):
            assert at_a.publish(EPOCH, seq, [event(a.node_id, seq)])
            b.wait(ext.BATCH, conn=at_b.id)
        assert at_a.counters()["batches_out"] == 40


def test_a_flood_is_batched() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        for seq in range(1, 2001):
            while not at_a.publish(EPOCH, seq, [event(a.node_id, seq)]):
                a.wait(ext.SWARM_DRAINED)
        receive_events(b, at_b, 2000)
        assert at_a.counters()["events_out"] == 2000
        assert at_a.counters()["batches_out"] < 400


def test_heads_follow_earlier_events_and_are_all_received() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        assert at_a.publish(EPOCH, 1, events(a.node_id, 1, 3))
        at_a.head(EPOCH, 3)
        assert b.wait(ext.BATCH, ext.HEAD)[0] == ext.BATCH
        assert b.wait(ext.HEAD) == (ext.HEAD, at_b.id, a.node_id, EPOCH, 3)
        at_a.head(EPOCH, 3)  # a repeated head is delivered: it shows that the publisher is alive
        assert b.wait(ext.HEAD) == (ext.HEAD, at_b.id, a.node_id, EPOCH, 3)
        assert (at_a.counters()["heads_out"], at_b.counters()["heads_in"]) == (2, 2)


def test_batches_are_cached_for_repair() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        frames = events(a.node_id, 1, 200, "y" * 50)
        publish(a, at_a, 1, frames)
        receive_events(b, at_b, 200)
        for swarm in (at_a, at_b):
            got: dict[int, Frame] = {}
            for data in swarm.batches(a.node_id, EPOCH, 50, 150):
                author, epoch, first, opened = ext.open_batch(TOPIC, data)
                assert (author, epoch) == (a.node_id, EPOCH)
                assert first > max(got, default=0)
                got.update(enumerate(opened, first))
            assert {seq: got[seq] for seq in range(50, 151)} == {seq: frames[seq - 1] for seq in range(50, 151)}
        everything = at_b.batches(a.node_id, EPOCH, 1, 200)
        assert at_b.batches(a.node_id, EPOCH, 1, 200, len(everything[0])) == everything[:1]
        assert at_b.batches(a.node_id, f"{8:016x}", 1, 200) == []
        with pytest.raises(ValueError, match=r"^wrong_topic"):
            ext.open_batch("orders.other", everything[0])


def test_the_repair_cache_is_limited_to_keep_bytes() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b], keep_bytes=20_000)
        publish(a, at_a, 1, events(a.node_id, 1, 2000, "y" * 100))
        receive_events(b, at_b, 2000)
        assert 10_000 < at_b.counters()["kept_bytes"] <= 20_000
        assert at_b.batches(a.node_id, EPOCH, 1, 10) == []
        assert len(at_b.batches(a.node_id, EPOCH, 1, 2000)) > 1


def test_a_full_queue_refuses_publishes_and_reports_when_it_has_capacity() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b], inbox_bytes=1 << 28)  # nothing is drained meanwhile
        frames = events(a.node_id, 1, 8000, "y" * 100)
        assert at_a.publish(EPOCH, 1, frames)  # nothing was queued: any single publish is taken
        refused = 8001
        while at_a.publish(EPOCH, refused, events(a.node_id, refused, 500, "y" * 100)):
            refused += 500
        assert at_a.counters()["publish_full"] == 1
        a.wait(ext.SWARM_DRAINED, conn=at_a.id)
        assert at_a.publish(EPOCH, refused, events(a.node_id, refused, 500, "y" * 100))
        receive_events(b, at_b, refused + 499)
        assert ext.SWARM_DRAINED not in a.kinds()


def test_two_hundred_topics_at_once() -> None:
    with peers(2) as (a, b):
        at_a = [join_through(a, [], f"t.{n}", bytes([n]) * 32) for n in range(200)]
        at_b = [join_through(b, [a.node_id], f"t.{n}", bytes([n]) * 32) for n in range(200)]
        wait_until(lambda: all(swarm.neighbours() for swarm in at_a + at_b))
        for n, swarm in enumerate(at_a):
            assert swarm.publish(EPOCH, 1, [event(a.node_id, 1, topic=f"t.{n}")])
        for n, swarm in enumerate(at_b):
            item = b.wait(ext.BATCH, conn=swarm.id)
            assert item[2:] == (a.node_id, EPOCH, 1, [event(a.node_id, 1, topic=f"t.{n}")])
        assert b.endpoint.counters()["gossip_connections"] <= 2


def test_a_hub_publishes_on_behalf_of_others_and_nobody_else_does() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b])
        author = ext.node_id(ext.generate_secret())
        assert at_a.publish(EPOCH, 1, [event(author, 1)], author=author)
        wait_until(lambda: at_b.counters()["not_allowed"] == 1)
        at_b.allow(hubs=[a.node_id], authors=None)
        assert at_a.publish(EPOCH, 2, [event(author, 2)], author=author)
        assert b.wait(ext.HUB_BATCH)[2:] == (author, EPOCH, 2, [event(author, 2)])
        assert ext.BATCH not in b.kinds()


def test_batches_of_a_forbidden_publisher_are_counted_and_dropped() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join_through(a, []), join_through(b, [a.node_id], authors=[])
        wait_until(lambda: bool(at_a.neighbours() and at_b.neighbours()))
        assert at_a.publish(EPOCH, 1, [event(a.node_id, 1)])
        wait_until(lambda: at_b.counters()["not_allowed"] == 1)
        at_b.allow(hubs=[], authors=[a.node_id])
        assert at_a.publish(EPOCH, 2, [event(a.node_id, 2)])
        assert b.wait(ext.BATCH)[4] == 2
        assert at_b.batches(a.node_id, EPOCH, 1, 1) == []


def test_another_topic_on_the_same_id_is_counted_and_its_sender_blocked() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join_through(a, [], "orders.other", ID), join_through(b, [a.node_id])
        wait_until(lambda: bool(at_a.neighbours() and at_b.neighbours()))
        for seq in range(1, 12):
            assert at_a.publish(EPOCH, seq, [event(a.node_id, seq, topic="orders.other")])
            wait_until(lambda seq=seq: at_b.counters()["wrong_topic"] == seq)
        wait_for_neighbour(b, at_b, a.node_id, up=False)
        assert ext.BATCH not in b.kinds()
        assert b.endpoint.counters()["gossip_cut"] == 1
        dial_until(at_a, b.node_id, lambda: b.endpoint.counters()["refused_banned"] >= 1)
        at_b.leave()  # this also unblocks the neighbour
        again = join_through(b, [a.node_id], "orders.other", ID)
        dial_until(again, a.node_id, again.neighbours)


def test_malformed_arguments_say_what_is_wrong() -> None:
    with peers(1) as (a,), hub() as silent:
        swarm = join_through(a, [])
        with pytest.raises(RuntimeError, match="gossip_message_bytes"):
            silent.endpoint.join(TOPIC, ID)
        with pytest.raises(ValueError, match="32 bytes, not 3"):
            a.endpoint.join(TOPIC, b"abc")
        with pytest.raises(ValueError, match="not a NodeId"):
            swarm.join_peers(["xyz"])
        with pytest.raises(ValueError, match="topic name must be 1 to 255 bytes"):
            a.endpoint.join("x" * 256, ID)
        with pytest.raises(ValueError, match="not an epoch"):
            swarm.publish("7", 1, [b"{}"])
        with pytest.raises(ValueError, match="first_seq must be"):
            swarm.publish(EPOCH, 0, [b"{}"])
        with pytest.raises(ValueError, match="empty payload"):
            swarm.publish(EPOCH, 1, [b""])
        with pytest.raises(ValueError, match="512 to 65536, not 100"):
            ext.Endpoint.bind(ext.generate_secret(), gossip_message_bytes=100)
        assert swarm.publish(EPOCH, 1, [])
        swarm.leave()
        with pytest.raises(Closed):
            swarm.publish(EPOCH, 1, [b"{}"])
