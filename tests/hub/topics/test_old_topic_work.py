"""A hub's frequent work costs the same on a topic with ten times as many runs, or among ten times as many topics."""

from functools import partial

import pytest

from broker.protocol.codec import encode
from broker.protocol.groups.progress import GroupProgress
from broker.protocol.groups.tracks import Location, TopicProgress
from broker.protocol.topics.patterns import SubscribeOptions
from broker.protocol.topics.ring import Ring
from broker.protocol.topics.sequence import Sequences
from broker.protocol.topics.sequence_table import SequenceTableLimits
from broker.protocol.wire import STARTS
from tests.counting import functions_in
from tests.hub.stepped import event, stepped_hub

SUBSCRIBE = encode("__subscribe", {"topics": ["t"], "tag": "a:1"})


def publish_runs(hub, conn, numbers):
    """Publish as a device that reboots, and each time has an event from before it connected."""
    for number in numbers:
        epoch = f"{number:016x}"
        head = encode("topic.head", {"topic": "t", "epoch": epoch, "seq": 1, "first": 1, "acked": 0})
        hub.send(conn, head, event(conn, 1, epoch=epoch))
    hub.advance(0.1)


@pytest.mark.parametrize("is_abridged", [False, True])
def test_a_resume_costs_only_the_runs_that_were_missed(tmp_path, is_abridged):
    def work(runs):
        with stepped_hub(tmp_path / f"{runs}.db") as hub:
            capabilities = ("topic.begin", STARTS) if is_abridged else ("topic.begin",)
            publisher, live, first, second = (hub.connect(*capabilities) for _ in range(4))
            publish_runs(hub, publisher, range(runs))
            marks = {hub.endpoint.node_id: hub.router.watermarks.checkpoint()}
            if is_abridged:
                marks["compact"] = "compact", 1
            publish_runs(hub, publisher, range(runs, runs + 3))
            hub.router.closed(publisher, 0, "", True)
            hub.send(live, SUBSCRIBE)
            request = encode("__subscribe", {"topics": ["t"], "since": {"": marks}, "again": True, "tag": "a:1"})
            hub.send(first, request)  # the hub notices once that the runs have ended
            count = functions_in(lambda: hub.send(second, request))
            epochs = [int(one.meta["epoch"], 16) for one in hub.received(second) if one.type == "t"]
            assert epochs == [*range(runs, runs + 3)]
            return count

    assert work(100) == work(10)


def test_a_reply_omits_ended_runs_that_had_announced_events(tmp_path):
    with stepped_hub(tmp_path / "topics.db") as hub:
        publisher, subscriber = (hub.connect("topic.begin", STARTS) for _ in range(2))
        publish_runs(hub, publisher, range(100))
        hub.router.closed(publisher, 0, "", True)
        hub.send(subscriber, SUBSCRIBE)
        reply = next(one for one in hub.received(subscriber) if one.type == "topic.begin")
        assert reply.detail["at"] == []


def test_a_deletion_within_a_run_visits_no_other_run(tmp_path):
    def work(runs):
        with stepped_hub(tmp_path / f"{runs}.db", topics={"retention": {"t": {"events": 100 + runs}}}) as hub:
            conn = hub.connect()
            for seq in range(1, 101):
                hub.send(conn, event(conn, seq, epoch="f" * 16))
                hub.advance(0.1)
            publish_runs(hub, conn, range(1, runs + 1))

            def publish(seqs):
                for seq in seqs:
                    hub.send(conn, event(conn, seq))
                    hub.advance(10)

            publish(range(1, 11))
            count = functions_in(lambda: publish(range(11, 51)))
            assert hub.router.store.topics["t"].first > 40
            return count

    assert work(40) == pytest.approx(work(4), abs=40)


def test_a_group_that_loses_an_event_looks_at_no_other_topic():
    def work(topics):
        progress = GroupProgress()
        for number in range(topics):
            progress.add(TopicProgress(f"t.{number}", 0, end=5))
        progress.reread()
        asked = progress.next_search()
        progress.on_found(asked, dict.fromkeys(asked, Location(0, 0, 1.0)))
        assert not progress.next_search()

        def lose():
            progress.remove(track := progress.tracks["t.0"], 1, "age")
            assert progress.next_search() == {track: 1}

        return functions_in(lose)

    assert work(100) == work(10)


def a_ring(epochs, **options):
    ring = Ring(**options)
    for epoch in map(str, epochs):
        ring.append("a", epoch, ring.newest("a", epoch) + 1, b"x")
    return ring


def test_the_newest_event_of_an_emptied_ring_is_searched_for_once(monkeypatch):
    ring = a_ring([0, 1, 2, 1])
    ring.shed(3)
    assert ring.origin_before(3) == ("a", "2", 1)
    ring.shed(1)
    assert ring.origin_before(4) == ("a", "1", 2)
    monkeypatch.delattr(type(ring.sequences), "all")
    assert ring.origin_before(4) == ("a", "1", 2)


def test_leaving_a_slow_subscriber_to_the_store_visits_no_run():
    def work(runs):
        ring = a_ring(range(runs))
        ring.make_durable()
        ring.on_stored(runs)
        ring.start_lagging(1, 0, SubscribeOptions(policy="block"), 0.0)
        count = functions_in(partial(ring.shed, 1))
        assert ring.store_cursor(1)
        return count

    assert work(100) == work(10)


@pytest.mark.parametrize("current", [2, 100])
def test_the_runs_after_a_position_come_in_the_order_of_the_table(current):
    ring = a_ring([0, 1, 2, 3, 4, 5, 3, 6, 1], sequence_limits=SequenceTableLimits(current, 100, 1))
    ring.shed(4)
    for index in range(ring.next_index + 2):
        assert list(ring.sequences_from(index)) == [one for one in ring.sequences.all() if one.newest_index >= index]
        assert set(ring.recent_sequences(index)) == set(ring.sequences.recent(index))


def test_a_scrape_builds_no_verdict_for_a_complete_run():
    sequences = Sequences(since="start")
    for epoch, seq in {"complete": 1, "pending": 2, "lost": 2}.items():
        sequences.on_event("t", "a", epoch, seq, None, 0.0)
    sequences.on_lost("t", "a", "lost", 1, 1, 0.0)
    assert [one.epoch for one in sequences.incomplete_verdicts()] == ["pending", "lost"]
