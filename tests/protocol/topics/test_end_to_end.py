"""Publication, Ring and Sequences over simulated links: despite faults, each event arrives once or is
reported as lost."""

from __future__ import annotations

import pytest

from broker.protocol.topics.positions import Origin
from broker.protocol.topics.verdict import Verdict
from tests.protocol.topics.end_to_end_rig import Sim, Subscriber

SEEDS = 200


def check_verdicts(sim: Sim, one: Subscriber) -> None:
    verdicts = {(v.topic, v.author, v.epoch): v for v in one.sequences.verdicts()}
    for key, order in one.read.items():
        assert order == sorted(set(order)), "out of order, or twice"
        assert key in verdicts
    for key, verdict in verdicts.items():
        lost = {seq for a, b in verdict.lost for seq in range(a, b + 1)}
        read = set(one.read.get(key, ()))
        assert not verdict.missing
        assert not lost & read
        assert lost | read == set(range(verdict.start, verdict.known + 1)), "neither delivered nor reported as lost"
        assert one.dropped.get(key, set()) <= lost
        assert (verdict.status == "complete") <= (len(read) == verdict.known - verdict.start + 1)
        assert verdict.known <= max(sim.published[key], verdict.start - 1)
    for topic, origin in one.due:
        check_due_events(sim, one, verdicts.get((topic, origin.publisher, origin.epoch)), topic, origin)


def check_due_events(sim: Sim, one: Subscriber, verdict: Verdict | None, topic: str, origin: Origin) -> None:
    """Check that the verdict covers each event that a hub accepted during the subscription, unless nobody
    knows of it."""
    if verdict is not None and verdict.start <= origin.seq <= verdict.known:
        return
    if verdict is not None and origin.seq < verdict.start:
        raise AssertionError(f"{topic} {origin} was due, the verdict begins at {verdict.start}")
    epochs = {
        publication.epoch
        for publisher in sim.publishers
        for publication in publisher.publications.values()
        if publisher.name == origin.publisher
    }
    assert origin.epoch not in epochs, "its publisher could have announced it"
    assert sim.hub.rings[topic].newest(origin.publisher, origin.epoch) < origin.seq, "the hub could have announced it"


@pytest.mark.parametrize("seed", range(SEEDS))
def test_each_event_is_delivered_once_or_reported_as_lost(seed: int) -> None:
    sim = Sim(seed)
    sim.run()
    for one in sim.subscribers:
        check_verdicts(sim, one)


@pytest.mark.parametrize("seed", range(SEEDS // 4))
def test_nothing_is_lost_when_the_buffers_are_large_enough(seed: int) -> None:
    """Broken links and slow subscribers alone must not lose any event."""
    sim = Sim(seed, gentle=True)
    sim.run()
    for one in sim.subscribers:
        check_verdicts(sim, one)
        assert one.sequences.summary().lost == 0
        assert one.due <= {(topic, Origin(publisher, epoch, seq))
                           for (topic, publisher, epoch), read in one.read.items() for seq in read}  # fmt: skip
