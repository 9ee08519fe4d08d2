"""The ring and its lagging subscribers: nothing is read twice or skipped silently, and memory is bounded."""

from __future__ import annotations

import pytest

from broker.protocol.topics import ring as ring_module
from broker.protocol.topics import sequence_table as authors_module
from broker.protocol.topics.entries import COMPACTION_THRESHOLD
from broker.protocol.topics.ring import AppendOutcome, Disconnect, LostSpan, ReadResult, Ring, RingSince, SequenceHead
from tests.protocol.topics.internals_rig import entry_slots
from tests.protocol.topics.ring_rig import BLOCK, CUT, DROP, E, fill, name, numbers, read


def test_numbers_increase_and_duplicates_are_refused() -> None:
    ring = Ring()
    fill(ring, 5, 6, 9)
    for seq in (9, 6, 1, 8):
        assert ring.append("a", E, seq, b"") is AppendOutcome.DUPLICATE
    fill(ring, 1, epoch="1")
    assert ring.heads() == [SequenceHead("a", E, 9), SequenceHead("a", "1", 1)]
    assert (ring.newest("a", E), ring.newest("b", E)) == (9, 0)


def test_an_acknowledgement_is_due_once_per_batch_and_again_for_a_duplicate() -> None:
    ring = Ring()
    fill(ring, 1, 2)
    fill(ring, 1, publisher="b")
    assert ring.newly_ackable() == [SequenceHead("a", E, 2), SequenceHead("b", E, 1)]
    assert ring.newly_ackable() == []
    ring.append("a", E, 1, b"")
    assert ring.newly_ackable() == [SequenceHead("a", E, 2)], "its publisher has missed the acknowledgement"
    assert (ring.ackable("a", E), ring.ackable("nobody", E)) == (2, 0)


def test_a_repair_returns_the_buffered_events_and_the_lost_ranges() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 3, 4, 5, 8, 9)
    assert ring.read_range("a", E, 4, 8) == ([name("a", n) for n in (4, 5, 8)], [(6, 7)])
    assert ring.read_range("a", E, 1, 4).missing == [(1, 3)]
    assert ring.read_range("a", E, 9, 20) == ([name("a", 9)], []), "10 may be on its way"
    assert ring.read_range("a", E, 6, 7) == ([], [(6, 7)])
    fill(ring, 11)
    assert ring.read_range("a", E, 8, 11).missing == [(10, 10)]
    assert ring.read_range("a", "1", 1, 5) == ([], []), "its publisher may come back and send it again"
    assert ring.read_range("a", E, 1, 9, max_events=1) == ([name("a", 5)], [(1, 4)])
    assert ring.read_range("a", E, 1, 2**53 - 1).missing == [(1, 4), (6, 7), (10, 10)]


def test_a_lagging_subscriber_continues_from_its_cursor() -> None:
    ring = Ring()
    fill(ring, 1, 2, 3, 4)
    ring.start_lagging(1, 1, BLOCK, 0.0)
    assert (ring.is_lagging(1), ring.lagging_count) == (True, 1)
    batch = ring.read(1, 2, 10**6, 0.0)
    assert (numbers(batch), batch.caught_up, list(batch.indexes)) == ([2, 3], False, [1, 2])
    fill(ring, 5)
    batch = read(ring)
    assert (numbers(batch), batch.caught_up, batch.lost) == ([4, 5], True, [])
    fill(ring, 6)
    assert numbers(read(ring)) == [6], "it lags until its cursor is removed"
    ring.remove_cursor(1)
    assert not ring.is_lagging(1)


def test_events_that_a_connection_refuses_are_read_again() -> None:
    ring = Ring()
    fill(ring, 1, 2, 3, 4)
    ring.start_lagging(1, 0, BLOCK, 0.0)
    batch = read(ring)
    ring.start_lagging(1, batch.indexes[2], BLOCK, 0.0)
    assert numbers(read(ring)) == [3, 4]


def test_events_that_were_read_stay_until_they_can_no_longer_be_refused() -> None:
    ring = Ring(capacity_events=2)
    fill(ring, 1, 2)
    ring.start_lagging(1, 0, BLOCK, 0.0)
    fill(ring, 3, 4)
    batch = read(ring)
    ring.start_lagging(1, batch.indexes[0], BLOCK, 0.0)
    assert ring.newly_ackable() == []
    assert numbers(read(ring)) == [1, 2, 3, 4]
    assert ring.newly_ackable() == [SequenceHead("a", E, 4)]
    assert len(ring) == 2


