"""Datagrams through a hub: who receives them, which are refused and counted, and that they affect no verdict or
reliable event."""

from __future__ import annotations

import asyncio
from typing import Any

import orjson
import pytest

from broker import Event, Spoke
from broker.errors import EventTooLarge, TopicError
from broker.hub.topics import datagrams
from broker.spoke.topics.readable import MAX_UNREAD_DATAGRAMS
from broker.targets.event_target import Event as TargetEvent
from broker.targets.iroh import IrohEndpoint, create_spoke_iroh_event_target
from tests.hub.rig import cached_datagram_topics
from tests.rig import MetricValues, Peer, a_hub, a_peer, conn_of, details, spokes, take, until

FLOOD = 10_000


async def publish_datagrams(spoke: Spoke, topic: str, details: range) -> None:
    """Publish many datagrams, yielding to the event loop in between."""
    for n in details:
        await spoke.publish(topic, n, carrier="datagram")
        if n % 64 == 0:
            await asyncio.sleep(0)


def send_raw(peer: Peer, payload: bytes) -> None:
    assert peer.conn is not None
    assert peer.endpoint.send_datagram(peer.conn, payload)


async def test_datagrams_are_marked_as_unreliable_and_do_not_affect_verdicts() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub", "sub", "other") as (pub, sub, other),
        sub.subscribe("a.*") as star,
        sub.subscribe("a.x", carrier="datagram") as alone,
        other.subscribe("b") as elsewhere,
    ):
        await sub.call("hub.topics")
        await other.call("hub.topics")
        assert await pub.publish("a.x", {"n": 1}, carrier="datagram") == ("", 0)
        (event,) = await take(star, 1)
        assert (event.type, event.detail, event.author, event.seq) == ("a.x", {"n": 1}, pub.node_id, 0)
        assert not event.reliable
        assert event.meta["carrier"] == "datagram"
        assert details(await take(alone, 1)) == [{"n": 1}]
        await pub.publish("a.x", {"n": 2})
        (event,) = await take(star, 1)
        assert (event.detail, event.reliable, event.seq) == ({"n": 2}, True, 1)
        await pub.flush()
        await sub.call("hub.topics")
        assert (alone.queued, alone.verdict, alone.verdicts) == (0, "unknown", [])
        assert [(one.topic, one.received, one.status) for one in star.verdicts] == [("a.x", 1, "complete")]
        assert (star.datagrams, alone.datagrams, elsewhere.datagrams, elsewhere.queued) == (1, 1, 0, 0)
        numbers = MetricValues(hub)
        assert numbers("events_published_total", carrier="datagram") == 1
        assert numbers("events_delivered_total", carrier="datagram") == 1, "one copy a connection"
        assert numbers("events_published_total", carrier="stream") == 1
        assert "a.x" in hub.router.topics.by_name, "of the event"
        assert pub.counts()["datagrams_sent"] == sub.counts()["datagrams_received"] == 1
        assert (pub.counts()["published"], sub.counts()["received"]) == (1, 1)


async def test_datagrams_reach_only_current_subscribers() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "pub", "sub") as (pub, sub):
        async with sub.subscribe("t") as first:
            await sub.call("hub.topics")
            await pub.publish("t", 1, carrier="datagram")
            assert details(await take(first, 1)) == [1]
        await sub.call("hub.topics")
        await pub.publish("t", 2, carrier="datagram")
        await pub.call("hub.topics")
        await until(lambda: MetricValues(hub)("events_published_total", carrier="datagram") == 2)
        async with sub.subscribe("t") as second:
            await sub.call("hub.topics")
            await pub.publish("t", 3, carrier="datagram")
            assert details(await take(second, 1)) == [3]
        assert MetricValues(hub)("events_delivered_total", carrier="datagram") == 2


async def test_a_datagram_over_the_limit_raises_and_one_at_the_limit_is_sent() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub", "sub") as (pub, sub),
        sub.subscribe("t") as events,
    ):
        await sub.call("hub.topics")
        assert pub.endpoint is not None
        with pytest.raises(EventTooLarge, match="above the path's limit of") as refused:
            await pub.publish("t", "x" * 70_000, carrier="datagram")
        limit = refused.value.limit
        assert limit is not None
        assert 1_000 < limit < 70_000
        spare = limit - (refused.value.size - 70_000)
        await pub.publish("t", "x" * spare, carrier="datagram")
        assert details(await take(events, 1)) == ["x" * spare]
        assert pub.counts()["datagrams_sent"] == 1


