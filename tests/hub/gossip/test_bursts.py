"""The choice of mode for a burst, at a hub that must learn its uplink from the bytes that subscribers acknowledge."""

import base64
import itertools
import logging
import random
from collections import Counter

import pytest

from broker.config import TopicsConfig
from broker.hub.gossip.bursts import RAMP_BYTES
from broker.protocol.gossip import policy
from broker.protocol.wire import COMPRESSED_STREAMS
from tests.fuzz.endpoint import FakeEndpoint
from tests.hub.gossip.fleet import MEMBERS, PUBLISHER, Fleet, node
from tests.hub.gossip.rig import EPOCH, event

SLOW, FAST = 1_000_000, 100_000_000
EVENTS, STEP = 250, 0.004
TEXT = base64.b64encode(random.Random(1).randbytes(3 * 250_000)).decode()
EVERY_EVENT = list(range(1, EVENTS + 1))
UNHELD = 3
"""The events that pass before the hub can tell that they begin a burst."""


class Network(FakeEndpoint):
    """An endpoint whose connections share an uplink of ``rate`` bytes a second, and lose packets while it is full."""

    def __init__(self, rate, line=FAST, site_size=1):
        super().__init__()
        self.site_size = site_size
        self.partial = Counter()
        self.rate, self.line, self.compressing = rate, line, set()
        self.given, self.carried, self.lost = Counter(), Counter(), Counter()

    def send(self, conn, frames, lane=0):
        self.given[conn] += len(frames) if isinstance(frames, bytes) else sum(map(len, frames))
        return super().send(conn, frames, lane)

    def advance(self, seconds):
        waiting = self.given - self.carried
        for conn, size in waiting.items():
            self.carried[conn] += min(size, int(seconds * min(self.rate / len(waiting), self.line)))
            self.lost[conn] += waiting.total() > self.rate / 10

    def stats(self, conn):
        if stats := super().stats(conn):
            stats.acknowledged_bytes, stats.lost_packets = self.carried[conn], self.lost[conn]
            stats.unacknowledged_bytes = self.given[conn] - self.carried[conn]
            stats.partial_bytes = self.partial[conn]
            stats.remote_addr = self.remote_addr.format(1 + (conn - 1) // self.site_size)
        return stats

    def acknowledged_bytes(self):
        return self.carried.total()

    def send_compressed(self, conn):
        self.compressing.add(conn)


class Broadcast(Fleet):
    def __init__(self, rate, line=FAST, site_size=1, **tables):
        super().__init__(Network(rate, line, site_size), **tables)
        self.seqs = Counter()

    def run(self, seconds, step=STEP):
        for _ in range(round(seconds / step)):
            self.endpoint.advance(step)
            self.clock.advance(step)

    def send_burst(self, topics="a", events=EVENTS, size=4_000):
        frames = []
        for index in range(events):
            self.seqs[topic := topics[index * len(topics) // events]] += 1
            text = TEXT[index * size : (index + 1) * size]
            frames.append(event(node(PUBLISHER), self.seqs[topic], text, topic=topic))
        self.send(PUBLISHER, frames)

    def join_all(self, members=MEMBERS, **report):
        for conn in members:
            for detail in [message["detail"] for message in self.received(conn, "topic.swarm")]:
                flags = {"joined": True, "linked": True, "parent": (detail["place"] or {}).get("parent"), **report}
                self.send_message(conn, "topic.swarm", topic=detail["topic"], generation=detail["generation"], **flags)

    @property
    def uplink(self):
        uplink = self.router.swarms.uplink
        return uplink.source(self.clock.now), uplink.bandwidth(self.clock.now)

    def ineffective(self):
        families = (one for one in self.router.metrics.registry.collect() if one.name == "broker_gossip_ineffective")
        return [sample.labels["reason"] for family in families for sample in family.samples]


def test_a_slow_hub_measures_with_a_part_of_the_burst_and_then_gossips_all_of_it():
    fleet = Broadcast(SLOW)
    fleet.send_burst()
    fleet.run(0.8)
    assert fleet.uplink == ("measured", pytest.approx(SLOW, rel=0.2))
    assert len(fleet.streamed(MEMBERS[-1])) <= UNHELD
    fleet.join_all()
    fleet.run(0.2)
    assert fleet.gossiped() == EVERY_EVENT[UNHELD:]
    assert 0 < sum(len(fleet.streamed(conn)) for conn in MEMBERS) < EVENTS


@pytest.mark.slow
def test_a_fast_hub_streams_its_first_burst_after_measuring_and_the_next_at_once_a_day_later():
    fleet = Broadcast(FAST)
    fleet.send_burst()
    fleet.run(1.0)
    assert all(fleet.streamed(conn) == EVERY_EVENT for conn in MEMBERS)
    fleet.clock.now += 86_400
    fleet.run(0.1)
    fleet.send_burst(events=100)
    fleet.run(0.02)
    assert all(len(fleet.streamed(conn)) == EVENTS + 100 for conn in MEMBERS)
    assert not fleet.router.swarms.totals.switches["gossip"]


def test_an_estimate_that_is_too_high_falls_within_a_second():
    fleet = Broadcast(SLOW)
    fleet.router.swarms.uplink.on_carried(FAST)
    fleet.send_burst(events=50)
    fleet.run(1.0)
    assert fleet.uplink == ("measured", pytest.approx(SLOW, rel=0.2))


@pytest.mark.parametrize("has_recovered", [True, False])
def test_a_topic_chooses_again_for_its_next_burst_once_the_uplink_has_exceeded_its_measurement(has_recovered):
    fleet = Broadcast(SLOW)
    fleet.send_burst()
    fleet.run(0.8)
    fleet.join_all()
    fleet.run(1.0, step=0.05)
    if has_recovered:
        fleet.endpoint.rate = FAST
        fleet.router.swarms.uplink.on_carried(2 * SLOW)  # all that the hub's three children take
    fleet.confirm()
    fleet.run(2.0, step=0.05)
    fleet.send_burst()
    fleet.run(1.0)
    assert (2 * EVENTS in fleet.streamed(MEMBERS[-1])) == has_recovered
    assert (2 * EVENTS in fleet.gossiped()) != has_recovered


def test_narrow_lines_behind_a_fast_hub_stay_on_streams():
    fleet = Broadcast(FAST, line=100_000)
    fleet.send_burst()
    fleet.run(3.6, step=0.01)
    assert all(fleet.streamed(conn) == EVERY_EVENT for conn in MEMBERS)
    assert fleet.uplink[0] == "at_least"


@pytest.mark.parametrize("topics", [{}, {"uplink_bytes": FAST}], ids=["measured", "told"])
@pytest.mark.parametrize(
    ("report", "shares_lines"),
    [({"parent_ms": 1}, True), ({}, True), ({"parent_ms": 80}, False), (None, False)],
    ids=["shops", "unmeasured links", "strangers that link", "isolated devices"],
)
def test_a_fast_hub_gossips_to_a_shared_address_only_if_its_spokes_link_locally(topics, report, shares_lines):
    fleet = Broadcast(FAST, site_size=8, topics=topics)
    fleet.send_burst(events=100)
    fleet.run(0.2)
    if report is not None:
        fleet.join_all(**report)
    fleet.run(0.7)
    assert (100 in fleet.gossiped()) == shares_lines
    assert all(100 in fleet.streamed(conn) for conn in MEMBERS) != shares_lines


def test_a_slow_hub_learns_from_its_streams_if_its_subscribers_have_one_address():
    fleet = Broadcast(SLOW, site_size=100)
    fleet.send_burst()
    fleet.run(0.5)
    assert fleet.uplink[0] == "at_least"
    fleet.join_all(parent_ms=80)
    fleet.run(1.5)
    assert fleet.uplink == ("measured", pytest.approx(SLOW, rel=0.2))
    assert EVENTS in fleet.gossiped()


def test_once_one_address_has_proved_to_be_a_shop_a_burst_waits_longer_for_the_others():
    fleet = Broadcast(FAST, site_size=4)
    fleet.send_burst()
    fleet.run(0.1)
    fleet.join_all(MEMBERS[:4])
    fleet.run(policy.LOCAL_LINK_TIME + 0.3)
    fleet.join_all()
    fleet.run(0.2)
    assert EVENTS in fleet.gossiped()


def test_a_measurement_leaves_the_line_of_a_slow_shop_free_for_its_links():
    fleet, shop, others = Broadcast(FAST, site_size=4), MEMBERS[:4], MEMBERS[4:]
    fleet.send_message(shop[0], "hub.uplink", rate=32_000)
    fleet.send_burst()
    fleet.run(0.4)
    assert max(len(fleet.streamed(conn)) for conn in others) > UNHELD, "they measure the uplink"
    assert max(len(fleet.streamed(conn)) for conn in shop) <= UNHELD


def test_a_measurement_queues_little_on_a_shared_line_that_is_not_known_to_be_slow():
    fleet = Broadcast(FAST, line=8_000, site_size=4)
    fleet.send_burst()
    fleet.run(0.4)
    assert sum(len(fleet.streamed(conn)) - UNHELD for conn in MEMBERS[:4]) <= 4


def test_shops_that_linked_too_late_for_one_burst_get_the_next_by_gossip_on_any_topic():
    fleet = Broadcast(FAST, site_size=8)
    for conn in MEMBERS:
        fleet.subscribe(conn, "b")
    fleet.send_burst(events=100)
    fleet.run(1.0)
    assert 100 in fleet.streamed(MEMBERS[-1])
    fleet.join_all()
    fleet.run(2.0, step=0.05)
    fleet.send_burst("b", events=100)
    fleet.run(0.9, step=0.02)
    fleet.join_all()
    fleet.run(0.2)
    assert len(fleet.streamed(MEMBERS[-1], "b")) < 50
    assert [one.topic for one in fleet.endpoint.swarms.values() if one.published] == ["b"]


@pytest.mark.parametrize("topics", ["a", "ab"])
def test_a_few_events_wait_only_until_no_more_arrive(topics):
    fleet = Broadcast(SLOW, topics=TopicsConfig(uplink_bytes=4 * SLOW))
    for conn in MEMBERS:
        fleet.subscribe(conn, "b")
    fleet.send_burst(topics, events=2, size=7_000)
    assert not fleet.streamed(MEMBERS[0])
    fleet.run(0.05)
    assert len(fleet.received(MEMBERS[0], "a", "b")) == 2


@pytest.mark.parametrize("goes_on", [True, False])
def test_a_publisher_that_pauses_within_an_event_is_waited_for_but_not_for_long(goes_on):
    fleet = Broadcast(SLOW, topics=TopicsConfig(uplink_bytes=SLOW))
    fleet.endpoint.partial[PUBLISHER] = 500
    fleet.send_burst(events=3)
    fleet.run(0.25)
    if goes_on:
        fleet.send_burst()
    fleet.run(0.25)
    assert fleet.streamed(MEMBERS[0]) == ([] if goes_on else [1, 2, 3])


def test_absent_subscribers_are_not_used_to_measure():
    fleet = Broadcast(SLOW)
    absent = MEMBERS[:3]
    fleet.endpoint.silences = lambda: [(conn, 10.0) for conn in absent]
    fleet.run(0.5, step=0.05)
    fleet.send_burst()
    fleet.run(0.8)
    assert fleet.uplink[0] == "measured"
    assert all(fleet.streamed(conn) == fleet.streamed(MEMBERS[-1]) for conn in absent)


def test_a_swarm_that_forms_just_after_the_hub_has_stopped_waiting_gets_the_rest_of_the_burst():
    fleet = Broadcast(SLOW)
    fleet.send_burst()
    fleet.send_burst(events=100)  # more than a measurement lets into the ring
    fleet.run(0.8)
    fleet.run_until(lambda: fleet.router.bursts.unserved)
    fleet.join_all()
    fleet.run(0.5, step=0.05)
    assert EVENTS + 100 in fleet.gossiped()


def test_a_hub_that_is_too_busy_to_measure_gossips():
    fleet = Broadcast(SLOW)
    fleet.send_burst()
    for _ in range(30):
        fleet.endpoint.advance(0.09)
        fleet.clock.now += 0.09
        fleet.run(STEP)
        fleet.join_all()
    assert fleet.uplink[0] == "at_least"
    assert fleet.gossiped() == EVERY_EVENT[UNHELD:]


def test_a_configured_uplink_is_not_measured_and_favours_gossip_on_a_fast_one():
    fleet = Broadcast(FAST, topics=TopicsConfig(uplink_bytes=SLOW))
    fleet.send_burst()
    fleet.run(0.5)
    fleet.join_all()
    fleet.run(0.2)
    assert fleet.gossiped() == EVERY_EVENT
    assert not any(map(fleet.streamed, MEMBERS))


def test_no_more_than_a_bounded_part_of_a_burst_enters_the_ring_to_measure():
    fleet = Broadcast(SLOW)
    for _ in range(4):
        fleet.send_burst()
    fleet.run(0.5)
    assert RAMP_BYTES / 2 < fleet.router.bursts.paused_bytes < 1.1 * RAMP_BYTES


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_swarm_that_is_ready_waits_for_no_measurement(is_large, monkeypatch):
    monkeypatch.setattr(policy, "LARGE_SWARM", len(MEMBERS) - is_large)
    fleet = Broadcast(SLOW)
    fleet.send_burst(events=1, size=10)
    fleet.router.swarms.open(fleet.router.topics.by_name["a"], standby=True)
    fleet.run(2.0, step=0.05)
    fleet.join_all()
    fleet.run(2.0, step=0.05)
    fleet.send_burst()
    fleet.run(0.1)
    assert bool(fleet.gossiped()) == is_large


def test_a_small_ring_is_not_used_to_measure():
    fleet = Broadcast(SLOW, topics=TopicsConfig(ring_events=64))
    fleet.send_burst()
    fleet.run(0.5)
    assert len(fleet.router.topics.by_name["a"].ring) <= UNHELD


@pytest.mark.parametrize("retention", [{}, {">": {}}], ids=["in memory", "stored"])
def test_a_burst_over_ten_topics_goes_by_gossip_although_each_part_is_small(retention):
    fleet, topics = Broadcast(SLOW, topics={"uplink_bytes": 2 * SLOW, "retention": retention}), "abcdefghij"
    for conn in MEMBERS:
        fleet.subscribe(conn, "*")
    fleet.send_burst(topics)
    fleet.run(0.5)
    fleet.join_all()
    fleet.run(0.5)
    assert {one.topic: len(one.published) for one in fleet.endpoint.swarms.values()} == dict.fromkeys(topics, 25)


def test_swarms_that_share_the_uplink_do_not_each_expect_all_of_it_by_stream():
    fleet, topics = Broadcast(SLOW, topics=TopicsConfig(uplink_bytes=2 * SLOW)), "abcdefghij"
    for conn in MEMBERS:
        fleet.subscribe(conn, "*")
    fleet.send_burst(topics)
    fleet.run(0.5)
    fleet.join_all()
    fleet.run(0.5)
    for conn, topic in itertools.product(MEMBERS[:3], topics):
        fleet.send_message(conn, "topic.head", topic=topic, author=node(PUBLISHER), epoch=EPOCH, seq=25)
    fleet.run(4.0, step=0.05)  # streams would need 0.8 s for one topic, and 8 s for all
    assert fleet.router.swarms.totals.failed_moves == 0


@pytest.mark.parametrize(("topics", "unheld"), [({"uplink_bytes": SLOW}, 0), ({}, UNHELD)], ids=["told", "measured"])
def test_a_member_that_joins_during_a_burst_is_not_sent_it_by_stream_too(topics, unheld):
    fleet, late = Broadcast(SLOW, topics=topics), MEMBERS[-1]
    fleet.send_burst()
    fleet.run(0.8)
    fleet.join_all(MEMBERS[:-1])
    fleet.run(0.6)
    assert fleet.gossiped() == EVERY_EVENT[unheld:]
    fleet.join_all([late])
    fleet.run(0.6)
    fleet.confirm()
    fleet.run(0.5)
    assert len(fleet.streamed(late)) < EVENTS / 10
    assert fleet.received(late, "topic.head")


def test_a_member_that_joins_during_a_burst_gets_its_stream_if_gossip_brings_it_nothing():
    fleet, late = Broadcast(FAST, topics={"uplink_bytes": 2 * SLOW}), MEMBERS[-1]
    fleet.send_burst()
    fleet.run(0.8)
    fleet.join_all(MEMBERS[:-1])
    fleet.run(0.6)
    fleet.join_all([late])
    fleet.run(0.6)
    fleet.confirm(MEMBERS[:-1])
    fleet.run(policy.MAX_LAG + 2)
    assert fleet.invitation(late)["reserve"]


def test_gossip_gets_no_further_ahead_than_a_small_ring_can_repair():
    fleet = Broadcast(SLOW, topics=TopicsConfig(uplink_bytes=SLOW, ring_bytes=1_100_000))
    fleet.send_burst()
    fleet.run(0.3)
    fleet.join_all()
    fleet.run(1.0)
    assert 100 < len(fleet.gossiped()) < 140
    fleet.confirm()
    fleet.run(0.3)
    assert fleet.gossiped() == EVERY_EVENT


@pytest.mark.parametrize(("only", "copies_of_b"), [({}, [1, 1]), ({"only": "a"}, [1])])
def test_a_spoke_that_leaves_one_swarm_is_not_sent_its_other_topics_again(only, copies_of_b):
    fleet, conn = Broadcast(SLOW), MEMBERS[0]
    fleet.subscribe(conn, "*")
    fleet.send_burst("ab", events=2, size=10)
    fleet.subscribe(conn, "*", since={topic: {node(PUBLISHER): [EPOCH, 0]} for topic in "ab"}, again=True, **only)
    assert (fleet.streamed(conn, "a"), fleet.streamed(conn, "b")) == ([1, 1], copies_of_b)


def test_a_small_event_on_another_topic_does_not_wait_for_a_burst():
    fleet = Broadcast(SLOW)
    for conn in MEMBERS:
        fleet.subscribe(conn, "b")
    fleet.send_burst()
    fleet.run(0.2)
    fleet.send_burst("b", events=1, size=200)
    assert all(fleet.streamed(conn, "b") == [1] for conn in MEMBERS)


@pytest.mark.slow
def test_a_burst_that_gossip_cannot_take_is_explained_until_one_that_it_can(caplog):
    fleet = Broadcast(SLOW, topics=TopicsConfig(uplink_bytes=2 * SLOW))
    with caplog.at_level(logging.WARNING, "broker.hub"):
        fleet.send_burst(events=100)
        fleet.run(8.0, step=0.02)
    assert all(len(fleet.streamed(conn)) == 100 for conn in MEMBERS)
    assert caplog.text.count("a: only 0 of 16 subscribers reach each other") == 1
    assert "every copy (uplink: configured 16.0 Mbit/s)" in caplog.text
    assert fleet.ineffective() == ["serves_nobody"]
    fleet.join_all()
    fleet.send_burst()
    fleet.run(0.5)
    assert fleet.ineffective() == []


@pytest.mark.parametrize(
    ("address", "round_trip", "capabilities", "is_compressed"),
    [
        ("192.0.2.1:1", 0.04, [COMPRESSED_STREAMS], True),
        ("192.0.2.1:1", 0.04, [], False),
        ("192.0.2.1:1", 0.001, [COMPRESSED_STREAMS], False),
        ("127.0.0.1:1", 0.04, [COMPRESSED_STREAMS], False),
    ],
    ids=["distant", "older", "near", "on a busy machine"],
)
def test_only_distant_spokes_that_can_read_them_get_compressed_streams(
    address, round_trip, capabilities, is_compressed
):
    fleet = Broadcast(SLOW)
    fleet.endpoint.remote_addr, fleet.endpoint.rtt = address, round_trip
    fleet.connect(50, *capabilities)
    assert (50 in fleet.endpoint.compressing) is is_compressed


def test_a_flood_of_uplink_reports_is_thinned_out_and_the_newest_counts(monkeypatch):
    fleet, rates = Broadcast(SLOW), []
    uplinks = fleet.router.swarms.directory.peers.uplinks
    monkeypatch.setattr(type(uplinks), "on_report", lambda _self, _node_id, rate: rates.append(rate))
    for rate in range(1, 101):
        fleet.send_message(MEMBERS[0], "hub.uplink", rate=rate)
    fleet.send_message(MEMBERS[1], "hub.uplink", rate=500)
    assert rates == [*range(1, 9), 500]
    fleet.run(3)
    assert rates[9:] == [100]
