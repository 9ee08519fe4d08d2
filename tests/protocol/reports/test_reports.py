"""The pure parts of reports and receipts."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.reports.allowance import Allowances
from broker.protocol.reports.clocks import ClockOffsets
from broker.protocol.reports.departures import FORGOTTEN, MAX_PATTERNS, Departures, Visit
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.message import MAX_SAMPLES, Counts, SequenceReport
from broker.protocol.reports.positions import MAX_AGE, PositionTable
from broker.protocol.reports.savings import Totals, diagnose
from broker.protocol.reports.tally import Arrivals, SequenceView, Tally
from broker.protocol.topics.patterns import matches
from broker.protocol.topics.sequence import Sequences

KEY = ("t", "a", "e")


def row(first, last, epoch="e"):
    return SequenceReport("t", "a", epoch, first, last, (), Counts(), ())


def arrivals(stream=0, gossip=0):
    found = Arrivals()
    found.events, found.gossip_events = stream + gossip, gossip
    found.bytes, found.gossip_bytes = 100 * (stream + gossip), 100 * gossip
    return found


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(["event", "event", "lost", "report"]), st.integers(1, 80)), max_size=200))
def test_the_hub_lists_as_received_only_what_was_delivered(steps):
    sequences, tally, table, delivered = Sequences("start"), Tally(), PositionTable(), set()
    for step, seq in [*steps, ("report", 0)]:
        if step == "event":
            delivered.update(sequences.on_event(*KEY, seq, seq, 0.0))
        elif step == "lost":
            delivered.update(sequences.on_lost(*KEY, seq, seq, 0.0))
        elif (verdict := sequences.verdict(*KEY)) is not None:
            for one in tally.rows({"1": SequenceView(verdict)}, Arrivals()):
                table.record("n", one, 0.0, lambda: False)
    position = table.get("n", KEY)
    listed = {seq for seq in range(1, 81) if position and position.outcome(seq, seq) == "received"}
    assert listed <= delivered
    assert max(listed, default=0) == max(delivered, default=0)


def test_a_position_is_the_union_of_its_reports_in_any_order():
    ranges = [(first, last) for first in range(1, 5) for last in range(first - 1, 5)]
    for reports in product(ranges, repeat=3):
        table = PositionTable()
        for first, last in reports:
            table.record("n", row(first, last), 0.0, lambda: False)
        listed = {seq for seq in range(1, 6) if table.get("n", KEY).outcome(seq, seq) == "received"}
        assert listed == {seq for first, last in reports for seq in range(first, last + 1)}, reports


def test_merging_many_lost_ranges_never_claims_a_lost_event():
    sequences, table = Sequences("start"), PositionTable()
    for seq in range(1, 100, 2):
        sequences.on_lost(*KEY, seq, seq, 0.0)
        sequences.on_event(*KEY, seq + 1, None, 0.0)
    (report,) = Tally().rows({"1": SequenceView(sequences.verdict(*KEY))}, Arrivals())
    table.record("n", report, 0.0, lambda: False)
    assert {table.get("n", KEY).outcome(seq, seq) for seq in range(1, 100, 2)} == {"missed"}
    assert table.get("n", KEY).outcome(100, 100) == "received"


def test_events_before_an_uncertain_start_are_missed_and_not_late():
    sequences, table = Sequences(), PositionTable()
    sequences.on_event(*KEY, 5, None, 0.0)
    (report,) = Tally().rows({"1": SequenceView(replace(sequences.verdict(*KEY), unsure=True))}, Arrivals())
    table.record("n", report, 0.0, lambda: False)
    assert [table.get("n", KEY).outcome(seq, seq) for seq in (4, 5)] == ["missed", "received"]


def test_an_event_that_also_came_by_stream_does_not_count_for_gossip():
    sequences, tally, reported = Sequences("start"), Tally(), []
    for first, new, came in [(1, 10, arrivals(4, 10)), (11, 0, arrivals(3, 0)), (11, 10, arrivals(0, 10))]:
        sequences.on_run(*KEY, first, [None] * new, 0.0)
        reported += [one.counts for one in tally.rows({"1": SequenceView(sequences.verdict(*KEY))}, came)]
    assert reported == [Counts(4, 400, 6, 600), Counts(3, 300, 7, 700)]


def test_latency_samples_are_few_and_spread_over_all_events():
    found = Arrivals()
    for number in range(10_000):
        found.events += 1
        if found.events >= found.next_sample:
            found.sample(number)
    assert MAX_SAMPLES // 2 <= len(found.latency) <= MAX_SAMPLES
    assert 3_000 < sorted(found.latency)[len(found.latency) // 2] < 7_000


def test_positions_are_bounded_and_a_flood_evicts_only_its_own():
    table = PositionTable(capacity=10)
    table.record("honest", row(1, 1), 0.0, lambda: False)
    evicted = sum(table.record("flood", row(1, 1, str(number)), 1.0, lambda: False)[1] for number in range(100))
    assert (len(table), evicted) == (10, 91)
    assert table.get("honest", KEY).outcome(1, 1) == "received"
    table.record("flood", row(1, 1, "a day later"), MAX_AGE, lambda: False)
    assert (len(table), table.get("honest", KEY)) == (10, None)


def test_members_without_a_lasting_key_are_evicted_first_and_leave_a_trace_that_expires():
    departures = Departures(capacity=2)
    keyless = Visit(is_keyless=True)
    departures.add("device", "device", ["a"], 0.0)
    for number in range(3):
        departures.add(f"crashed {number}", "crashed", ["a"], 5.0 + number, keyless)
    listed = departures.of_topic("a")
    assert (set(listed), listed[FORGOTTEN].visit) == ({"device", "crashed 2", FORGOTTEN}, keyless)
    for number in range(2):
        departures.add(f"new {number}", "new", ["a"], 9.0)
    departures.add("crashed again", "crashed", ["a"], 10.0, keyless)
    assert not departures.of_topic("a")[FORGOTTEN].visit.is_keyless


@pytest.mark.parametrize(("limit", "kept"), [("MAX_FILE_RECEIVERS", 6), ("MAX_FILE_RECEIPTS", 2), ("MAX_PATTERNS", 6)])
def test_file_receipts_are_bounded(limit, kept):
    table = PositionTable()
    with patch(f"broker.protocol.reports.positions.{limit}", 2):
        evicted = sum(table.record_file(node_id, FileReceipt(topic, "r"), 0) for node_id in "uvw" for topic in "abc")
    assert (sum(map(len, table.files(None).values())), evicted) == (kept, 9 - kept)
    assert table.file("w", "c")


def test_departures_are_bounded():
    departures = Departures(capacity=MAX_PATTERNS + 5)
    departures.add("first", "", ["a"], 0.0)
    assert departures.add("flood", "", map(str, range(MAX_PATTERNS + 7)), 0.0) == 7
    assert set(departures.of_topic("a")) == {"first"}
    assert sum(departures.add(str(number), "", ["a"], 0.0) for number in range(10)) == 6
    assert len(departures) == MAX_PATTERNS + 5


PATTERNS = st.sampled_from(["a", "a.x", "a.y", "a.x.z", "a.>", "b.y", "*.x", ">"])


@given(st.lists(st.tuples(st.sampled_from("uvw"), PATTERNS, st.integers(0, 9))))
def test_an_evicted_subscriber_leaves_a_trace_that_is_no_older(ended):
    departures, topics = Departures(capacity=3), ("a", "a.x", "a.x.z", "b.y", "e", "e.x")
    with patch("broker.protocol.reports.departures.MAX_PATTERNS", 2):
        for node_id, pattern, at in ended:
            departures.add(node_id, "", [pattern], at)
    assert sum(len(patterns) for one in departures for patterns in departures.of_node(one).values()) <= 3 + 2
    for node_id, pattern, at in ended:
        for listed in (departures.of_topic(topic) for topic in topics if matches(pattern, topic)):
            assert any(one in listed and listed[one].at >= at for one in (node_id, FORGOTTEN))


def test_eviction_takes_the_longest_offline_and_casts_doubt_only_on_its_topics():
    departures = Departures(capacity=2)
    for node_id, at in (("returned", 0.0), ("recent", 9.0), ("returned", 8.0), ("old", 1.0)):
        departures.add(node_id, "", ["a.b"], at)
    listed = {node_id: one.at for node_id, one in departures.of_topic("a.b").items()}
    assert (listed, departures.of_topic("a.c")) == ({"recent": 9.0, "returned": 8.0, FORGOTTEN: 1.0}, {})


def test_counts_ahead_of_the_hub_are_credited_later_and_accounts_are_bounded():
    allowances = Allowances(capacity=2)
    assert allowances.credit("n", "t", Counts(gossip_events=10), events=6, size=0).gossip_events == 6
    assert allowances.credit("n", "t", Counts(gossip_events=1), events=20, size=0).gossip_events == 5
    for node_id in "abc":
        allowances.credit(node_id, "t", Counts(), events=0, size=0)
    assert len(allowances) == 2


def test_a_clock_offset_allows_for_the_round_trip_and_ignores_a_delayed_message():
    offsets = ClockOffsets(capacity=1)
    offsets.observe("n", sent=105.0, arrived=100.04, round_trip=0.08)
    offsets.observe("n", sent=106.0, arrived=103.0, round_trip=0.08)
    assert offsets.get("n") == pytest.approx(5.0)
    offsets.observe("n", sent=200.0, arrived=200.04, round_trip=0.08)
    assert offsets.get("n") == pytest.approx(0.0)
    offsets.observe("n", sent=209.0, arrived=200.0, round_trip=0.0)
    offsets.observe("other", sent=0.0, arrived=0.0, round_trip=0.0)
    assert offsets.get("n") == 0.0


@pytest.mark.parametrize(
    ("after", "by_gossip", "unreported", "problem"),
    [
        (Totals(0, 0, 500), 0, 0, None),
        (Totals(100, 0, 500), 0, 0, "serves_nobody"),
        (Totals(100, 200, 500), 2, 0, "saves_nothing"),
        (Totals(100, 1000, 500), 10, 0, None),
        (Totals(100, 0, 500), 10, 10, None),
    ],
)
def test_whether_gossip_pays_off(after, by_gossip, unreported, problem):
    assert diagnose(Totals(0, 0, 0), after, by_gossip=by_gossip, unreported=unreported) == problem