def test_a_batch_is_bounded_by_bytes_but_never_empty() -> None:
    ring = Ring()
    for seq in range(1, 5):
        ring.append("a", E, seq, name("a", seq, size=100))
    ring.start_lagging(1, 0, BLOCK, 0.0)
    assert len(ring.read(1, 100, 250, 0.0).frames) == 2
    assert len(ring.read(1, 100, 1, 0.0).frames) == 1
    assert len(ring.read(1, 0, 1, 0.0).frames) == 1


def test_a_drop_oldest_subscriber_is_told_exactly_what_it_missed() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2)
    fill(ring, 1, publisher="b")
    ring.start_lagging(1, 1, DROP, 0.0)
    fill(ring, 3, 4, 5)
    fill(ring, 2, publisher="b")
    batch = read(ring)
    assert batch.lost == [LostSpan("a", E, 2, 2), LostSpan("b", E, 1, 1)]
    assert numbers(batch) == [3, 4, 5, 2]
    assert batch.too_slow == 2
    assert (read(ring).lost, read(ring).too_slow) == ([], 0)


def test_publishers_that_came_and_went_while_a_subscriber_was_overtaken_are_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(authors_module, "MAX_CURRENT_SEQUENCES", 2)
    ring = Ring(capacity_events=2)
    fill(ring, 1)
    ring.start_lagging(1, 0, DROP, 0.0)
    for publisher in "bcdefg":
        fill(ring, 7, 8, publisher=publisher)
    batch = read(ring)
    assert batch.lost[0] == LostSpan("a", E, 1, 1)
    assert batch.lost[1:] == [LostSpan(publisher, E, 7, 8) for publisher in "bcdef"]
    assert [frame[:1] for frame in batch.frames] == [b"g", b"g"]


def test_demoted_publishers_are_reported_when_their_last_event_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors_module, "MAX_CURRENT_SEQUENCES", 2)
    ring = Ring(capacity_events=4)
    fill(ring, 1)
    ring.start_lagging(1, 0, DROP, 0.0)
    for publisher in "bcdefghijklm":
        fill(ring, 7, publisher=publisher)
    batch = read(ring)
    assert sorted(batch.lost) == [LostSpan("a", E, 1, 1)] + [LostSpan(publisher, E, 7, 7) for publisher in "bcdefghi"]
    assert [frame[:1] for frame in batch.frames] == [b"j", b"k", b"l", b"m"]


def test_idle_sequences_are_demoted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors_module, "MAX_CURRENT_SEQUENCES", 2)
    ring = Ring(capacity_events=2)
    fill(ring, 1, publisher="idle")
    fill(ring, 1, 2, publisher="b")
    fill(ring, 1, publisher="c")
    assert [head.publisher for head in ring.heads()] == ["b", "c"]
    fill(ring, 1, publisher="d")
    assert [head.publisher for head in ring.heads()] == ["c", "d"]
    fill(ring, 1, publisher="e")
    assert len(ring.heads()) == 2
    assert len(ring) == 2
    ring.seek(1, "start", BLOCK, 0.0)
    assert len(read(ring).frames) == 2, "events stay although their sequence is demoted"
    assert {publisher for publisher, _, _ in ring.newly_ackable()} == {"idle", "b", "c", "d", "e"}


def test_a_returning_subscriber_is_told_of_sequences_that_are_no_longer_current(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(authors_module, "MAX_CURRENT_SEQUENCES", 2)
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2, 3)
    fill(ring, 1, publisher="b")
    for publisher in "cdefg":
        fill(ring, 1, publisher=publisher)
    ring.seek(1, {"a": (E, 2), "g": (E, 1), "f": (E, 1), "e": (E, 1), "d": (E, 1)}, BLOCK, 0.0)
    batch = read(ring)
    assert (batch.lost, batch.frames) == ([LostSpan("a", E, 3, 3)], []), "it may never have been told of b"
    ring.seek(1, "start", BLOCK, 0.0)
    assert read(ring).lost == [LostSpan("a", E, 1, 3), LostSpan("b", E, 1, 1), LostSpan("c", E, 1, 1)]


def test_sequences_that_are_not_current_are_still_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors_module, "MAX_CURRENT_SEQUENCES", 2)
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2, 3)
    for publisher in "bcd":
        fill(ring, 1, publisher=publisher)
    assert ring.read_range("a", E, 2, 9) == ([name("a", 3)], [(2, 2)])
    assert ring.newest("a", E) == ring.ackable("a", E) == 3
    fill(ring, 2, publisher="d")
    assert ring.read_range("a", E, 3, 3) == ([], [(3, 3)])
    assert ring.append("a", E, 3, b"") is AppendOutcome.DUPLICATE
    fill(ring, 4)
    assert ring.heads()[-1] == SequenceHead("a", E, 4)


