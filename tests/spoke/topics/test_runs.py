"""Consecutive events on the stream are decoded as one text, with the same result as decoding each alone."""

from __future__ import annotations

import itertools
from contextlib import closing

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker import _gossip_ext as ext
from broker.errors import FrameError
from broker.events import Event
from broker.protocol.codec import decode, decode_parts, encode
from broker.runtime.loop import DrivingLoop
from tests.counting import functions_in
from tests.rig import until
from tests.spoke.topics.rig import A, E, FakeHub, T, frame, take


@pytest.mark.parametrize(
    "third",
    [
        frame(4),
        frame(30),
        frame(3.5),
        frame(3, topic="t.u"),
        frame(3, author="b" * 64),
        frame(3, epoch="1" * 16),
        frame(3, "x" * 20_000),
        frame(3, orjson.loads("[" * 100 + "]" * 100)),
        frame(3)[:-2] + b',"seq":9}}',
        frame(3)[:-1] + b',"type":"u"}',
        frame(3).replace(b'"detail":0', b'"detail":0,"type":"u"'),
        frame(9, {"a": 0, "meta": {"author": A, "epoch": E, "seq": 3}}),
        encode("topic.begin", {}),
    ],
    ids=itertools.count(),
)
def test_a_run_ends_before_a_frame_that_is_not_clearly_the_next_event(third):
    assert ext.run_parts([b"", frame(1), frame(2), third, frame(4)], 1, 9, (T, A, E), 1)[0] == 2


@pytest.mark.slow
@given(st.lists(st.tuples(st.text('"\\{}[],:é') | st.lists(st.none()), st.text('"\\},')), min_size=1, max_size=5))
def test_a_run_decodes_to_the_same_events_as_its_frames(told):
    frames = [frame(seq, detail, id=id) for seq, (detail, id) in enumerate(told, 8)]
    parts = ext.run_parts(frames, 0, 4, (T, A, E), 8)
    assert list(decode_parts(parts, T, A, E, 8, Event)) == [decode(one) for one in frames[:4]]


async def test_events_before_one_with_invalid_json_are_delivered():
    hub = FakeHub()
    events = hub.subscribe()
    with pytest.raises(FrameError, match="bad JSON"):
        take(hub, [frame(1), frame(2), frame(3, None).replace(b"null", b"nil"), frame(4)])
    assert events.queued == 2


async def test_a_hundred_events_take_no_more_functions_than_two():
    hub = FakeHub()
    events = hub.subscribe()
    frames = [frame(seq, ts=seq) for seq in range(1, 104)]
    take(hub, frames[:1])
    assert functions_in(lambda: take(hub, frames[1:3])) == functions_in(lambda: take(hub, frames[3:]))
    assert (events.queued, events.verdict) == (103, "complete")


@pytest.mark.parametrize(("seconds", "order"), [(-1.0, "aAbBcC"), (60.0, "abcABC")])
def test_readers_get_a_turn_between_inboxes_that_take_long(monkeypatch, seconds, order):
    loop, done, arrivals = DrivingLoop(), [], [list("abc")]
    monkeypatch.setattr("broker.runtime.loop.MAX_DISPATCH_SECONDS", seconds)
    monkeypatch.setattr(ext, "drive", lambda *_: False)
    monkeypatch.setattr(ext, "arrived", lambda _: arrivals.pop() if arrivals else [])
    for name in "abc":
        loop.driving.inboxes[name] = lambda name=name: (done.append(name), loop.call_soon(done.append, name.upper()))
    with closing(loop):
        loop.run_until_complete(until(lambda: len(done) == len(order)))
    assert "".join(done) == order
