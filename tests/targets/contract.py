"""The behaviour that every event target must have, as base classes. A transport's tests inherit one and implement
``make``.

``EventTargetContract`` applies to all targets, and ``RemoteEventTargetContract`` adds the tests for targets with a
peer. The tests wait for events, with a deadline, and never for a fixed time.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from broker.errors import Closed, ConnectionLost, EventTooLarge, SlowConsumer, TopicError
from broker.targets import CLOSE, DRAIN, ERROR, Event, create_pubsub, filter, map, pipe
from tests.targets.rig import (
    TIMEOUT,
    EventRecorder,
    RemoteTargetPair,
    TargetPair,
    count_listeners,
    dispatch,
    send_raw_datagram,
    send_raw_frame,
)

JSON_VALUES = [
    None, True, 0, -1, 2**53, 1.5, "", "naïve ☃ \u0000 \\ \"", [], {}, [1, [2, [3]]], {"a": {"b": [None, {"c": "d"}]}},
    {"type": "call.requested", "detail": {}}, "x" * 100_000,
]  # fmt: skip


class EventTargetContract:
    """Tests for every event target. A subclass implements :meth:`make`."""

    def make(self) -> AbstractAsyncContextManager[TargetPair]:
        raise NotImplementedError

    @pytest.fixture
    async def link(self) -> AsyncIterator[TargetPair]:
        async with self.make() as link:
            yield link

    # Events.

    async def test_each_side_receives_what_the_other_dispatches(self, link: TargetPair) -> None:
        at_hub, at_spoke = EventRecorder(link.hub, "orders.created"), EventRecorder(link.spoke, "orders.shipped")
        assert link.spoke.dispatch_event(Event("orders.created", {"id": 7}))
        assert link.hub.dispatch_event(Event("orders.shipped", {"id": 8}))
        assert await at_hub.wait_for() == [Event("orders.created", {"id": 7})]
        assert await at_spoke.wait_for() == [Event("orders.shipped", {"id": 8})]

    async def test_every_json_value_arrives_unchanged(self, link: TargetPair) -> None:
        recorder = EventRecorder(link.hub, "value")
        for value in JSON_VALUES:
            await dispatch(link.spoke, Event("value", value))
        await recorder.wait_for(len(JSON_VALUES))
        assert recorder.details == JSON_VALUES

    async def test_meta_is_preserved(self, link: TargetPair) -> None:
        recorder = EventRecorder(link.hub, "t")
        meta = {"author": "a" * 64, "epoch": "0123456789abcdef", "seq": 1}
        link.spoke.dispatch_event(Event("t", 1, meta))
        link.spoke.dispatch_event(Event("t", 2))
        assert [event.meta for event in await recorder.wait_for(2)] == [meta, None]

    async def test_order_is_preserved_across_types(self, link: TargetPair) -> None:
        recorder = EventRecorder(link.hub, "a", "b.c", "call.responded")
        types = ["a", "b.c", "call.responded"]
        for i in range(3_000):
            await dispatch(link.spoke, Event(types[i % 3], i))
        await recorder.wait_for(3_000)
        assert recorder.details == list(range(3_000))

    async def test_an_unreliable_event_reaches_listeners(self, link: TargetPair) -> None:
        recorder = EventRecorder(link.hub, "t")
        async with asyncio.timeout(TIMEOUT):
            while not recorder.events:  # it may be lost, so send until one arrives
                assert link.spoke.dispatch_event(Event("t", "u"), reliable=False)
                for _ in range(100):
                    await asyncio.sleep(0)
        assert recorder.events[0] == Event("t", "u")

    async def test_an_invalid_topic_is_rejected_immediately(self, link: TargetPair) -> None:
        for type in ("", "a b", "a..b", "ü", "a.>.b"):
            with pytest.raises(TopicError):
                link.spoke.add_event_listener(type, print)
            with pytest.raises(TopicError):
                link.spoke.dispatch_event(Event(type))
        with pytest.raises(TopicError):
            link.spoke.dispatch_event(Event("orders.*"))

    async def test_local_types_are_not_dispatched(self, link: TargetPair) -> None:
        for type in (ERROR, CLOSE, DRAIN):
            with pytest.raises(ValueError, match=type):
                link.spoke.dispatch_event(Event(type))

    # Listeners.

    async def test_listeners_are_called_once_each_in_the_order_added(self, link: TargetPair) -> None:
        received: list[str] = []
        last = EventRecorder(link.hub)

        def first(event: Event) -> None:
            received.append("first")

        for listener in (first, first, lambda event: received.append("second"), last):
            link.hub.add_event_listener("t", listener)
        link.spoke.dispatch_event(Event("t"))
        await last.wait_for()
        assert received == ["first", "second"]

    async def test_a_removed_listener_is_not_called(self, link: TargetPair) -> None:
        removed, stays = EventRecorder(link.hub, "t"), EventRecorder(link.hub, "t")
        link.hub.remove_event_listener("t", removed)
        link.hub.remove_event_listener("t", removed)
        link.hub.remove_event_listener("never.added", removed)
        link.spoke.dispatch_event(Event("t"))
        await stays.wait_for()
        assert removed.events == []

    async def test_a_listener_may_remove_itself_and_others_while_it_is_called(self, link: TargetPair) -> None:
        removed, last = EventRecorder(link.hub), EventRecorder(link.hub)
        calls: list[Any] = []

        def once(event: Event) -> None:
            calls.append(event.detail)
            link.hub.remove_event_listener("t", once)
            link.hub.remove_event_listener("t", removed)

        for listener in (once, removed, last):
            link.hub.add_event_listener("t", listener)
        for i in (1, 2):
            link.spoke.dispatch_event(Event("t", i))
        await last.wait_for(2)
        assert (calls, removed.events, last.details) == ([1], [], [1, 2])

    async def test_a_listener_that_raises_does_not_affect_others(
        self, link: TargetPair, caplog: pytest.LogCaptureFixture
    ) -> None:
        def bad(event: Event) -> None:
            raise RuntimeError("a bug of the program's")

        link.hub.add_event_listener("t", bad)
        recorder = EventRecorder(link.hub, "t")
        for i in (1, 2):
            link.spoke.dispatch_event(Event("t", i))
        await recorder.wait_for(2)
        assert recorder.details == [1, 2]
        assert "a bug of the program's" in caplog.text

    async def test_a_pattern_matches_topics_but_not_protocol_messages(self, link: TargetPair) -> None:
        star, rest, done = (
            EventRecorder(link.hub, "orders.*"),
            EventRecorder(link.hub, ">"),
            EventRecorder(link.hub, "done"),
        )
        for type in ("orders.created", "orders", "orders.a.b", "call.requested", "hub.other", "__subscribe", "done"):
            link.spoke.dispatch_event(Event(type))
        await done.wait_for()
        assert [event.type for event in star.events] == ["orders.created"]
        assert [event.type for event in rest.events] == ["orders.created", "orders", "orders.a.b", "done"]

    # Closing.

    async def test_closing_is_the_last_event_on_both_sides(self, link: TargetPair) -> None:
        at_hub, at_spoke, errors = (
            EventRecorder(link.hub, CLOSE),
            EventRecorder(link.spoke, CLOSE),
            EventRecorder(link.hub, ERROR),
        )
        await link.spoke.close()
        for received in (await at_hub.wait_for(), await at_spoke.wait_for()):
            assert (received[0].detail.code, received[0].detail.error) == (0, None)
        assert errors.events == []
        for target in (link.hub, link.spoke):
            with pytest.raises((Closed, ConnectionLost)):
                target.dispatch_event(Event("t"))
            assert len(EventRecorder(target, CLOSE).events) == 1, "a late listener is called immediately"
        await link.spoke.close()

    async def test_what_was_dispatched_before_closing_arrives(self, link: TargetPair) -> None:
        recorder, closed = EventRecorder(link.hub, "t"), EventRecorder(link.hub, CLOSE)
        for i in range(500):
            assert link.spoke.dispatch_event(Event("t", i))
        await link.spoke.close()
        await closed.wait_for()
        assert recorder.details == list(range(500))

    # Publish and subscribe.

    async def test_subscriptions_yield_details_or_events_until_the_target_closes(self, link: TargetPair) -> None:
        publisher, subscriber = create_pubsub(link.spoke), create_pubsub(link.hub)
        details, events = subscriber.subscribe("orders.created"), subscriber.events("orders.*")
        for i in range(3):
            assert publisher.publish("orders.created", i)
        await link.spoke.close()
        async with asyncio.timeout(TIMEOUT):
            assert [detail async for detail in details] == [0, 1, 2]
            assert [event.type async for event in events] == ["orders.created"] * 3

    async def test_a_stopped_subscription_yields_nothing(self, link: TargetPair) -> None:
        publisher, subscriber = create_pubsub(link.spoke), create_pubsub(link.hub)
        recorder = EventRecorder(link.hub, "t")
        async with subscriber.subscribe("t") as stopped:
            publisher.publish("t", 1)
            await recorder.wait_for()
            assert stopped.queued == 1
        publisher.publish("t", 2)
        await recorder.wait_for(2)
        assert [item async for item in stopped] == []

    async def test_break_unsubscribes(self, link: TargetPair) -> None:
        publisher, subscriber = create_pubsub(link.spoke), create_pubsub(link.hub)
        publisher.publish("t", 1)
        listeners = count_listeners(link.hub)
        subscription = pipe(subscriber.subscribe("t"), map(lambda value: value), filter(lambda value: True))
        publisher.publish("t", 2)
        async with asyncio.timeout(TIMEOUT):
            async for _ in subscription:
                break
        assert count_listeners(link.hub) == listeners + 2
        del subscription
        gc.collect()
        assert count_listeners(link.hub) == listeners

    async def test_a_waiting_consumer_is_woken_by_an_event_and_by_the_close(self, link: TargetPair) -> None:
        publisher, subscriber = create_pubsub(link.spoke), create_pubsub(link.hub)
        subscription = subscriber.subscribe("t")
        async with asyncio.timeout(TIMEOUT):
            first = asyncio.create_task(anext(subscription))
            await asyncio.sleep(0)
            publisher.publish("t", 1)
            assert await first == 1
            last = asyncio.create_task(anext(subscription, "over"))
            await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="one reader"):
                await anext(subscription)
            await link.spoke.close()
            assert await last == "over"

    async def test_a_consumer_that_falls_behind_gets_slow_consumer(self, link: TargetPair) -> None:
        publisher, subscriber = create_pubsub(link.spoke), create_pubsub(link.hub)
        subscription, recorder = subscriber.subscribe("t", limit=10), EventRecorder(link.hub, "t")
        for i in range(12):
            publisher.publish("t", i)
        await recorder.wait_for(12)
        assert [await anext(subscription) for _ in range(10)] == list(range(10))
        with pytest.raises(SlowConsumer) as caught:
            await anext(subscription)
        assert caught.value.pending == 11
        assert [item async for item in subscription] == []

    async def test_operators_are_piped_from_left_to_right(self, link: TargetPair) -> None:
        publisher, subscriber = create_pubsub(link.spoke), create_pubsub(link.hub)

        async def late(value: int) -> bool:
            await asyncio.sleep(0)
            return value > 20

        stream = pipe(
            subscriber.subscribe("t"), filter(lambda value: value % 2 == 0), map(lambda value: value * 10), filter(late)
        )
        for i in range(6):
            publisher.publish("t", i)
        await link.spoke.close()
        async with asyncio.timeout(TIMEOUT):
            assert [value async for value in stream] == [40]


class RemoteEventTargetContract(EventTargetContract):
    """Additional tests for event targets that have a peer."""

    def make(self) -> AbstractAsyncContextManager[RemoteTargetPair]:
        raise NotImplementedError

    @pytest.fixture
    async def remote(self) -> AsyncIterator[RemoteTargetPair]:
        async with self.make() as link:
            yield link

    async def test_each_side_knows_the_peers_node_id(self, remote: RemoteTargetPair) -> None:
        assert len(remote.spoke.remote_node_id) == len(remote.hub.remote_node_id) == 64
        assert remote.spoke.remote_node_id != remote.hub.remote_node_id

    async def test_the_spokes_first_message_is_buffered_until_there_is_a_listener(
        self, remote: RemoteTargetPair
    ) -> None:
        recorder = EventRecorder(remote.hub, "hub.register")
        assert (await recorder.wait_for())[0].detail == {"operations": []}

    async def test_a_close_with_a_code_is_an_error_at_the_other_side(self, remote: RemoteTargetPair) -> None:
        errors, closes = EventRecorder(remote.spoke, ERROR), EventRecorder(remote.spoke, CLOSE)
        subscription = create_pubsub(remote.spoke).subscribe("t")
        await remote.hub.close(34, "kicked")
        [close] = await closes.wait_for()
        assert (close.detail.code, close.detail.reason, close.detail.remote) == (34, "kicked", True)
        assert [type(error) for error in errors.details] == [ConnectionLost]
        assert errors.details[0] is close.detail.error
        assert (errors.details[0].close_code, errors.details[0].reason) == (34, "kicked")
        with pytest.raises(ConnectionLost, match="kicked"):
            await anext(subscription)
        with pytest.raises(ConnectionLost, match="kicked"):
            remote.spoke.dispatch_event(Event("t"))

    async def test_subscriptions_are_reference_counted(self, remote: RemoteTargetPair) -> None:
        recorder = EventRecorder(remote.hub, "__subscribe", "__unsubscribe", "probe.done")
        one, two = create_pubsub(remote.spoke), create_pubsub(remote.spoke)
        first, second = one.subscribe("orders.*"), two.subscribe("orders.*")
        remote.spoke.add_event_listener("call.requested", print)
        await first.aclose()
        create_pubsub(remote.spoke).publish("probe.done", "one left")
        await second.aclose()
        create_pubsub(remote.spoke).publish("probe.done", "none left")
        await recorder.wait_for(4)
        assert [(event.type, event.detail) for event in recorder.events] == [
            ("__subscribe", {"topics": ["orders.*"]}),
            ("probe.done", "one left"),
            ("__unsubscribe", {"topics": ["orders.*"]}),
            ("probe.done", "none left"),
        ]

    async def test_a_full_queue_refuses_events_and_then_emits_drain(self, remote: RemoteTargetPair) -> None:
        recorder, drained = EventRecorder(remote.hub, "t"), EventRecorder(remote.spoke, DRAIN)
        filler, sent = "x" * 50_000, 0
        while remote.spoke.dispatch_event(Event("t", [sent, filler])):  # no await: nothing can leave Python meanwhile
            sent += 1
            assert sent < 10_000, "the queue has no bound"
        remote.spoke.add_event_listener("late.topic", print)  # its __subscribe does not fit, and is sent later
        subscribes = EventRecorder(remote.hub, "__subscribe")
        await drained.wait_for()
        await dispatch(remote.spoke, Event("t", [sent, filler]))
        await recorder.wait_for(sent + 1)
        assert [detail[0] for detail in recorder.details] == list(range(sent + 1))
        assert [event.detail for event in await subscribes.wait_for()] == [{"topics": ["late.topic"]}]

    async def test_the_largest_frame_passes_and_one_byte_more_is_refused(self, remote: RemoteTargetPair) -> None:
        recorder, limit = EventRecorder(remote.hub, "t"), 1_048_576
        overhead = len('{"type":"t","detail":""}')
        await dispatch(remote.spoke, Event("t", "x" * (limit - overhead)))
        with pytest.raises(EventTooLarge) as caught:
            remote.spoke.dispatch_event(Event("t", "x" * (limit - overhead + 1)))
        assert (caught.value.size, caught.value.limit) == (limit + 1, limit)
        assert len((await recorder.wait_for())[0].detail) == limit - overhead

    async def test_a_datagram_over_the_paths_size_names_the_limit(self, remote: RemoteTargetPair) -> None:
        with pytest.raises(EventTooLarge) as caught:
            remote.spoke.dispatch_event(Event("t", "x" * 60_000), reliable=False)
        assert 1_000 < caught.value.limit < caught.value.size
        assert str(caught.value.limit) in str(caught.value)

    async def test_what_json_cannot_carry_is_refused(self, remote: RemoteTargetPair) -> None:
        with pytest.raises(ValueError, match="JSON"):
            remote.spoke.dispatch_event(Event("t", object()))

    async def test_a_local_type_from_the_peer_is_answered_with_an_error_and_not_emitted(
        self, remote: RemoteTargetPair
    ) -> None:
        forged, replies = EventRecorder(remote.hub, ERROR, CLOSE), EventRecorder(remote.spoke, "hub.error")
        send_raw_frame(remote.spoke, b'{"type":"__error","detail":"forged"}')
        [answer] = await replies.wait_for()
        assert (answer.detail["code"], answer.detail["about"]) == ("UNKNOWN_TYPE", ERROR)
        EventRecorder(remote.hub, "hub.register")
        assert forged.events == []

    @pytest.mark.parametrize(
        ("payload", "code"),
        [(b"\xff", 19), (b"{", 20), (b"[" * 2_000 + b"]" * 2_000, 20), (b"[]", 21), (b"{}", 22), (b'{"type":1}', 22)],
        ids=["utf8", "json", "nesting", "array", "no type", "type no string"],
    )
    async def test_a_bad_frame_ends_the_connection_with_its_code(
        self, remote: RemoteTargetPair, payload: bytes, code: int
    ) -> None:
        errors, closes, theirs = (
            EventRecorder(remote.hub, ERROR),
            EventRecorder(remote.hub, CLOSE),
            EventRecorder(remote.spoke, CLOSE),
        )
        send_raw_frame(remote.spoke, payload)
        [close] = await theirs.wait_for()
        assert (close.detail.code, close.detail.remote) == (code, True)
        [own] = await closes.wait_for()
        assert (own.detail.code, own.detail.remote, own.detail.error) == (code, False, errors.details[0])
        assert close.detail.reason == str(errors.details[0]).removeprefix("the peer broke the protocol: ")

    async def test_a_bad_datagram_emits_an_error_and_keeps_the_connection(self, remote: RemoteTargetPair) -> None:
        recorder, errors = EventRecorder(remote.hub, "t"), EventRecorder(remote.hub, ERROR)
        async with asyncio.timeout(TIMEOUT):
            while not errors.events:
                send_raw_datagram(remote.spoke, b"[]")
                for _ in range(100):
                    await asyncio.sleep(0)
        await dispatch(remote.spoke, Event("t", 1))
        await recorder.wait_for()
        assert errors.details[0].close_code == 21
