"""How a spoke's subscriptions handle messages that arrive in an unlucky order. The test plays the hub and the swarm."""

from __future__ import annotations

from typing import Any

import pytest

from broker import Spoke
from broker.errors import FrameError, TopicError
from broker.events import Event
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.sequence import MAX_TRACKERS
from broker.spoke.topics.loss_log import FIRST_LOSS_LOG_DELAY
from tests.clock import ManualClock
from tests.rig import a_hub, spokes
from tests.spoke.topics.rig import HUB, INCARNATION, A, E, FakeHub, T, events, read, row


async def test_waiting_for_a_reply_that_has_come_returns_immediately() -> None:
    subscription = FakeHub().subscribe()
    await subscription.wait_registered()
    assert subscription.verdict == "complete"


async def test_nothing_is_accepted_before_the_hub_has_confirmed_the_start() -> None:
    hub = FakeHub()
    subscription = hub.subscribe(replied=False)
    hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": 1, "to": 2})
    hub.send(events(3, 4))
    hub.send_begin(row(1, 6))
    assert (subscription.queued, subscription.verdicts, subscription.verdict) == (0, [], "pending")
    hub.reply(row(6, 5))
    assert subscription.verdict == "complete"
    hub.send(events(5, 6))
    assert await read(subscription) == [6]
    assert [verdict.start for verdict in subscription.verdicts] == [6]


async def test_an_unlisted_publisher_starts_at_one() -> None:
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(events(2, 2))
    assert (subscription.verdict, subscription.verdicts[0].missing) == ("pending", ((1, 1),))
    hub.send(events(1, 1))
    assert await read(subscription) == [1, 2]


async def test_a_gap_before_the_confirmed_start_is_dropped() -> None:
    """By gossip, the first event may arrive before the hub reports that its sequence starts above 1."""
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.manager.on_gossip(T, A, E, 7, events(7, 8))
    assert subscription.verdicts[0].missing == ((1, 8),)
    hub.send_begin(row(6, 6))
    assert subscription.verdicts[0].missing == ((6, 8),), "those that wait count as missing"
    hub.manager.on_gossip(T, A, E, 6, events(6, 6))
    hub.manager.on_batch()
    assert await read(subscription) == [6, 7, 8]


async def test_an_unconfirmed_start_is_unknown_rather_than_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    hub = FakeHub(clock=(clock := ManualClock()))
    subscription = hub.subscribe()
    hub.manager.on_gossip(T, A, E, 7, events(7, 7))
    for seconds in range(60):
        subscription.wanted(clock.monotonic() + seconds)
    assert await read(subscription) == [7]
    assert (subscription.verdict, subscription.verdicts[0].lost, subscription.verdicts[0].start) == ("unknown", (), 7)


async def test_events_gossiped_before_the_hubs_reply_are_not_skipped() -> None:
    hub = FakeHub()
    hub.manager.repair_delays[T] = 0.3
    subscription = hub.subscribe(replied=False)
    hub.manager.on_gossip(T, A, E, 111, events(111, 120))
    assert subscription.verdict == "pending"
    hub.reply(row(101, 100))
    assert subscription.verdicts[0].missing == ((101, 120),), "known, and requested if it does not arrive again"
    hub.manager.on_gossip(T, A, E, 101, events(101, 120))
    assert await read(subscription) == list(range(101, 121))
    assert subscription.verdict == "complete"


@pytest.mark.slow
async def test_swarm_heads_before_the_hubs_reply_are_bounded() -> None:
    hub = FakeHub()
    subscription = hub.subscribe(replied=False)
    for number in range(MAX_TRACKERS + 9):
        hub.manager.on_swarm_head(T, f"b{number}", E, 1)
    hub.reply()
    assert len(subscription.verdicts) == MAX_TRACKERS
    assert subscription.verdicts[0].missing == ((1, 1),)


@pytest.mark.slow
async def test_a_loss_stays_in_the_verdict_after_its_sequence_is_parked() -> None:
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(events(1, 1))
    hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": 2, "to": 3})
    assert subscription.verdict == "lost([2, 3])"
    hub.send([Event(T, 1, {"author": f"b{number}", "epoch": E, "seq": 1}) for number in range(MAX_TRACKERS)])
    assert {verdict.status for verdict in subscription.verdicts} == {"complete"}
    assert subscription.verdict == "lost(2 more)"


