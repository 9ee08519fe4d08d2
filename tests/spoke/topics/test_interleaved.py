"""Alternating events of many sequences are handled as one batch, with the same result as handling each alone."""

from __future__ import annotations

from random import Random

import orjson
import pytest

from broker.events import Event
from broker.protocol.codec import decode, encode
from tests.spoke.topics.rig import FakeHub, frame, read, row, take


def shuffled_frames(rng):
    """Return events of three topics, some of them twice, and some ahead of their turn."""
    seqs, frames = dict.fromkeys("abc", 0), []
    for number in range(60):
        seqs[topic := rng.choice("abc")] += 1
        frames += [frame(seqs[topic], [number], f"t.{topic}")] * rng.choice([1, 1, 1, 1, 2])
    for at in rng.sample(range(50), 3):
        frames.insert(at + rng.randrange(9), frames.pop(at))
    return frames


@pytest.mark.parametrize("seed", range(10))
async def test_a_batch_has_the_same_effect_as_its_frames_one_by_one(seed):
    async def outcome(batches):
        hub, seen = FakeHub(), []
        subscriptions = hub.subscribe("t.*"), hub.subscribe("t.a", "t.b", bound=20)
        for batch in batches:
            take(hub, batch)
        for events in subscriptions:
            seen += events.verdicts, events.paused, hub.manager.received
            while events.queued:
                event = await anext(events)
                seen += event.type, event.detail.pop(), event.meta, events.positions()
        return seen

    frames = shuffled_frames(Random(seed))
    assert await outcome([frames]) == await outcome([one] for one in frames)


async def test_a_batch_is_read_as_runs_of_one_sequence():
    hub = FakeHub()
    events = hub.subscribe("*")
    frames = [frame(1, topic="a"), frame(1, topic="b"), frame(2, topic="b"), frame(2, topic="a")]
    frames.append(frame(1, topic="a", author="b" * 64))
    assert hub.manager.on_event(decode(frames[0], Event), frames, 0) == 5
    runs = events.runs()
    found = [[(event.type, event.seq) for event in await anext(runs)] for _ in range(4)]
    assert found == [[("a", 1)], [("b", 1), ("b", 2)], [("a", 2)], [("a", 1)]]


@pytest.mark.parametrize(
    "third",
    [
        frame(0),
        frame(True),
        frame(2, author=7),
        frame(2, topic="topic.lost"),
        frame(2, "x" * 20_000),
        frame(2, None).replace(b"null", b"[" * 300 + b"]" * 300),
        frame(2)[:-1],
        encode("t", 0),
        orjson.dumps({"type": "t", "meta": []}),
        b"[]",
    ],
    ids=range(10),
)
async def test_a_batch_ends_before_a_frame_that_is_not_a_small_valid_event(third):
    hub = FakeHub()
    events = hub.subscribe("*")
    frames = [frame(1, 1), frame(1, 2, "u"), third, frame(2, 3, "u")]
    assert hub.manager.on_event(decode(frames[0], Event), frames, 0) == 2
    assert await read(events) == [1, 2]


async def test_a_replay_is_known_to_run_until_its_last_event():
    hub = FakeHub()
    hub.subscribe(since="start", replied=False)
    hub.reply(row(1, 2))
    for seq in (1, 2):
        assert hub.manager.is_replaying()
        take(hub, [frame(seq)])
    assert not hub.manager.is_replaying()