async def test_refused_datagrams_are_counted_by_reason_and_close_nothing() -> None:
    config: dict[str, Any] = {"access": {"scopes": {"w": {"publish": ["mine"]}}, "default": ["w"]}}
    async with a_hub(**config) as hub, a_peer(hub.ticket, name="raw") as peer:
        event = {"type": "mine", "detail": 1}
        cases = {
            "bad": [b"not JSON", b"[]", b"\xff", b'{"detail": 1}', b"[" * 600],
            "reserved": [b'{"type":"hub.register","detail":{}}', b'{"type":"call.requested"}', b'{"type":"__x"}'],
            "bad_topic": [b'{"type":"a b"}', b'{"type":"a.*"}', b'{"type":""}'],
            "denied": [b'{"type":"theirs","detail":1}'],
        }
        for payloads in cases.values():
            for payload in payloads:
                send_raw(peer, payload)
        send_raw(peer, orjson.dumps(event))
        await until(lambda: MetricValues(hub)("events_published_total", carrier="datagram") == 1)
        numbers = MetricValues(hub)
        for reason, payloads in cases.items():
            assert numbers("datagrams_dropped_total", direction="in", reason=reason) == len(payloads), reason
        assert numbers("datagrams_total", direction="in") == sum(map(len, cases.values())) + 1
        assert peer.ended is None
        assert not [message for message in peer.received if message["type"] == "hub.error"], "nobody is told"


async def test_the_publisher_is_stamped_and_a_sequence_number_is_removed() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe("t") as events,
        a_peer(hub.ticket, name="raw") as peer,
    ):
        await sub.call("hub.topics")
        forged = {"author": "f" * 64, "epoch": "0" * 16, "seq": 7, "id": "kept"}
        send_raw(peer, orjson.dumps({"type": "t", "detail": 1, "meta": forged}))
        (event,) = await take(events, 1)
        assert event.meta == {"author": peer.endpoint.node_id, "id": "kept", "carrier": "datagram"}
        send_raw(peer, orjson.dumps({"type": "t", "detail": 2, "meta": 7}))
        assert (await take(events, 1))[0].author == peer.endpoint.node_id
        assert events.verdicts == []


async def test_datagrams_over_the_rate_are_dropped_without_delaying_acknowledgements() -> None:
    async with a_hub(limits={"publish_rate_per_node": 50}) as hub, spokes(hub.ticket, "pub") as (pub,):
        await publish_datagrams(pub, "t", range(200))
        await until(
            lambda: (
                MetricValues(hub)("events_published_total", carrier="datagram")
                + MetricValues(hub)("datagrams_dropped_total", reason="over_rate")
                == 200
            )
        )
        assert 50 <= MetricValues(hub)("events_published_total", carrier="datagram") < 100
        await pub.publish("t", 1)
        await pub.flush()


@pytest.mark.slow
async def test_a_flood_of_datagrams_to_a_stalled_subscriber_is_bounded() -> None:
    """The subscriber's datagram queue is bounded and its drops are counted. No subscriber loses a reliable event."""
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub", "slow", "other") as (pub, slow, other),
        slow.subscribe("t") as unread,
        other.subscribe("t") as read,
    ):
        await slow.call("hub.topics")
        await other.call("hub.topics")
        reading = asyncio.create_task(read_until(read, "end"))
        for n in range(0, FLOOD, 1_000):
            await publish_datagrams(pub, "t", range(n, n + 1_000))
            await pub.publish("t", f"event {n}")
        await pub.publish("t", "end")
        await pub.flush()
        got = await reading
        assert [one.detail for one in got if one.reliable] == [*(f"event {n}" for n in range(0, FLOOD, 1_000)), "end"]
        assert read.verdict == "complete"
        await until(lambda: unread.queued >= min(unread.datagrams, MAX_UNREAD_DATAGRAMS) + 11)
        assert unread.queued == min(unread.datagrams, MAX_UNREAD_DATAGRAMS) + 11
        assert unread.datagrams_dropped == max(unread.datagrams - MAX_UNREAD_DATAGRAMS, 0) > 0
        events = await take(unread, 11)
        assert all(one.reliable for one in events), "what has a number is read first"
        assert (unread.verdict, unread.dropped) == ("complete", 0)
        newest = [one.detail for one in await take(unread, MAX_UNREAD_DATAGRAMS)]
        assert newest == sorted(newest), "on one path of loopback nothing overtakes"
        assert newest[0] > 0, "the oldest went"
        numbers = MetricValues(hub)
        sent = numbers("events_published_total", carrier="datagram")
        assert sent + numbers("datagrams_dropped_total", direction="in") + pub.counts()["datagrams_unsent"] <= FLOOD
        assert numbers("slow_consumers") == 0
        assert numbers("events_lost_total") == numbers("events_repaired_total") == 0


