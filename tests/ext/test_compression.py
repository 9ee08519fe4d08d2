"""Compressed batches and chunks in live swarms. The format is unit-tested in gossip_ext/tests/pure/compression.rs."""

from __future__ import annotations

from random import Random

import pytest

from broker import _gossip_ext as ext
from tests.ext.pair import wait_until
from tests.ext.rig import (
    HONEST,
    assert_rejected,
    batch,
    delivered,
    link,
    publication,
    raw,
    swarm_with_forger,
    valid_batch,
)
from tests.ext.swarms import EPOCH, ID, TOPIC, compressed, event, events, join, peers, publish, receive_events, sized

pytestmark = pytest.mark.timeout(120)

BATCH = valid_batch(1)
LARGE = batch(raw(publication().publish("x" * 65_536)))
"""A batch that is valid, but larger than a gossip message."""
NOT_IN_A_STRING = bytes(range(32)) + b'"\\'


def test_batches_and_chunks_arrive_whole_through_a_member_that_forwards_them_compressed() -> None:
    with peers(3) as nodes:
        swarms = [node.endpoint.join(TOPIC, ID, hubs=[nodes[0].node_id]) for node in nodes]
        link(nodes, swarms, [None, 0, 1])
        author = nodes[0].node_id
        frames = [*events(author, 1, 50, "x" * 500), sized(author, 51, 100_000)]
        publish(nodes[0], swarms[0], 1, frames)
        for node, swarm in zip(nodes[1:], swarms[1:], strict=True):
            assert receive_events(node, swarm, 51) == dict(enumerate(frames, 1))
        sender, *receivers = (swarm.counters() for swarm in swarms)
        assert sender["bytes_out"] + sender["compression_saved_bytes_out"] > 125_000
        assert 0 < receivers[0]["sent_bytes"] < 25_000
        for receiver in receivers:
            for unit in ("bytes", "compression_saved_bytes", "chunks"):
                assert receiver[f"{unit}_in"] == sender[f"{unit}_out"] > 0


def test_the_repair_caches_hold_uncompressed_batches() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b], hubs=[a.node_id])
        frames = events(a.node_id, 1, 1, "x" * 3_000)
        publish(a, at_a, 1, frames)
        receive_events(b, at_b, 1)
        counted = at_b.counters()
        for swarm in (at_a, at_b):
            (cached,) = swarm.batches(a.node_id, EPOCH, 1, 1)
            assert ext.open_batch(TOPIC, cached)[3] == frames
            assert len(cached) == counted["bytes_in"] + counted["compression_saved_bytes_in"] > counted["bytes_in"]


def test_random_data_is_sent_as_it_is() -> None:
    """A batch's header shrinks if it is the first, or if its signer is its publisher."""
    with peers(2) as (a, b):
        at_a, at_b = join([a, b], hubs=[a.node_id])
        for seq in (1, 2):
            frame = event(HONEST, seq, "?").replace(b"?", Random(seq).randbytes(600).translate(None, NOT_IN_A_STRING))
            assert at_a.publish(EPOCH, seq, [frame], author=HONEST)
            assert receive_events(b, at_b, 1) == {seq: frame}
            if seq == 1:
                before = at_b.counters()
        (second,) = at_a.batches(HONEST, EPOCH, 2, 2)
        assert at_b.counters()["bytes_in"] - before["bytes_in"] == len(second)
        assert at_a.counters()["compression_saved_bytes_out"] == before["compression_saved_bytes_in"]


def test_only_a_hub_compresses() -> None:
    with peers(2) as (a, b):
        at_a, at_b = join([a, b], hubs=[b.node_id])
        publish(a, at_a, 1, events(a.node_id, 1, 1, "x" * 3_000))
        receive_events(b, at_b, 1)
        assert at_a.counters()["compression_saved_bytes_out"] == 0


def test_damaged_and_oversized_messages_are_counted_and_the_swarm_goes_on() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        for message in (
            compressed(BATCH)[:4],
            compressed(BATCH)[:-1],
            compressed(BATCH) + b"?",
            compressed(BATCH, size=len(BATCH) + 1),
            compressed(LARGE),
            compressed(LARGE, size=1_000),
        ):
            assert_rejected(a, at_a, forger, message, "bad_compression")
        assert_rejected(a, at_a, forger, compressed(BATCH[:-64] + LARGE[-64:]), "bad_signature")
        assert_rejected(a, at_a, forger, compressed(compressed(BATCH)), "malformed")
        forger.relay(compressed(BATCH))
        wait_until(lambda: delivered(a, at_a) == [1, 2, 3])