def test_sequences_are_bounded_and_evicted_ones_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authors_module, "MAX_CURRENT_SEQUENCES", 1)
    monkeypatch.setattr(authors_module, "MAX_IDLE_SEQUENCES", 1)
    monkeypatch.setattr(authors_module, "EVICTION_BATCH", 2)
    ring = Ring(capacity_events=1)
    for number, publisher in enumerate("abcd"):
        ring.add_watermark(number)
        fill(ring, 1, publisher=publisher)
    assert ring.sequences.evicted_count == 2
    assert [ring.newest(publisher, E) for publisher in "abcd"] == [0, 0, 1, 1]
    assert [one.publisher for one in ring.sequences.evicted] == ["a", "b"]
    assert [ring.sequences.newest_evicted_index >= ring.index_after_watermark(mark) for mark in range(4)] == [
        True,
        True,
        False,
        False,
    ]


def test_an_overtaken_subscriber_with_policy_disconnect_is_disconnected_once() -> None:
    ring = Ring(capacity_events=2)
    fill(ring, 1)
    ring.start_lagging(1, 0, CUT, 0.0)
    fill(ring, 2, 3, 4)
    assert ring.next_deadline() == 0.0
    assert ring.tick(0.0) == [Disconnect(1, 3)]
    assert ring.tick(0.0) == []
    assert read(ring).lost == [LostSpan("a", E, 1, 2)], "a subscriber that reads on still learns what it lost"


def test_an_event_larger_than_the_ring_stays_alone() -> None:
    ring = Ring(capacity_bytes=100)
    for seq in (1, 2, 3):
        ring.append("a", E, seq, bytes(40))
    ring.append("a", E, 4, bytes(1_000))
    assert (len(ring), ring.blocked) == (1, False)
    assert ring.newly_ackable() == [SequenceHead("a", E, 4)]
    ring.start_lagging(1, 3, BLOCK, 0.0)
    ring.append("a", E, 5, bytes(10))
    assert len(ring) == 1, "a blocking subscriber cannot hold more than twice the capacity"
    assert read(ring).lost == [LostSpan("a", E, 4, 4)]
    assert ring.bytes == 10


def test_shedding_overtakes_even_a_blocking_subscriber() -> None:
    ring = Ring()
    fill(ring, *range(1, 9))
    ring.start_lagging(1, 2, BLOCK, 0.0)
    assert ring.shed(4) == 4
    assert read(ring).lost == [LostSpan("a", E, 3, 4)]
    assert ring.shed(100) == 4
    assert (len(ring), ring.bytes) == (0, 0)
    assert ring.read_range("a", E, 1, 8).missing == [(1, 8)]


def test_a_refusal_after_eviction_reports_too_much_as_lost_rather_than_too_little() -> None:
    ring = Ring(capacity_events=2)
    fill(ring, *range(1, 6))
    fill(ring, 1, publisher="b")
    ring.start_lagging(1, 2, DROP, 0.0)
    batch = read(ring)
    assert batch.lost == [LostSpan("a", E, 1, 4)]
    assert len(batch.frames) == 2


@pytest.mark.parametrize(
    ("since", "lost", "frames"),
    [
        ({"a": (E, 12)}, [], []),
        ({"a": (E, 10)}, [], [11, 12]),
        ({"a": (E, 8)}, [], [9, 10, 11, 12]),
        ({"a": (E, 5)}, [LostSpan("a", E, 6, 8)], [9, 10, 11, 12]),
        ({"a": (E, 99)}, [], []),
        ({"a": ("f" * 16, 10)}, [LostSpan("a", E, 1, 8)], [9, 10, 11, 12]),
        ({}, [LostSpan("a", E, 1, 8)], [9, 10, 11, 12]),
        ("start", [LostSpan("a", E, 1, 8)], [9, 10, 11, 12]),
        (7, [LostSpan("a", E, 7, 8)], [9, 10, 11, 12]),
        (11, [], [11, 12]),
        (50, [], []),
        (0, [LostSpan("a", E, 1, 8)], [9, 10, 11, 12]),
    ],
)
def test_seek(since: RingSince, lost: list[LostSpan], frames: list[int]) -> None:
    ring = Ring(capacity_events=4)
    fill(ring, *range(1, 13))
    assert ring.seek(1, since, BLOCK, 0.0) == [SequenceHead("a", E, 12)]
    batch = read(ring)
    assert (batch.lost, numbers(batch), batch.caught_up) == (lost, frames, True)


def test_seeking_without_since_starts_from_now() -> None:
    ring = Ring()
    fill(ring, 1)
    ring.seek(1, "start", BLOCK, 0.0)
    assert ring.seek(1, None, BLOCK, 0.0) == [SequenceHead("a", E, 1)]
    assert not ring.is_lagging(1)


