"""How a spoke's subscriptions handle messages that arrive in an unlucky order. The test plays the hub and the swarm."""

from __future__ import annotations

from typing import Any

import pytest

from broker import Spoke
from broker.errors import FrameError
from broker.events import Event
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.sequence import MAX_TRACKERS
from broker.spoke.topics.loss_log import FIRST_LOSS_LOG_DELAY
from tests.clock import ManualClock
from tests.spoke.topics.rig import HUB, INCARNATION, A, E, FakeHub, T, events, read, row


async def test_nothing_is_taken_before_the_hub_has_said_where_it_begins() -> None:
    hub = FakeHub()
    one = hub.subscribe(replied=False)
    hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": 1, "to": 2})
    hub.send(events(3, 4))
    hub.send_begin(row(1, 6))
    assert (one.queued, one.verdicts, one.verdict) == (0, [], "pending")
    hub.reply(row(6, 5))
    assert one.verdict == "complete"
    hub.send(events(5, 6))
    assert await read(one) == [6]
    assert [verdict.start for verdict in one.verdicts] == [6]


async def test_who_is_not_named_begins_at_one() -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(events(2, 2))
    assert (one.verdict, one.verdicts[0].missing) == ("pending", ((1, 1),))
    hub.send(events(1, 1))
    assert await read(one) == [1, 2]


async def test_what_is_missing_before_the_beginning_is_none_when_the_hub_says_so() -> None:
    """By gossip the first event may come before the hub's word that its author goes on with a number above 1."""
    hub = FakeHub()
    one = hub.subscribe()
    hub.manager.on_gossip(T, A, E, 7, events(7, 8))
    assert one.verdicts[0].missing == ((1, 6),)
    hub.send_begin(row(6, 6))
    assert one.verdicts[0].missing == ((6, 6),)
    hub.manager.on_gossip(T, A, E, 6, events(6, 6))
    assert await read(one) == [6, 7, 8]


async def test_a_beginning_that_nobody_knows_is_not_called_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.manager.on_gossip(T, A, E, 7, events(7, 7), 0.0)
    for now in range(60):
        one.wanted(float(now))
    assert await read(one) == [7]
    assert (one.verdict, one.verdicts[0].lost, one.verdicts[0].start) == ("unknown", (), 7)


async def test_what_gossip_overtook_before_the_hub_has_answered_is_not_passed_over() -> None:
    hub = FakeHub()
    hub.manager.repair_delays[T] = 0.3
    one = hub.subscribe(replied=False)
    hub.manager.on_gossip(T, A, E, 111, events(111, 120))
    assert one.verdict == "pending"
    hub.reply(row(101, 100))
    assert one.verdicts[0].missing == ((101, 120),), "known, and asked for if it does not come again"
    hub.manager.on_gossip(T, A, E, 101, events(101, 120))
    assert await read(one) == list(range(101, 121))
    assert one.verdict == "complete"


async def test_authors_that_gossip_names_before_the_hub_has_answered_are_bounded() -> None:
    hub = FakeHub()
    one = hub.subscribe(replied=False)
    for number in range(MAX_TRACKERS + 9):
        hub.manager.on_swarm_head(T, f"b{number}", E, 1)
    hub.reply()
    assert len(one.verdicts) == MAX_TRACKERS
    assert one.verdicts[0].missing == ((1, 1),)


async def test_a_loss_is_told_for_ever_also_when_there_are_too_many_sequences_to_name_it() -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(events(1, 1))
    hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": 2, "to": 3})
    assert one.verdict == "lost([2, 3])"
    hub.send([Event(T, 1, {"author": f"b{number}", "epoch": E, "seq": 1}) for number in range(MAX_TRACKERS)])
    assert {verdict.status for verdict in one.verdicts} == {"complete"}
    assert one.verdict == "lost(2 more)"


async def test_who_comes_back_names_its_mark_and_is_told_what_has_spoken_since() -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(events(1, 50))
    hub.send_begin(mark=[INCARNATION, 7])
    hub.manager.on_hub_disconnected()
    assert one.verdict == "pending"
    hub.connect()
    assert hub.requested_since() == [None, {WATERMARKS_KEY: {HUB: (INCARNATION, 7)}}]
    assert hub.received[-1][1]["again"] is True
    assert one.verdict == "pending", "the hub has not said what was missed"
    hub.reply(row(1, 52), mark=8)
    assert one.verdicts[0].missing == ((51, 52),)
    hub.send(events(51, 52))
    assert one.verdict == "repaired(2)"


async def test_what_the_hub_cannot_say_is_unknown_for_good_and_of_whom_it_names_all_is_known() -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(events(1, 2))
    hub.send([Event(T, 1, {"author": "b", "epoch": E, "seq": 1})])
    hub.manager.on_hub_disconnected()
    hub.connect()
    hub.reply(row(1, 2), gap="life")
    assert (one.verdict, "killed" in one.why) == ("unknown", True)
    assert {verdict.author: verdict.status for verdict in one.verdicts} == {A: "complete", "b": "unknown"}
    hub.send_begin(row(1, 1, author="b"))
    assert [verdict.status for verdict in one.verdicts] == ["complete", "complete"], "it is back, and has no more"
    assert one.verdict == "unknown", "another that spoke only then is not"


