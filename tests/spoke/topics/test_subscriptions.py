"""What a spoke's subscriptions make of words that come in an unlucky order. No network: the test is hub and swarm."""

from __future__ import annotations

from typing import Any

import pytest

from broker import Spoke
from broker.errors import FrameError
from broker.events import Event
from broker.protocol.codec import encode
from broker.protocol.registration import Registration
from broker.protocol.topics.positions import WATERMARKS_KEY
from broker.protocol.topics.sequence import MAX_TRACKERS
from broker.protocol.wire import BEGIN
from broker.runtime.clock import SystemClock
from broker.spoke.component import ConnectedHub
from broker.spoke.topics.manager import SubscriptionManager
from broker.spoke.topics.subscription import Subscription

T, A, E = "t", "a" * 64, "0" * 16
HUB, LIFE = "h" * 64, "l"


def events(first: int, last: int) -> list[Event]:
    return [Event(T, seq, {"author": A, "epoch": E, "seq": seq}) for seq in range(first, last + 1)]


def row(first: int, newest: int, *, topic: str = T, author: str = A) -> list[Any]:
    return [topic, author, E, first, newest]


class Hub:
    """What a spoke says to it, and what it answers."""

    def __init__(self, *, begins: bool = True) -> None:
        self.said: list[tuple[str, Any]] = []
        self.owner = SubscriptionManager(lambda type, detail: self.said.append((type, detail)), SystemClock())
        self.begins = begins
        self.up()

    def up(self, hub: str = HUB) -> None:
        self.owner.on_hub_connected(
            ConnectedHub(hub, Registration(operations=(), capabilities=(BEGIN,) * self.begins), 1 << 20)
        )

    def begun(self, *patterns: str, since: Any = None, bound: int = 4_096, answered: bool = True) -> Subscription:
        """A subscription, of which the hub has said that nothing was there."""
        one = Subscription(
            patterns or (T,),
            since=since,
            policy="block",
            patience=2.0,
            bound=bound,
            owner=self.owner,
            gap_patience=self.owner.repair_delays,
        )
        self.owner.begin(one)
        if answered:
            self.answer()
        return one

    def send(self, events: list[Event]) -> None:
        frames, at = [encode(*event) for event in events], 0
        while at < len(frames):
            at += self.owner.on_event(events[at], frames, at)

    def tell(self, *rows: list[Any], **more: Any) -> None:
        """Without rows it is a mark: it has sent all that it had."""
        self.owner.on_begin({"at": list(rows), **more} if rows or "tag" in more else more)

    def answer(self, *rows: list[Any], mark: int = 1, **more: Any) -> None:
        """To the oldest question."""
        tag = next(iter(self.owner._requests))
        self.tell(*rows, tag=tag, mark=[LIFE, mark], **more)

    def asked(self, type: str = "__subscribe") -> list[Any]:
        return [detail["since"] for kind, detail in self.said if kind == type]


async def read(one: Subscription) -> list[Any]:
    return [event.detail for event in one._unread.pop_all_events()]


async def test_nothing_is_taken_before_the_hub_has_said_where_it_begins() -> None:
    hub = Hub()
    one = hub.begun(answered=False)
    hub.owner.on_lost({"topic": T, "author": A, "epoch": E, "from": 1, "to": 2})
    hub.send(events(3, 4))
    hub.tell(row(1, 6))
    assert (one.queued, one.verdicts, one.verdict) == (0, [], "pending")
    hub.answer(row(6, 5))
    assert one.verdict == "complete"
    hub.send(events(5, 6))
    assert await read(one) == [6]
    assert [verdict.start for verdict in one.verdicts] == [6]


async def test_who_is_not_named_begins_at_one() -> None:
    hub = Hub()
    one = hub.begun()
    hub.send(events(2, 2))
    assert (one.verdict, one.verdicts[0].missing) == ("pending", ((1, 1),))
    hub.send(events(1, 1))
    assert await read(one) == [1, 2]


async def test_what_is_missing_before_the_beginning_is_none_when_the_hub_says_so() -> None:
    """By gossip the first event may come before the hub's word that its author goes on with a number above 1."""
    hub = Hub()
    one = hub.begun()
    hub.owner.on_gossip(T, A, E, 7, events(7, 8))
    assert one.verdicts[0].missing == ((1, 6),)
    hub.tell(row(6, 6))
    assert one.verdicts[0].missing == ((6, 6),)
    hub.owner.on_gossip(T, A, E, 6, events(6, 6))
    assert await read(one) == [6, 7, 8]


