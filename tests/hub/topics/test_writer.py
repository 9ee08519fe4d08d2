"""What the writer tells a shared log about a sequence that the hub has forgotten, and whose publisher has returned."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from broker.hub.store import TopicRow
from broker.hub.store.shared_log import LogChange
from broker.hub.store.shared_topic import SharedTopic
from broker.hub.topics.writer import SharedWriter
from broker.protocol.topics.cursor import RingSequence
from broker.protocol.topics.retention import RetentionPolicy
from broker.protocol.topics.shared_ring import SharedRing


@pytest.mark.parametrize("after_a_failure", [False, True])
def test_the_log_keeps_the_earlier_events_of_a_publisher_that_returns(after_a_failure):
    ring, forgotten = SharedRing(), RingSequence("ann", "e", 1)
    ring.restore(10, 9, ())
    forgotten.newest, forgotten.stored, forgotten.last_evicted_index = 10, 10, 9
    topic = SharedTopic("t", ring, RetentionPolicy(), TopicRow())
    state = SimpleNamespace(ring=ring, changed_sequences={forgotten: None}, publishers={})
    store = MagicMock(topics={"t": topic}, due_topics=lambda: [topic])
    writer = SharedWriter(store, SimpleNamespace(by_name={"t": state}), *(MagicMock() for _ in range(5)))

    def commit():
        writer.on_commit_starting()
        topic.add_removals(change := LogChange())
        return change

    if after_a_failure:
        assert commit().forgotten == {("t", "ann", "e"): 9}
        topic.on_commit_failed()
    ring.append("ann", "e", 11, b"{}")
    change = commit()
    assert not change.forgotten
    assert not any(change.removed.values())