async def test_a_reconnect_sends_the_watermark_and_learns_what_has_changed() -> None:
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(events(1, 50))
    hub.send_begin(mark=[INCARNATION, 7])
    hub.manager.on_hub_disconnected()
    assert subscription.verdict == "pending"
    hub.connect()
    assert hub.requested_since() == [None, {WATERMARKS_KEY: {HUB: (INCARNATION, 7)}}]
    assert hub.received[-1][1]["again"] is True
    assert subscription.verdict == "pending", "the hub has not said what was missed"
    hub.reply(row(1, 52), mark=8)
    assert subscription.verdicts[0].missing == ((51, 52),)
    hub.send(events(51, 52))
    assert subscription.verdict == "repaired(2)"


async def test_unknown_history_is_permanent_but_listed_sequences_are_complete() -> None:
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(events(1, 2))
    hub.send([Event(T, 1, {"author": "b", "epoch": E, "seq": 1})])
    hub.manager.on_hub_disconnected()
    hub.connect()
    hub.reply(row(1, 2), gap="life")
    assert (subscription.verdict, "killed" in subscription.why) == ("unknown", True)
    assert {verdict.author: verdict.status for verdict in subscription.verdicts} == {A: "complete", "b": "unknown"}
    hub.send_begin(row(1, 1, author="b"))
    assert [verdict.status for verdict in subscription.verdicts] == ["complete", "complete"], (
        "the publisher is back, and has no newer events"
    )
    assert subscription.verdict == "unknown", "another publisher may have been active only in between"


async def test_the_first_watermark_of_several_replies_counts() -> None:
    """Events published between the two replies may still be in transit when the connection ends."""
    hub = FakeHub()
    subscription = hub.subscribe(T, *(f"u.{number}" for number in range(1_000)), replied=False)
    assert len(subscription.handshake.open_requests) == 2
    hub.reply(mark=3)
    assert subscription.verdict == "pending"
    hub.reply(mark=5)
    assert (subscription.verdict, subscription.handshake.watermarks) == ("complete", {HUB: (INCARNATION, 3)})


async def test_a_chunked_reply_counts_only_when_complete() -> None:
    hub = FakeHub()
    subscription = hub.subscribe(replied=False)
    hub.reply(row(3, 2), more=True)
    assert subscription.verdict == "pending"
    hub.reply(row(1, 0, author="b"))
    assert subscription.verdict == "complete"
    assert len(subscription.verdicts) == 2


async def test_an_unconfirmed_subscription_repeats_its_original_request() -> None:
    hub = FakeHub()
    subscription = hub.subscribe(replied=False)
    hub.manager.switch_to_stream(T)
    hub.connect()
    assert hub.requested_since() == [None, None]
    hub.reply(row(3, 2))
    assert hub.requested_since()[-1][T], "the topic that has left gossip is rewound to where the subscription starts"
    hub.reply()
    assert subscription.verdict == "complete"


async def test_after_a_pause_the_verdict_is_pending_until_the_hub_has_replied() -> None:
    hub = FakeHub()
    subscription = hub.subscribe(bound=10)
    hub.send(events(1, 10))
    hub.send_begin(mark=[INCARNATION, 2])
    for _ in range(10):
        await anext(subscription)
    assert [type for type, _ in hub.received] == ["__subscribe", "topic.pause", "topic.resume"]
    hub.send(events(11, 12))
    assert subscription.verdict == "pending", "there may be more"
    hub.reply(mark=3)
    assert subscription.verdict == "complete"


async def test_positions_cover_only_the_events_that_the_program_has_read() -> None:
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(events(1, 5))
    hub.send_begin(mark=[INCARNATION, 2])
    for _ in range(3):
        await anext(subscription)
    assert subscription.positions() == {T: {A: (E, 3)}, WATERMARKS_KEY: {HUB: (INCARNATION, 1)}}
    for _ in range(2):
        await anext(subscription)
    assert subscription.positions() == {T: {A: (E, 5)}, WATERMARKS_KEY: {HUB: (INCARNATION, 2)}}
    hub.send(events(7, 7))
    hub.send_begin(mark=[INCARNATION, 3])
    assert subscription.positions() == {T: {A: (E, 5)}, WATERMARKS_KEY: {HUB: (INCARNATION, 2)}}, (
        "with mark 3 nobody would ask for 6"
    )
    again = hub.subscribe(since=subscription.positions(), replied=False)
    assert hub.requested_since()[-1] == {WATERMARKS_KEY: {HUB: (INCARNATION, 2)}}
    hub.reply(row(1, 7), mark=4)
    hub.send(events(4, 7))
    assert await read(again) == [6, 7]


