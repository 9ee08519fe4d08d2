"""Tests of ``open_batch`` and of swarm ids.

The builders here repeat the wire layout of a batch, so that tests notice if the extension changes it.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker import _gossip_ext as ext
from tests.ext.pair import node, wait_until
from tests.ext.rig import (
    AUTHOR,
    EPOCH,
    HUB,
    MAX_SEQ,
    OTHER,
    TOPIC,
    Event,
    batch,
    publication,
    raw,
    signed,
    templated,
    u,
)
from tests.ext.swarms import reference_to

details = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**53), 2**53)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


def reference(size: int) -> Event:
    return Event((size, bytes(32)), u(1, 2) + u(4, size) + bytes(32))


def refused(data: bytes, *hubs: str, topic: str = TOPIC) -> str:
    """Assert that a batch is refused, and return the name of the fault."""
    with pytest.raises(ValueError, match=r"^(malformed|wrong_topic|bad_signature|not_allowed): .") as caught:
        ext.open_batch(topic, data, hubs)
    return str(caught.value).partition(":")[0]


@pytest.mark.slow
@given(
    st.lists(st.tuples(details, st.booleans(), st.none() | st.integers(0, 2**53), st.none() | st.text()), max_size=5),
    st.sampled_from([1, 9, 99_998, MAX_SEQ - 5]),
)
def test_events_round_trip_through_a_batch(written: list[tuple[Any, bool, int | None, str | None]], first: int) -> None:
    author = publication(first)
    events = [reference(5_000_000)]
    for seq, (detail, in_parts, ts, id) in enumerate(written, start=first + 1):
        author.next_seq = seq
        message = author.publish(detail, ts, id)
        events.append(templated(message, seq) if in_parts else raw(message))
    frames = [event.message for event in events]
    expected = (ext.node_id(AUTHOR), EPOCH, first, frames)
    assert ext.open_batch(TOPIC, batch(*events, first=first)) == expected


def test_batches_built_by_a_swarm_can_be_opened() -> None:
    author = publication()
    texts = ['"', "\\", '}},"meta":{', "\x00\u2028é😀", "x" * 3_000]
    own = f',"meta":{{"author":"{author.publisher}","epoch":"{EPOCH}","seq":1}}}}'
    frames = [author.publish({"n": n, text: [own, text]}, ts_ms=n) for n in range(40) for text in texts]
    with node(secret=AUTHOR, gossip_message_bytes=4_096) as one:
        swarm = one.endpoint.join(TOPIC, bytes(32))
        assert swarm.publish(EPOCH, 1, frames)
        wait_until(lambda: swarm.counters()["events_out"] == len(frames))
        batches = swarm.batches(one.node_id, EPOCH, 1, len(frames), 1 << 22)
        swarm.leave()
    assert sum(map(len, batches)) < sum(map(len, frames)), "what is the same in every event is left out"
    assert max(map(len, batches)) <= 4_096
    opened = [ext.open_batch(TOPIC, data) for data in batches]
    assert {batch[:2] for batch in opened} == {(author.publisher, EPOCH)}
    pairs = [(seq, frame) for _, _, first, some in opened for seq, frame in enumerate(some, start=first)]
    assert [seq for seq, _ in pairs] == list(range(1, len(frames) + 1))
    # An event with the 3,000 characters twice fits no batch.
    assert [frame for _, frame in pairs] == [reference_to(frame) if len(frame) > 4_096 else frame for frame in frames]


@given(st.binary(max_size=400))
def test_random_bytes_are_refused_as_malformed(data: bytes) -> None:
    assert refused(data) == "malformed"


@pytest.mark.slow
@given(st.data())
def test_a_modified_batch_is_refused(data: st.DataObject) -> None:
    good = batch(templated(publication().publish({"celsius": 21.5}), 1), reference(5_000))
    at = data.draw(st.integers(0, len(good)))
    end = data.draw(st.integers(at, len(good)))
    changed = good[:at] + data.draw(st.binary(max_size=80)) + good[end:]
    if changed != good:
        assert refused(changed) in ("malformed", "wrong_topic", "bad_signature")


@given(st.data())
def test_signed_bytes_agree_with_their_header_or_are_refused(data: st.DataObject) -> None:
    """A signer can sign any bytes, but cannot pass them off as another publisher's event or sequence number."""
    good = batch(templated(publication().publish(1), 1))[:-64]
    at = data.draw(st.integers(123 + len(TOPIC), len(good)))
    changed = signed(good[:at] + data.draw(st.binary(max_size=80)) + good[data.draw(st.integers(at, len(good))) :])
    try:
        author, epoch, first, frames = ext.open_batch(TOPIC, changed)
    except ValueError:
        assert refused(changed) == "malformed"
        return
    own = b',"meta":{"author":"%s","epoch":"%s","seq":%d' % (author.encode(), epoch.encode(), first)
    assert (author, epoch, first) == (ext.node_id(AUTHOR), EPOCH, 1)
    assert all(isinstance(frame, tuple) or own in frame for frame in frames)


