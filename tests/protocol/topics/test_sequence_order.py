"""The table of sequences lists them by their newest event, however they come, go and return."""

from random import Random

from broker.protocol.topics.ring import Ring
from broker.protocol.topics.sequence_table import SequenceTableLimits
from broker.protocol.topics.shared_ring import SharedRing


def test_the_order_is_that_of_a_full_sort():
    random = Random(0)
    ring = Ring(capacity_events=8, sequence_limits=SequenceTableLimits(current=5, idle=4, eviction_batch=2))
    table = ring.sequences
    for seq in range(1, 2_000):
        key = f"publisher-{random.randrange(20)}", "epoch"
        action = random.choice(["append", "append", "deactivate", "evict"])
        if action == "append":
            ring.append(*key, seq, b"event")
        elif action == "deactivate":
            table.deactivate(key)
        elif (sequence := table.get(*key)) and not sequence.indexes:
            table.evict(key)
        assert list(table.newest_first()) == sorted(table.all(), key=lambda one: -one.newest_index)


def test_an_inactive_sequence_that_a_shared_log_has_moved_is_listed_once():
    ring = SharedRing()
    ring.make_durable()
    ring.append("moved", "epoch", 1, b"event")
    ring.sequences.deactivate(("moved", "epoch"))
    for publisher in "other", "moved":
        sequence = ring.sequence_for(publisher, "epoch", 1)
        ring.note_logged(sequence, 1, ring.stored, 1)
        ring.confirm([(sequence, 1, [b"event"])])
    assert [one.publisher for one in ring.sequences.newest_first()] == ["moved", "other"]