async def test_positions_of_a_restarted_publisher_use_the_epoch_of_its_oldest_unread_event() -> None:
    hub = FakeHub()
    subscription = hub.subscribe()
    hub.send(events(1, 3))
    hub.send([Event(T, "new", {"author": A, "epoch": "1" * 16, "seq": 1})])
    await anext(subscription)
    assert subscription.positions()[T][A] == (E, 1)
    for _ in range(3):
        await anext(subscription)
    assert subscription.positions()[T][A] == ("1" * 16, 1)


async def test_with_a_hub_that_reports_no_starts_sequences_start_where_first_seen() -> None:
    hub = FakeHub(is_plain=True)
    subscription = hub.subscribe(replied=False)
    hub.send(events(5, 6))
    assert (await read(subscription), subscription.verdict) == ([5, 6], "unknown")
    assert "does not report" in subscription.why
    hub.manager.on_hub_disconnected()
    hub.connect()
    assert hub.requested_since() == [None, {T: {A: (E, 6)}}]
    hub.send(events(9, 9))
    assert subscription.verdicts[0].missing == ((7, 8),)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"policy": "foo"}, "block, drop_oldest, disconnect, not 'foo'"),
        (
            {"since": "begin"},
            "a sequence number, 'start', 'last', a datetime, a timedelta, positions or None, not 'begin'",
        ),
    ],
)
def test_invalid_options_are_refused(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Spoke().subscribe(T, **wrong)


@pytest.mark.parametrize(
    "wrong", [[], {"mark": 7}, {"at": [[T, A, E, 1]]}, {"at": [[T, A, E, "1", 2]]}, {"tag": 5}, {"at": {}}]
)
async def test_a_malformed_begin_message_ends_the_connection(wrong: Any) -> None:
    with pytest.raises(FrameError) as error:
        FakeHub().manager.on_begin(wrong)
    assert error.value.close_code == 24


async def test_losses_are_logged_in_batches(caplog: pytest.LogCaptureFixture) -> None:
    """Listeners have no verdict to look at."""
    clock = ManualClock()
    hub = FakeHub(clock=clock)
    subscription = hub.subscribe()
    for first, last in ((1, 2), (4, 4)):
        hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": first, "to": last})
    assert caplog.messages == []
    clock.advance(FIRST_LOSS_LOG_DELAY)
    assert caplog.messages == [f"3 events of {T} are lost: the hub no longer has them"]
    hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": 6, "to": 6})
    subscription.finish(None)
    assert caplog.messages[1:] == [f"1 event of {T} is lost: the hub no longer has them"]


@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_settling_a_subscription_that_was_never_entered_says_what_to_write(carrier: str) -> None:
    async with a_hub() as hub, spokes(hub.ticket, "reader") as (reader,):
        with pytest.raises(RuntimeError, match="has not been started: write `async with"):
            await reader.subscribe(T, carrier=carrier).settle()


async def test_a_pattern_is_unsubscribed_with_its_last_subscription() -> None:
    hub = FakeHub()
    first, second = hub.subscribe("a", "b"), hub.subscribe("a")
    for subscription in (first, first, second):
        hub.manager.end(subscription)
    assert [detail["topics"] for type, detail in hub.received if type == "__unsubscribe"] == [["b"], ["a"]]


async def test_a_subscription_with_an_invalid_or_one_pattern_too_many_takes_none(monkeypatch) -> None:
    monkeypatch.setattr("broker.spoke.topics.manager.MAX_USED_PATTERNS", 2)
    hub = FakeHub()
    hub.subscribe("a")
    with pytest.raises(TopicError, match="'c': a spoke may use at most 2 patterns"):
        hub.subscribe("a", "b", "c")
    with pytest.raises(TopicError, match="empty token"):
        hub.subscribe("b", "c..d")
    hub.subscribe("a", "d")
    hub.subscribe("d")
