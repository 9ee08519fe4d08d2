"""The subscription handshake as a plain state machine: its phases, and when a verdict may be ``complete``."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.protocol.topics.handshake import UNKNOWN_HISTORY_REASONS, Handshake, HubWatermark, Phase, ReplyOutcome
from broker.protocol.topics.positions import WATERMARKS_KEY, SequenceStart, Since
from broker.protocol.topics.sequence import Sequences

HUB, PUBLISHER, EPOCH = "h" * 64, "p" * 64, "0" * 16
KEY = ("a", PUBLISHER, EPOCH)


def watermark(number: int, incarnation: str = "first") -> HubWatermark:
    return HubWatermark(HUB, incarnation, number)


def start(first: int, newest: int) -> SequenceStart:
    return SequenceStart(PUBLISHER, EPOCH, first, newest)


def create(*patterns: str, since: Since = None) -> tuple[Handshake[int], Sequences[int]]:
    sequences = Sequences[int](since)
    return Handshake(patterns or ("a",), since, sequences), sequences


def reply(handshake: Handshake[int], tag: str, number: int = 1, *, unknown_history: bool = False) -> ReplyOutcome:
    handshake.close_request(tag)
    return handshake.on_reply(watermark(number), set(), 0.0, unknown_history=unknown_history)


def confirmed() -> tuple[Handshake[int], Sequences[int]]:
    handshake, sequences = create()
    handshake.open_request("1", ["a"])
    reply(handshake, "1")
    return handshake, sequences


def status(handshake: Handshake[int]) -> str:
    return handshake.status(connected=True, paused=False)


def test_nothing_is_accepted_and_the_verdict_is_pending_until_the_first_reply() -> None:
    handshake, _ = create()
    assert (handshake.phase, handshake.accepts("a"), status(handshake)) == (Phase.UNCONFIRMED, False, "pending")
    handshake.open_request("1", ["a"])
    assert handshake.on_start("a", start(1, 5), 0.0, is_reply=False, asked=False) is None
    assert handshake.on_watermark(watermark(9), 0.0) is None
    assert (handshake.verdicts(), handshake.watermarks) == ([], {})
    assert reply(handshake, "1") == ([], watermark(1))
    assert (handshake.phase, handshake.accepts("a"), status(handshake)) == (Phase.CONFIRMED, True, "complete")


def test_each_pattern_is_accepted_from_its_own_reply_and_the_lowest_watermark_counts() -> None:
    handshake, _ = create("a", "b.*")
    handshake.open_request("1", ["a"])
    handshake.open_request("2", ["b.*"])
    assert reply(handshake, "1", 3).checkpoint is None
    assert (handshake.phase, status(handshake)) == (Phase.PARTLY_CONFIRMED, "pending")
    assert (handshake.accepts("a"), handshake.accepts("b.c")) == (True, False)
    assert handshake.subscribe_position() == ({WATERMARKS_KEY: {HUB: ("first", 3)}}, True)
    assert reply(handshake, "2", 5).checkpoint == watermark(3)
    assert (handshake.phase, handshake.accepts("b.c"), status(handshake)) == (Phase.CONFIRMED, True, "complete")


@pytest.mark.parametrize("since", [None, "start", 7])
def test_a_first_request_that_was_never_answered_is_repeated_unchanged(since: Since) -> None:
    handshake, _ = create(since=since)
    handshake.open_request("1", ["a"])
    handshake.on_connected()
    assert (handshake.phase, handshake.subscribe_position()) == (Phase.UNCONFIRMED, (since, False))


@pytest.mark.parametrize(("second", "watermarks"), [("a", {HUB: ("first", 3)}), ("b", {})])
def test_a_reconnect_between_two_replies_resumes_from_the_first_if_that_covered_all_patterns(second, watermarks):
    handshake, _ = create(*{"a", second})
    handshake.open_request("1", ["a"])
    handshake.open_request("2", [second])
    reply(handshake, "1", 3)
    handshake.on_connected()
    handshake.on_resubscribe(0.0, reconnected=True)
    assert handshake.subscribe_position() == ({WATERMARKS_KEY: watermarks}, True)


def test_after_a_reconnect_the_verdict_is_pending_until_the_missed_events_have_arrived() -> None:
    handshake, sequences = confirmed()
    assert handshake.status(connected=False, paused=False) == "pending"
    handshake.on_connected()
    handshake.on_resubscribe(0.0, reconnected=True)
    assert handshake.subscribe_position() == ({WATERMARKS_KEY: {HUB: ("first", 1)}}, True)
    handshake.open_request("2", ["a"])
    assert (handshake.accepts("a"), status(handshake)) == (True, "pending")
    handshake.on_start("a", start(1, 2), 0.0, is_reply=True, asked=False)
    assert reply(handshake, "2", 4).checkpoint is None, "a watermark is not saved while events are missing"
    assert status(handshake) == "pending"
    assert sequences.on_run(*KEY, 1, [1, 2], 0.0) == [1, 2]
    assert status(handshake) == "repaired(2)"
    assert handshake.on_watermark(watermark(4), 0.0) == watermark(4)


def test_the_watermark_of_a_reply_can_be_saved_as_soon_as_its_events_have_arrived() -> None:
    handshake, sequences = create(since="start")
    handshake.open_request("1", ["a"])
    handshake.on_start("a", start(1, 2), 0.0, is_reply=True, asked=False)
    assert reply(handshake, "1", 4).checkpoint is None
    sequences.on_run(*KEY, 1, [1], 0.0)
    assert handshake.take_checkpoint() is None
    sequences.on_run(*KEY, 2, [2], 0.0)
    assert handshake.take_checkpoint() == watermark(4)
    assert handshake.take_checkpoint() is None


def test_a_paused_subscription_is_pending() -> None:
    assert confirmed()[0].status(connected=True, paused=True) == "pending"


def test_a_watermark_never_goes_back_within_one_incarnation() -> None:
    handshake, _ = confirmed()
    handshake.on_watermark(watermark(5), 0.0)
    assert handshake.on_watermark(watermark(4), 0.0) is None
    assert handshake.watermarks == {HUB: ("first", 5)}
    handshake.on_watermark(watermark(1, "second"), 0.0)
    assert handshake.watermarks == {HUB: ("second", 1)}


def test_a_head_from_the_swarm_waits_for_the_reply_and_then_shows_a_gap() -> None:
    handshake, _ = create()
    handshake.open_request("1", ["a"])
    assert not handshake.on_swarm_head(KEY, 12, 0.0)
    handshake.on_start("a", start(11, 10), 0.0, is_reply=True, asked=False)
    assert reply(handshake, "1") == ([KEY], None)
    assert (status(handshake), handshake.verdicts()[0].missing) == ("pending", ((11, 12),))


def test_unknown_history_is_permanent_and_keeps_its_first_reason() -> None:
    handshake, sequences = confirmed()
    sequences.on_event(*KEY, 1, 1, 0.0)
    for tag, code in (("2", "life"), ("3", "refused")):
        handshake.open_request(tag, ["a"])
        handshake.on_unknown_history(code)
        reply(handshake, tag, unknown_history=True)
    assert [verdict.status for verdict in handshake.verdicts()] == ["unknown"]
    handshake.open_request("4", ["a"])
    reply(handshake, "4")
    assert (status(handshake), handshake.unknown_reason) == ("unknown", UNKNOWN_HISTORY_REASONS["life"])


def test_a_hub_that_does_not_report_starts_gives_unknown_also_after_a_move_to_one_that_does() -> None:
    handshake, _ = create()
    handshake.on_plain_hub()
    assert (handshake.phase, handshake.accepts("a"), status(handshake)) == (Phase.ASSUMED, True, "unknown")
    handshake.open_request("1", ["a"])
    reply(handshake, "1")
    assert (handshake.phase, status(handshake)) == (Phase.CONFIRMED, "unknown")


@given(st.lists(st.sampled_from(["request", "reply", "reconnect", "watermark", "unknown", "plain"]), max_size=30))
def test_the_verdict_is_complete_exactly_when_the_hub_has_answered_everything_without_doubt(steps: list[str]) -> None:
    handshake, _ = create()
    open_tags, replied, doubted = list[str](), False, False
    for number, step in enumerate(steps):
        if step == "reconnect":
            handshake.on_connected()
            open_tags.clear()
        if step in ("request", "reconnect"):
            open_tags.append(str(number))
            handshake.open_request(open_tags[-1], ["a"])
        elif step == "reply" and open_tags:
            reply(handshake, open_tags.pop(0), number)
            replied = True
        elif step == "watermark":
            assert (handshake.on_watermark(watermark(number), 0.0) is None) or not open_tags
        elif step == "unknown":
            handshake.on_unknown_history("forgot")
            doubted = True
        elif step == "plain":
            handshake.on_plain_hub()
            doubted = True
        assert (status(handshake) == "complete") == (replied and not open_tags and not doubted)