def test_a_resuming_subscriber_gets_only_what_it_lacks_of_each_publisher() -> None:
    ring = Ring()
    for seq in range(1, 6):
        fill(ring, seq)
        fill(ring, seq, publisher="b")
        fill(ring, seq, publisher="c")
    ring.seek(1, {"a": (E, 4), "b": (E, 2)}, BLOCK, 0.0)
    assert [frame.decode().replace(f"/{E}/", "") for frame in read(ring).frames] == [
        "c1", "c2", "b3", "c3", "b4", "c4", "a5", "b5", "c5",
    ]  # fmt: skip


@pytest.mark.parametrize("since", [9, {"a": (E, 9)}])
def test_events_after_a_seek_are_read_even_if_the_positions_claim_them(since: RingSince) -> None:
    """Other subscriptions of the same spoke share the connection, and may not have those events."""
    ring = Ring()
    fill(ring, 1, 2)
    ring.seek(1, since, BLOCK, 0.0)
    fill(ring, 3, 4)
    assert numbers(read(ring)) == [3, 4]


def test_a_hub_that_lost_its_memory_reports_what_is_not_refilled_as_lost() -> None:
    ring = Ring()
    fill(ring, 5, 6, 7, 8)
    ring.seek(1, {"a": (E, 6)}, BLOCK, 0.0)
    assert numbers(read(ring)) == [7, 8]
    ring.seek(2, {"a": (E, 2)}, BLOCK, 0.0)
    batch = read(ring, 2)
    assert (batch.lost, numbers(batch)) == ([LostSpan("a", E, 3, 4)], [5, 6, 7, 8])
    assert ring.append("a", E, 6, b"") is AppendOutcome.DUPLICATE, "refilled twice"


def test_epochs_before_the_one_in_the_positions_count_as_received() -> None:
    ring = Ring()
    for epoch in ("1", "2", "3"):
        fill(ring, 1, 2, epoch=epoch)
    ring.seek(1, {"a": ("2", 1)}, BLOCK, 0.0)
    assert read(ring).frames == [name("a", 2, "2"), name("a", 1, "3"), name("a", 2, "3")]


def test_an_overtaken_resuming_subscriber_is_told_only_what_it_missed() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1, 2, 3, 4)
    ring.seek(1, {"a": (E, 2)}, DROP, 0.0)
    fill(ring, 5, 6)
    assert read(ring).lost == []
    ring.seek(2, {"a": (E, 4)}, DROP, 0.0)
    fill(ring, *range(7, 12))
    assert read(ring, 2).lost == [LostSpan("a", E, 5, 7)]


def test_events_in_the_positions_are_not_reported_as_lost_after_overtaking() -> None:
    ring = Ring(capacity_events=4)
    fill(ring, 1, publisher="b")
    fill(ring, 1, 2, 3)
    ring.seek(1, {"a": (E, 3), "b": (E, 0)}, DROP, 0.0)
    fill(ring, 4, 5, 6, 7)
    assert read(ring).lost == [LostSpan("b", E, 1, 1)]


def test_a_paused_subscriber_gets_nothing_and_is_then_told_what_it_missed() -> None:
    ring = Ring(capacity_events=2)
    fill(ring, 1)
    ring.pause(1, DROP)
    fill(ring, 2, 3, 4)
    assert read(ring) == ReadResult([], [], False, [])
    ring.start_lagging(1, ring.next_index, DROP, 0.0)
    batch = read(ring)
    assert (batch.lost, numbers(batch)) == ([LostSpan("a", E, 2, 2)], [3, 4])


def test_the_number_of_cursors_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring_module, "MAX_LAGGING", 1)
    ring = Ring()
    ring.start_lagging(1, 0, BLOCK, 0.0)
    ring.start_lagging(1, 0, DROP, 0.0)
    with pytest.raises(RuntimeError):
        ring.start_lagging(2, 0, BLOCK, 0.0)


def test_the_slots_of_evicted_entries_are_freed() -> None:
    ring = Ring(capacity_events=100)
    fill(ring, *range(1, 10_001))
    assert len(entry_slots(ring)) < 100 + 2 * COMPACTION_THRESHOLD
    assert numbers(_after_start(ring)) == list(range(9_901, 10_001))


def _after_start(ring: Ring) -> ReadResult:
    ring.seek(9, "start", BLOCK, 0.0)
    return read(ring, 9)


def test_a_commit_of_other_events_does_not_repeat_an_acknowledgement():
    ring = Ring()
    ring.make_durable()
    for publisher, seq in ("a", 1), ("b", 1), ("a", 2):
        ring.append(publisher, E, seq, b"x")
    for stored, head in enumerate([("a", E, 1), ("b", E, 1), ("a", E, 2)], 1):
        ring.on_stored(stored)
        assert ring.newly_ackable() == [head]
