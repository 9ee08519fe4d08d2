"""The hub accepts a publisher's consecutive events together, with the same outcome as one by one."""

import pytest

from broker.hub.access.limits import NodeLimits
from broker.protocol.codec import encode
from broker.protocol.topics.tracker import MAX_SEQ
from tests.hub.stepped import event, stepped_hub

PUBLISHER, SUBSCRIBER = 1, 2


def run(first, last, **options):
    return [event(PUBLISHER, seq, **options) for seq in range(first, last + 1)]


def around(frame):
    return [*run(1, 9), frame, *run(11, 20)]


def with_detail(text):
    return around(event(PUBLISHER, 10, "?").replace(b'"?"', text))


BURSTS = {
    "plain": run(1, 700),
    "duplicates": run(1, 20) + run(5, 30),
    "a gap": run(1, 9) + run(15, 30),
    "growing": run(1, 9) + run(10, 20, detail="x" * 9_000) + run(21, 25, detail="x" * 30_000),
    "the last numbers": run(MAX_SEQ - 9, MAX_SEQ + 5),
    "a control message": around(encode("topic.flush", {})),
    "another topic": around(event(PUBLISHER, 10, topic="u")),
    "a reserved topic": around(event(PUBLISHER, 10, topic="hub.x")),
    "a false publisher": around(event(SUBSCRIBER, 10)),
    "a second publisher": around(event(PUBLISHER, 10)[:-2] + b',"author":"other"}}'),
    "a second type": with_detail(b'0,"type":"hub.x"'),
    "a ttl without a store": run(1, 9, topic="volatile") + run(10, 20, topic="volatile", ttl=5),
    "an infinite number": with_detail(b"1e999"),
    "bad UTF-8": with_detail(b'"\xff"'),
    "deep nesting": with_detail(b"[" * 300 + b"]" * 300),
}


@pytest.mark.parametrize("name", BURSTS)
def test_a_burst_has_the_same_outcome_as_its_frames_one_by_one(tmp_path, monkeypatch, name):
    def outcome(file, reads):
        charged = []
        monkeypatch.setattr(NodeLimits, "on_published", lambda self, session, count: charged.append(count))
        with stepped_hub(tmp_path / file, topics={"retention": {"volatile": False}}) as hub:
            assert (hub.connect("topic.acks"), hub.connect()) == (PUBLISHER, SUBSCRIBER)
            hub.send(SUBSCRIBER, encode("__subscribe", {"topics": ["*"]}))
            hub.endpoint.sent.clear()
            for frames in reads:
                hub.router.frames(PUBLISHER, frames)
            hub.router.batch_done(1)
            hub.advance(0.1)
            assert sum(one.meta is not None for one in hub.received(SUBSCRIBER)) >= 9
            limits = hub.endpoint.ended or (sum(charged), [one.credit for one in hub.router.topics.by_name.values()])
            return hub.received(SUBSCRIBER), hub.received(PUBLISHER), limits

    assert outcome("together.db", [BURSTS[name]]) == outcome("apart.db", [[frame] for frame in BURSTS[name]])
