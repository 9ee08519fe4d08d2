"""When a commit begins: immediately for a publisher that waits, after gathering under load."""

import pytest

from broker.config import HubConfig
from broker.hub.store.opening import open_memory_store
from broker.hub.store.topic_store import COMMIT_DELAY, TopicStore
from broker.protocol.codec import encode
from broker.protocol.topics.retention import RetentionPolicy
from broker.protocol.topics.ring import Ring
from tests.clock import ManualClock
from tests.hub.store.contract import ANN, EPOCH


class Rig:
    def __init__(self):
        self.clock = ManualClock()
        self.store = TopicStore(
            open_memory_store(self.clock),
            HubConfig(),
            self.clock,
            get_watermark=int,
            after_callbacks=int,
            on_required=len,
        )
        self.topic = self.store.add("t", Ring(capacity_events=100, capacity_bytes=100_000), RetentionPolicy())

    def publish(self, **options):
        self.topic.ring.append(ANN, EPOCH, self.topic.next + 1, encode("t", 0))
        self.store.on_appended(self.topic, **options)

    def stored_after(self, seconds):
        """Let a commit that is due begin and end, and return the number of stored events."""
        self.clock.advance(seconds)
        self.clock.advance()
        return self.topic.stored


@pytest.fixture
def rig():
    return Rig()


def test_a_lone_event_waits_only_for_a_fan_out(rig):
    rig.publish()
    assert (rig.stored_after(0), rig.stored_after(COMMIT_DELAY)) == (0, 1)
    rig.clock.advance(0.1)
    rig.publish(fanned_out=False)
    assert rig.stored_after(0) == 2


def test_an_event_that_follows_an_acknowledgement_is_committed_immediately(rig):
    rig.publish()
    assert rig.stored_after(COMMIT_DELAY) == 1
    rig.publish()
    assert rig.stored_after(0) == 2


def test_events_that_overlap_commits_are_gathered(rig):
    rig.publish(fanned_out=False)
    rig.clock.advance()
    for _ in range(3):
        rig.publish(fanned_out=False)
        assert rig.stored_after(0) == 1
    assert rig.stored_after(COMMIT_DELAY) == 4


def test_events_are_not_gathered_for_a_publisher_that_says_it_waits(rig):
    rig.publish()
    rig.store.hurry()
    assert rig.stored_after(0) == 1
    rig.store.hurry()
    assert not rig.store.is_committing