async def test_a_beginning_that_nobody_knows_is_not_called_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    hub = Hub()
    one = hub.begun()
    hub.owner.on_gossip(T, A, E, 7, events(7, 7), 0.0)
    for now in range(60):
        one.wanted(float(now))
    assert await read(one) == [7]
    assert (one.verdict, one.verdicts[0].lost, one.verdicts[0].start) == ("unknown", (), 7)


async def test_what_gossip_overtook_before_the_hub_has_answered_is_not_passed_over() -> None:
    hub = Hub()
    hub.owner.repair_delays[T] = 0.3
    one = hub.begun(answered=False)
    hub.owner.on_gossip(T, A, E, 111, events(111, 120))
    assert one.verdict == "pending"
    hub.answer(row(101, 100))
    assert one.verdicts[0].missing == ((101, 120),), "known, and asked for if it does not come again"
    hub.owner.on_gossip(T, A, E, 101, events(101, 120))
    assert await read(one) == list(range(101, 121))
    assert one.verdict == "complete"


async def test_authors_that_gossip_names_before_the_hub_has_answered_are_bounded() -> None:
    hub = Hub()
    one = hub.begun(answered=False)
    for number in range(MAX_TRACKERS + 9):
        hub.owner.on_swarm_head(T, f"b{number}", E, 1)
    hub.answer()
    assert len(one.verdicts) == MAX_TRACKERS
    assert one.verdicts[0].missing == ((1, 1),)


async def test_a_loss_is_told_for_ever_also_when_there_are_too_many_sequences_to_name_it() -> None:
    hub = Hub()
    one = hub.begun()
    hub.send(events(1, 1))
    hub.owner.on_lost({"topic": T, "author": A, "epoch": E, "from": 2, "to": 3})
    assert one.verdict == "lost([2, 3])"
    hub.send([Event(T, 1, {"author": f"b{number}", "epoch": E, "seq": 1}) for number in range(MAX_TRACKERS)])
    assert {verdict.status for verdict in one.verdicts} == {"complete"}
    assert one.verdict == "lost(2 more)"


async def test_who_comes_back_names_its_mark_and_is_told_what_has_spoken_since() -> None:
    hub = Hub()
    one = hub.begun()
    hub.send(events(1, 50))
    hub.tell(mark=[LIFE, 7])
    hub.owner.on_hub_disconnected()
    assert one.verdict == "pending"
    hub.up()
    assert hub.asked() == [None, {WATERMARKS_KEY: {HUB: (LIFE, 7)}}]
    assert hub.said[-1][1]["again"] is True
    assert one.verdict == "pending", "the hub has not said what was missed"
    hub.answer(row(1, 52), mark=8)
    assert one.verdicts[0].missing == ((51, 52),)
    hub.send(events(51, 52))
    assert one.verdict == "repaired(2)"


async def test_what_the_hub_cannot_say_is_unknown_for_good_and_of_whom_it_names_all_is_known() -> None:
    hub = Hub()
    one = hub.begun()
    hub.send(events(1, 2))
    hub.send([Event(T, 1, {"author": "b", "epoch": E, "seq": 1})])
    hub.owner.on_hub_disconnected()
    hub.up()
    hub.answer(row(1, 2), gap="life")
    assert (one.verdict, "killed" in one.why) == ("unknown", True)
    assert {verdict.author: verdict.status for verdict in one.verdicts} == {A: "complete", "b": "unknown"}
    hub.tell(row(1, 1, author="b"))
    assert [verdict.status for verdict in one.verdicts] == ["complete", "complete"], "it is back, and has no more"
    assert one.verdict == "unknown", "another that spoke only then is not"


async def test_of_several_answers_the_first_mark_counts() -> None:
    """What came between the two may still be on its way when the connection ends."""
    hub = Hub()
    one = hub.begun(T, *(f"u.{number}" for number in range(1_000)), answered=False)
    assert len(one.questions) == 2
    hub.answer(mark=3)
    assert one.verdict == "pending"
    hub.answer(mark=5)
    assert (one.verdict, one.marks) == ("complete", {HUB: (LIFE, 3)})


async def test_an_answer_in_parts_counts_when_it_is_whole() -> None:
    hub = Hub()
    one = hub.begun(answered=False)
    hub.answer(row(3, 2), more=True)
    assert one.verdict == "pending"
    hub.answer(row(1, 0, author="b"))
    assert one.verdict == "complete"
    assert len(one.verdicts) == 2


