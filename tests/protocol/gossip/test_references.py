"""An event that a batch refers to by size and hash is accepted only if it matches."""

from __future__ import annotations

from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.codec import decode
from broker.protocol.gossip import references as named
from broker.protocol.gossip.references import EventReferences, Frame, split_runs

AUTHOR, EPOCH = "a" * 64, "e" * 16
PLACE = ("t", AUTHOR, EPOCH, 7)


def hash_of(frame: bytes) -> bytes:
    return sha256(frame).digest()


def event(detail: str, seq: int = 7) -> bytes:
    return f'{{"type":"t","detail":"{detail}","meta":{{"author":"{AUTHOR}","epoch":"{EPOCH}","seq":{seq}}}}}'.encode()


def reference(frame: bytes) -> named.Reference:
    return len(frame), hash_of(frame)


def test_only_the_matching_event_is_accepted_however_often_others_arrive() -> None:
    one = EventReferences(hash_of)
    one.add_batch("t", AUTHOR, EPOCH, 6, [event("whole", 6), reference(event("right"))])
    for wrong in (event("wrong"), event("lefty"), b"", event("right") + b" "):
        assert not one.verify(PLACE, wrong)
    assert one.refused == 4
    assert one.verify(PLACE, event("right"))
    assert not one.known, "what has come is forgotten"
    assert one.refused == 4


def test_a_reference_applies_only_to_its_own_topic_publisher_epoch_and_number() -> None:
    one = EventReferences(hash_of)
    one.add(PLACE, reference(event("right")))
    others = [("u", *PLACE[1:]), ("t", "b" * 64, EPOCH, 7), ("t", AUTHOR, "f" * 16, 7), ("t", AUTHOR, EPOCH, 8)]
    assert all(one.verify(other, event("wrong")) for other in others)
    assert not one.verify_message(decode(event("wrong")), event("wrong"))
    assert one.verify_message(decode(event("wrong", 8)), event("wrong", 8))
    assert one.verify_message(decode(b'{"type":"t","detail":1}'), b'{"type":"t","detail":1}'), (
        "an upstream peer's has no place"
    )


def test_the_first_of_two_references_to_an_event_counts() -> None:
    one = EventReferences(hash_of)
    one.add(PLACE, reference(event("right")))
    one.add(PLACE, reference(event("wrong")))
    assert not one.verify(PLACE, event("wrong"))
    assert one.verify(PLACE, event("right"))


def test_references_are_bounded_and_the_oldest_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(named, "MAX_REFERENCES", 10)
    one = EventReferences(hash_of)
    for seq in range(1, 13):
        one.add(("t", AUTHOR, EPOCH, seq), reference(event("right")))
    assert [place[3] for place in one.known] == list(range(3, 13))


@pytest.mark.slow
@given(st.integers(1, 2**53), st.lists(st.binary(max_size=3) | st.just((900, b"hash")), max_size=8))
def test_a_batch_splits_into_runs_and_references(first: int, frames: list[Frame]) -> None:
    back: list[Frame] = []
    for seq, run in split_runs(first, frames):
        assert seq == first + len(back)
        back += run or [(900, b"hash")]
    assert back == frames
    lone = [frame if isinstance(frame, bytes) else None for frame in frames]
    assert sum(1 for _, run in split_runs(first, frames) if run) == sum(
        one is not None and (at == 0 or lone[at - 1] is None) for at, one in enumerate(lone)
    )
