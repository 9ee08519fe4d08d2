"""Events that a hub had acknowledged are marked when their publisher resends them."""

import pytest

from broker.protocol.codec import decode
from broker.protocol.topics.resent import ResentEvents

SEQUENCE = "a", "publisher", "epoch"
FRAME = b'{"type":"a","detail":1.50,"meta":{"seq":1}}'


def marked(frame, seq=1, limit=1000):
    resent = ResentEvents(limit)
    resent.expect(*SEQUENCE, 2)
    return resent.mark(*SEQUENCE, seq, frame)


@pytest.mark.parametrize(
    "frame",
    [FRAME, FRAME + b" ", b'{"meta":{"seq":1},"type":"a","detail":{}}', b'{"meta":{},"type":"a","detail":{"b":1}}'],
)
def test_only_the_metadata_changes(frame):
    before = decode(frame)
    assert decode(marked(frame)) == before._replace(meta=before.meta | {"resent": True})


def test_later_events_and_those_at_the_size_limit_stay_as_they_are():
    assert marked(FRAME, seq=3) == marked(FRAME, limit=len(FRAME)) == FRAME