async def test_of_several_answers_the_first_mark_counts() -> None:
    """What came between the two may still be on its way when the connection ends."""
    hub = FakeHub()
    one = hub.subscribe(T, *(f"u.{number}" for number in range(1_000)), replied=False)
    assert len(one.questions) == 2
    hub.reply(mark=3)
    assert one.verdict == "pending"
    hub.reply(mark=5)
    assert (one.verdict, one.marks) == ("complete", {HUB: (INCARNATION, 3)})


async def test_an_answer_in_parts_counts_when_it_is_whole() -> None:
    hub = FakeHub()
    one = hub.subscribe(replied=False)
    hub.reply(row(3, 2), more=True)
    assert one.verdict == "pending"
    hub.reply(row(1, 0, author="b"))
    assert one.verdict == "complete"
    assert len(one.verdicts) == 2


async def test_one_whose_beginning_the_hub_has_still_to_say_asks_for_it_again() -> None:
    hub = FakeHub()
    one = hub.subscribe(replied=False)
    hub.manager.switch_to_stream(T)
    hub.connect()
    assert hub.requested_since() == [None, None, None]
    hub.reply()
    assert one.verdict == "complete"


async def test_after_a_pause_it_is_pending_until_it_has_all_that_was_held_back() -> None:
    hub = FakeHub()
    one = hub.subscribe(bound=10)
    hub.send(events(1, 10))
    hub.send_begin(mark=[INCARNATION, 2])
    for _ in range(10):
        await anext(one)
    assert [type for type, _ in hub.received] == ["__subscribe", "topic.pause", "topic.resume"]
    hub.send(events(11, 12))
    assert one.verdict == "pending", "there may be more"
    hub.reply(mark=3)
    assert one.verdict == "complete"


async def test_positions_are_of_what_the_program_has_taken() -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(events(1, 5))
    hub.send_begin(mark=[INCARNATION, 2])
    for _ in range(3):
        await anext(one)
    assert one.positions() == {T: {A: (E, 3)}, WATERMARKS_KEY: {HUB: (INCARNATION, 1)}}
    for _ in range(2):
        await anext(one)
    assert one.positions() == {T: {A: (E, 5)}, WATERMARKS_KEY: {HUB: (INCARNATION, 2)}}
    hub.send(events(7, 7))
    hub.send_begin(mark=[INCARNATION, 3])
    assert one.positions() == {T: {A: (E, 5)}, WATERMARKS_KEY: {HUB: (INCARNATION, 2)}}, (
        "with mark 3 nobody would ask for 6"
    )
    again = hub.subscribe(since=one.positions(), replied=False)
    assert hub.requested_since()[-1] == {WATERMARKS_KEY: {HUB: (INCARNATION, 2)}}
    hub.reply(row(1, 7), mark=4)
    hub.send(events(4, 7))
    assert await read(again) == [6, 7]


async def test_positions_of_an_author_that_began_anew_are_those_of_its_oldest_event_that_waits() -> None:
    hub = FakeHub()
    one = hub.subscribe()
    hub.send(events(1, 3))
    hub.send([Event(T, "new", {"author": A, "epoch": "1" * 16, "seq": 1})])
    await anext(one)
    assert one.positions()[T][A] == (E, 1)
    for _ in range(3):
        await anext(one)
    assert one.positions()[T][A] == ("1" * 16, 1)


async def test_with_a_hub_that_does_not_say_where_sequences_begin_they_begin_where_they_are_seen() -> None:
    hub = FakeHub(reports_starts=False)
    one = hub.subscribe(replied=False)
    hub.send(events(5, 6))
    assert (await read(one), one.verdict) == ([5, 6], "unknown")
    assert "does not report" in one.why
    hub.manager.on_hub_disconnected()
    hub.connect()
    assert hub.requested_since() == [None, {T: {A: (E, 6)}}]
    hub.manager.on_head({"topic": T, "author": A, "epoch": E, "seq": 8})
    assert one.verdicts[0].missing == ((7, 8),)


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"policy": "foo"}, "block, drop_oldest, disconnect, not 'foo'"),
        ({"since": "begin"}, "a sequence number, 'start', 'last', positions or None, not 'begin'"),
    ],
)
def test_invalid_options_are_refused(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Spoke().subscribe(T, **wrong)


@pytest.mark.parametrize(
    "wrong", [[], {"mark": 7}, {"at": [[T, A, E, 1]]}, {"at": [[T, A, E, "1", 2]]}, {"tag": 5}, {"at": {}}]
)
async def test_nonsense_about_beginnings_ends_the_connection(wrong: Any) -> None:
    with pytest.raises(FrameError) as error:
        FakeHub().manager.on_begin(wrong)
    assert error.value.close_code == 24


async def test_the_log_tells_of_losses_once_and_of_further_ones_together(caplog: pytest.LogCaptureFixture) -> None:
    """Listeners have no verdict to look at."""
    clock = ManualClock()
    hub = FakeHub(clock=clock)
    one = hub.subscribe()
    for first, last in ((1, 2), (4, 4)):
        hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": first, "to": last})
    assert caplog.messages == []
    clock.advance(FIRST_LOSS_LOG_DELAY)
    assert caplog.messages == [f"3 events of {T} are lost: the hub no longer has them"]
    hub.manager.on_lost({"topic": T, "author": A, "epoch": E, "from": 6, "to": 6})
    one.finish(None)
    assert caplog.messages[1:] == [f"1 events of {T} are lost: the hub no longer has them"]