def test_an_event_that_claims_another_publisher_is_malformed() -> None:
    message = publication().publish(1)
    other = message.replace(ext.node_id(AUTHOR).encode(), ext.node_id(OTHER).encode())
    twice = message[:-2] + b',"author":"%s"}}' % ext.node_id(OTHER).encode()
    assert refused(batch(raw(other))) == "malformed"
    assert refused(batch(raw(twice))) == "malformed"
    assert refused(batch(templated(twice, 1))) == "malformed"
    assert refused(batch(raw(message), first=2)) == "malformed"
    assert ext.open_batch(TOPIC, batch(raw(message)))[3] == [message]


def test_only_the_publisher_and_hubs_may_sign() -> None:
    event = templated(publication().publish(1), 1)
    by_hub = batch(event, signer=HUB)
    assert refused(by_hub) == "not_allowed"
    assert refused(by_hub, ext.node_id(OTHER)) == "not_allowed"
    assert ext.open_batch(TOPIC, by_hub, [ext.node_id(OTHER), ext.node_id(HUB)])[0] == ext.node_id(AUTHOR)
    with pytest.raises(ValueError, match="not a NodeId"):
        ext.open_batch(TOPIC, by_hub, ["hub"])


def test_another_topics_batch_is_refused() -> None:
    good = batch(templated(publication().publish(1), 1))
    for topic in ("plant.line-3", TOPIC + ".x", TOPIC.upper(), "", "x" * 1_000):
        assert refused(good, topic=topic) == "wrong_topic"


def test_a_head_holds_no_events() -> None:
    assert refused(batch(kind=1, first=7)) == "malformed"
    assert refused(batch(kind=0, first=7)) == "malformed"


def test_a_swarm_id_is_keyed_blake3() -> None:
    """The expected values were computed with the PyPI package blake3."""
    cluster_secret = bytes(range(32))
    assert (
        ext.topic_id(cluster_secret, TOPIC, 1).hex()
        == "575e18d74e82dfb360beee1ada8a41f03e0b57adec1f2b181806af10579e0b31"
    )
    assert (
        ext.topic_id(cluster_secret, "a" * 255, 2**64 - 1).hex()
        == "a4399260666c2ab8fd9bf5662ad144965a869e89109781f80ceaae8113bda1be"
    )


@pytest.mark.slow
@given(st.text(max_size=40), st.integers(0, 2**64 - 2), st.binary(min_size=32, max_size=32))
def test_swarm_ids_differ_by_cluster_topic_and_generation(topic: str, generation: int, cluster_secret: bytes) -> None:
    one = ext.topic_id(cluster_secret, topic, generation)
    assert len(one) == 32
    assert ext.topic_id(cluster_secret, topic, generation) == one
    flipped = bytes([cluster_secret[0] ^ 1]) + cluster_secret[1:]
    for other in [
        (cluster_secret, topic, generation + 1),
        (cluster_secret, topic + "\0", generation),
        (flipped, topic, generation),
    ]:
        assert ext.topic_id(*other) != one


@pytest.mark.parametrize("cluster_secret", [b"", bytes(31), bytes(33)])
def test_the_cluster_secret_must_be_32_bytes(cluster_secret: bytes) -> None:
    with pytest.raises(ValueError, match=f"32 bytes, not {len(cluster_secret)}"):
        ext.topic_id(cluster_secret, TOPIC, 1)