async def test_one_whose_beginning_the_hub_has_still_to_say_asks_for_it_again() -> None:
    hub = Hub()
    one = hub.begun(answered=False)
    hub.owner.switch_to_stream(T)
    hub.up()
    assert hub.asked() == [None, None, None]
    hub.answer()
    assert one.verdict == "complete"


async def test_after_a_pause_it_is_pending_until_it_has_all_that_was_held_back() -> None:
    hub = Hub()
    one = hub.begun(bound=10)
    hub.send(events(1, 10))
    hub.tell(mark=[LIFE, 2])
    for _ in range(10):
        await anext(one)
    assert [type for type, _ in hub.said] == ["__subscribe", "topic.pause", "topic.resume"]
    hub.send(events(11, 12))
    assert one.verdict == "pending", "there may be more"
    hub.answer(mark=3)
    assert one.verdict == "complete"


async def test_positions_are_of_what_the_program_has_taken() -> None:
    hub = Hub()
    one = hub.begun()
    hub.send(events(1, 5))
    hub.tell(mark=[LIFE, 2])
    for _ in range(3):
        await anext(one)
    assert one.positions() == {T: {A: (E, 3)}, WATERMARKS_KEY: {HUB: (LIFE, 1)}}
    for _ in range(2):
        await anext(one)
    assert one.positions() == {T: {A: (E, 5)}, WATERMARKS_KEY: {HUB: (LIFE, 2)}}
    hub.send(events(7, 7))
    hub.tell(mark=[LIFE, 3])
    assert one.positions() == {T: {A: (E, 5)}, WATERMARKS_KEY: {HUB: (LIFE, 2)}}, "with mark 3 nobody would ask for 6"
    again = hub.begun(since=one.positions(), answered=False)
    assert hub.asked()[-1] == {WATERMARKS_KEY: {HUB: (LIFE, 2)}}
    hub.answer(row(1, 7), mark=4)
    hub.send(events(4, 7))
    assert await read(again) == [6, 7]


async def test_positions_of_an_author_that_began_anew_are_those_of_its_oldest_event_that_waits() -> None:
    hub = Hub()
    one = hub.begun()
    hub.send(events(1, 3))
    hub.send([Event(T, "new", {"author": A, "epoch": "1" * 16, "seq": 1})])
    await anext(one)
    assert one.positions()[T][A] == (E, 1)
    for _ in range(3):
        await anext(one)
    assert one.positions()[T][A] == ("1" * 16, 1)


async def test_with_a_hub_that_does_not_say_where_sequences_begin_they_begin_where_they_are_seen() -> None:
    hub = Hub(begins=False)
    one = hub.begun(answered=False)
    hub.send(events(5, 6))
    assert (await read(one), one.verdict) == ([5, 6], "unknown")
    assert "does not say" in one.why
    hub.owner.on_hub_disconnected()
    hub.up()
    assert hub.asked() == [None, {T: {A: (E, 6)}}]
    hub.owner.on_head({"topic": T, "author": A, "epoch": E, "seq": 8})
    assert one.verdicts[0].missing == ((7, 8),)


@pytest.mark.parametrize("wrong", [{"policy": "foo"}, {"since": "begin"}])
def test_what_a_subscription_cannot_be_told(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"block, drop_oldest, disconnect; since a seq, 'start', 'last', positions"):
        Spoke().subscribe(T, **wrong)


@pytest.mark.parametrize(
    "wrong", [[], {"mark": 7}, {"at": [[T, A, E, 1]]}, {"at": [[T, A, E, "1", 2]]}, {"tag": 5}, {"at": {}}]
)
async def test_nonsense_about_beginnings_ends_the_connection(wrong: Any) -> None:
    with pytest.raises(FrameError) as error:
        Hub().owner.on_begin(wrong)
    assert error.value.close_code == 24


async def test_the_log_tells_of_losses_once_and_of_further_ones_together(caplog: pytest.LogCaptureFixture) -> None:
    """Listeners have no verdict to look at."""
    hub = Hub()
    one = hub.begun()
    for first, last in ((1, 2), (4, 4)):
        hub.owner.on_lost({"topic": T, "author": A, "epoch": E, "from": first, "to": last})
    assert caplog.messages == []
    one._telling.cancel()
    one._tell_losses()
    assert caplog.messages == [f"3 events of {T} are lost: the hub has them no more"]
    hub.owner.on_lost({"topic": T, "author": A, "epoch": E, "from": 6, "to": 6})
    one.finish(None)
    assert caplog.messages[1:] == [f"1 events of {T} are lost: the hub has them no more"]