async def read_until(events: Any, last: str) -> list[Event]:
    got: list[Event] = []
    async for event in events:
        got.append(event)
        if event.detail == last:
            break
    return got


async def test_a_subscriber_with_a_smaller_mtu_is_skipped_and_counted() -> None:
    """The hub adds the publisher to a datagram that has none, which makes it too large for the subscriber's path."""
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "sub") as (sub,),
        sub.subscribe("t") as events,
        a_peer(hub.ticket, name="raw") as peer,
    ):
        await sub.call("hub.topics")
        assert peer.conn is not None
        ways = ((peer.endpoint, peer.conn), (hub.router.endpoint, conn_of(hub, "sub")))
        # Each path discovers its own MTU. Above this size, the added publisher exceeds the difference between two.
        await until(lambda: all((endpoint.max_datagram_size(conn) or 0) > 1_400 for endpoint, conn in ways))
        limit = peer.endpoint.max_datagram_size(peer.conn)
        assert limit is not None
        empty = orjson.dumps({"type": "t", "detail": ""})
        send_raw(peer, orjson.dumps({"type": "t", "detail": "x" * (limit - len(empty))}))
        await until(lambda: MetricValues(hub)("datagrams_dropped_total", direction="out", reason="too_large") == 1)
        assert MetricValues(hub)("events_dropped_total", carrier="datagram") == 1
        send_raw(peer, orjson.dumps({"type": "t", "detail": "fits"}))
        assert (await take(events, 1))[0].detail == "fits"


async def test_the_route_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datagrams, "MAX_ROUTES", 4)
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "pub", "sub") as (pub, sub),
        sub.subscribe(">") as events,
    ):
        await sub.call("hub.topics")
        for n in (*range(8), 0):
            await pub.publish(f"t{n}", n, carrier="datagram")
        assert details(await take(events, 9)) == [*range(8), 0]
        assert cached_datagram_topics(hub) == ["t5", "t6", "t7", "t0"]


async def test_datagrams_without_a_hub_are_counted_as_unsent() -> None:
    spoke = Spoke("alone")
    assert await spoke.publish("t", 1, carrier="datagram") == ("", 0)
    assert spoke.counts()["datagrams_unsent"] == 1
    with pytest.raises(TopicError):
        await spoke.publish("hub.x", 1, carrier="datagram")


async def test_bad_datagrams_from_a_hub_are_counted_and_close_nothing() -> None:
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe("t") as events:
        await sub.call("hub.topics")
        conn = conn_of(hub, "sub")
        for payload in (
            b"",
            b"{",
            b'{"type":"call.requested","detail":{}}',
            b'{"type":"t","detail":1,"meta":{"seq":9}}',
        ):
            hub.router.endpoint.send_datagram(conn, payload)
        (event,) = await take(events, 1)
        assert (event.detail, event.reliable, event.seq) == (1, False, 0)
        assert sub.counts()["datagrams_bad"] == 3
        assert sub.connected


async def test_an_event_target_sends_and_receives_datagrams() -> None:
    """``dispatch_event(event, reliable=False)``, and the hub's router behind it."""
    async with a_hub() as hub, spokes(hub.ticket, "sub") as (sub,), sub.subscribe("t") as events:
        await sub.call("hub.topics")
        async with await IrohEndpoint.bind() as endpoint:
            connection = await endpoint.connect(hub.ticket)
            target = await create_spoke_iroh_event_target(connection)
            heard: asyncio.Queue[Any] = asyncio.Queue()
            target.add_event_listener("t", heard.put_nowait)
            target.dispatch_event(TargetEvent("hub.register", {"operations": []}))
            target.dispatch_event(TargetEvent("__subscribe", {"topics": ["t"]}))
            await until(lambda: len(hub.router.subscriptions.match("t")) == 2)
            target.dispatch_event(TargetEvent("t", 1), reliable=False)
            assert (await take(events, 1))[0].detail == 1
            got = await asyncio.wait_for(heard.get(), 20)
            assert (got.detail, got.meta["author"]) == (1, endpoint.node_id)
