"""Invalid batches in a live swarm: each kind of fault has its own counter, and nothing invalid is delivered.

The forger is an ordinary member with its own key that broadcasts arbitrary bytes with ``Swarm.relay``. The rules are
also unit-tested in gossip_ext/tests/pure/chains.rs and faults.rs.
"""

from __future__ import annotations

import time

import pytest

from broker import _gossip_ext as ext
from broker.hub.gossip.context import SwarmTotals
from broker.hub.gossip.metrics import swarm_families
from tests.ext.pair import wait_until
from tests.ext.rig import (
    AUTHOR,
    EPOCH,
    HONEST,
    OTHER,
    Event,
    assert_rejected,
    batch,
    delivered,
    publication,
    raw,
    signed,
    swarm_with_forger,
    templated,
    u,
    valid_batch,
)

pytestmark = pytest.mark.timeout(120)

STARTED = slice(82, 90)
"""The position of ``started`` in a batch, after the version, kind, two keys, epoch and sequence number."""
PREVIOUS = slice(90, 122)
"""The position of the previous batch's hash in a batch."""
RATE, BURST = 400_000, 800_000
"""A publisher's rate limit in points per second, and its burst allowance (gossip_ext/src/wire/chain.rs)."""
MANY = 6_400
"""Events of 10 bytes that fill a message: 6,408 points."""


def altered(data: bytes, index: slice, value: bytes) -> bytes:
    """Replace some bytes of a batch, and sign it again as its publisher."""
    body = bytearray(data[:-64])
    assert len(body[index]) == len(value)
    body[index] = value
    return signed(bytes(body))


def test_a_valid_batch_is_delivered_whoever_forwards_it() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        forger.relay(valid_batch(1))
        wait_until(lambda: delivered(a, at_a) == [1, 2, 3])
        assert at_a.counters()["batches_in"] == 1


def test_a_wrong_signature() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        forged = bytearray(valid_batch(1))
        forged[-1] ^= 1
        assert_rejected(a, at_a, forger, bytes(forged), "bad_signature")
        another = batch(raw(publication().publish("forged")), signer=OTHER, author=AUTHOR)
        assert_rejected(a, at_a, forger, another, "not_allowed")
        assert_rejected(a, at_a, forger, valid_batch(1)[:-64] + valid_batch(4)[-64:], "bad_signature")
        assert_rejected(a, at_a, forger, b"no batch at all", "malformed")
        assert_rejected(a, at_a, forger, batch(topic="another"), "wrong_topic")


def test_a_wrong_previous_hash() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        forger.relay(valid_batch(1))
        wait_until(lambda: delivered(a, at_a) == [1, 2, 3])
        assert_rejected(a, at_a, forger, altered(valid_batch(4), PREVIOUS, b"\x55" * 32), "bad_chain")


def test_replays_of_an_earlier_and_of_the_current_epoch_are_stale() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        forger.relay(valid_batch(1))
        wait_until(lambda: delivered(a, at_a) == [1, 2, 3])
        earlier = valid_batch(1).replace(bytes.fromhex(EPOCH), b"\x00" * 7 + b"\x01", 1)
        earlier = altered(earlier, STARTED, (1_780_000_000_000).to_bytes(8, "big"))
        assert_rejected(a, at_a, forger, earlier, "stale")
        author = publication(2)
        assert_rejected(a, at_a, forger, batch(templated(author.publish(2), 2), first=2), "stale")


def flood(first: int) -> bytes:
    """Build a large valid batch of the forger. The batches are not adjacent, so their hashes are not compared."""
    event = Event(b"", u(1, 1) + u(4, 1) + b"1" + u(2, 2) + b"}}")
    return batch(*[event] * MANY, first=first, signer=OTHER, author=OTHER)


@pytest.mark.slow
def test_a_flood_beyond_a_publishers_rate_limit() -> None:
    with swarm_with_forger() as (a, at_a, forger):
        began, sent, received = time.monotonic(), 0, {ext.node_id(OTHER): 0, HONEST: 0}

        def collect_and_check_backlog() -> bool:
            """Drain the inbox, and return whether few enough batches are in flight that none is dropped."""
            a.collect(0)
            for item in a.items:
                if item[0] == ext.BATCH:
                    received[item[2]] += len(item[5])
            a.items.clear()
            counted = at_a.counters()
            return sent - counted["batches_in"] - counted["over_rate"] < 20

        while not at_a.counters()["over_rate"] >= 20:
            wait_until(collect_and_check_backlog)
            forger.relay(flood(1 + sent * 2 * MANY))
            sent += 1
            assert time.monotonic() < began + 60, "this machine passes on less than the rate"
        forger.relay(valid_batch(1))
        wait_until(lambda: collect_and_check_backlog() and received[HONEST] == 3)
        wait_until(lambda: at_a.counters()["batches_in"] + at_a.counters()["over_rate"] == sent + 1)
        collect_and_check_backlog()
        counted = at_a.counters()
        assert counted["lagged"] == 0
        taken = counted["batches_in"] - 1
        assert received[ext.node_id(OTHER)] == taken * MANY, "what was over the rate is not delivered"
        assert taken * (MANY + 8) <= BURST + RATE * (time.monotonic() - began)
        totals = SwarmTotals()
        totals.add(counted)
        bad = next(one for one in swarm_families(totals, []) if one.name == "broker_swarm_bad_batches")
        assert {one.labels["reason"]: one.value for one in bad.samples if one.value} == {
            "over_rate": counted["over_rate"]
        }
