"""The publisher's buffer while the hub is disconnected and a swarm takes the events: bounded, and it
reports evictions."""

from __future__ import annotations

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.topics.publication import Publication, PublicationLimits

A, E = "a" * 64, "0123456789abcdef"


def new_publication(**limits: int) -> Publication:
    return Publication("t", A, E, PublicationLimits(**limits))


def seqs(frames: list[bytes]) -> list[int]:
    return [orjson.loads(frame)["meta"]["seq"] for frame in frames]


def test_gossiped_events_are_evicted_and_reported_when_the_hub_is_back() -> None:
    pub = new_publication(unacked_events=3, retained_events=4)
    for number in range(3):
        pub.publish(number)
    assert pub.full
    for number in range(3, 7):
        pub.gossiped_offline = number
        assert not pub.full
        pub.publish(number)
    assert (pub.first, pub.next_seq, pub.unacked) == (4, 8, 7)
    pub.gossiped_offline = None
    assert pub.full, "back with a hub it waits for its acknowledgements"
    resume = pub.resume(1)
    assert (seqs(resume.frames), resume.first, resume.gone) == ([4, 5, 6, 7], 4, (2, 3))
    assert pub.ack(7) == 6
    assert (pub.full, pub.unacked, pub.unacked_bytes, pub.retained) == (False, 0, 0, 4)


def test_acknowledged_events_are_evicted_before_unacknowledged_ones() -> None:
    pub = new_publication(retained_events=4)
    for number in range(4):
        pub.publish(number)
    pub.ack(2)
    pub.gossiped_offline = 4
    pub.publish(4)
    pub.publish(5)
    assert (pub.first, pub.retained, pub.unacked) == (3, 0, 4)
    assert pub.resume(2).gone is None
    assert seqs(pub.resume(2).frames) == [3, 4, 5, 6]


def test_the_byte_limit_applies_too_and_the_newest_event_stays() -> None:
    pub = new_publication(retained_bytes=500)
    for number in range(10):
        pub.gossiped_offline = number
        pub.publish("x" * 100)
    assert pub.unacked_bytes <= 500
    pub.gossiped_offline = 10
    pub.publish("x" * 1_000)
    assert pub.first == pub.next_seq - 1, "an event larger than the bound is kept alone"


def test_events_that_were_not_gossiped_are_never_evicted() -> None:
    pub = new_publication(unacked_bytes=1_000, retained_bytes=1_500)
    pub.publish("x")
    pub.gossiped_offline = 1
    while not pub.full:
        pub.publish("x" * 100)
    assert pub.first == 2, "all gossiped events are evicted, and no others"
    assert 1_000 <= pub.unacked_bytes <= 1_700
    pub.gossiped_offline = 2
    assert not pub.full
    few = new_publication(unacked_events=3)
    few.gossiped_offline = 0
    for number in range(3):
        assert not few.full
        few.publish(number)
    assert few.full


def test_runs_are_consecutive_and_stop_at_discarded_events() -> None:
    pub = new_publication()
    for width in (1, 1, 900, 1, 1):
        pub.publish("x" * width)
    assert [(first, seqs(frames)) for first, frames in pub.runs(2, 9)] == [(2, [2, 3, 4, 5])]
    pub.set_max_event_bytes(500)
    assert [(first, seqs(frames)) for first, frames in pub.runs(2, 9)] == [(2, [2]), (4, [4, 5])]
    assert pub.runs(6, 9) == []
    assert pub.runs(3, 3) == []
    assert [(first, seqs(frames)) for first, frames in pub.runs(1, 5, max_bytes=1)] == [(1, [1])]


@pytest.mark.slow
@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("pub"), st.integers(0, 60)),
            st.tuples(st.just("ack"), st.integers(-1, 40)),
            st.tuples(st.just("resume"), st.integers(0, 40)),
            st.tuples(st.just("back"), st.just(0)),
            st.tuples(st.just("gave"), st.integers(0, 4)),
            st.tuples(st.just("limit"), st.integers(90, 160)),
        ),
        max_size=60,
    ),
    st.integers(1, 6),
    st.integers(1, 6),
    st.integers(100, 900),
)
def test_every_number_is_resent_acknowledged_or_reported_as_gone(
    steps: list[tuple[str, int]], events: int, retained: int, retained_bytes: int
) -> None:
    pub = new_publication(unacked_events=events, retained_events=retained, retained_bytes=retained_bytes)
    log: list[bytes] = []
    given_up: set[int] = set()
    given = 0
    for what, number in steps:
        if what == "pub" and not pub.full:
            if len(log) < 60:
                pub.set_max_event_bytes(1_000)
                log.append(pub.publish("x" * number))
        elif what == "ack":
            pub.ack(number)
        elif what == "back":
            pub.gossiped_offline = None
        elif what == "gave":
            given = pub.gossiped_offline = min(given + number, len(log))
        elif what == "limit":
            pub.set_max_event_bytes(number)
            given_up.update(seq for seq, frame in enumerate(log, 1) if len(frame) > number and seq >= pub.first)
        elif what == "resume" and number <= len(log):
            resume = pub.resume(number)
            gone = set(range(resume.gone[0], resume.gone[1] + 1)) if resume.gone else set()
            again = seqs(resume.frames)
            assert again == [seq for seq in range(resume.first, len(log) + 1) if seq not in given_up]
            assert gone == set(range(number + 1, resume.first))
            assert all(log[seq - 1] == frame for seq, frame in zip(again, resume.frames, strict=True))
        held = [frame for _, run in pub.runs(1, len(log)) for frame in run]
        assert held == [log[seq - 1] for seq in range(pub.first, len(log) + 1) if seq not in given_up]
        after = [frame for _, run in pub.runs(pub.acked + 1, len(log)) for frame in run]
        assert pub.unacked_bytes == sum(map(len, after))
        assert pub.acked + pub.unacked == len(log)
        assert pub.first - 1 <= max(given, pub.acked), "an event that was not gossiped must stay"
        if pub.gossiped_offline is not None and what == "pub":
            assert len(log) + 1 - pub.first <= max(events, retained)
