"""Floods each queue of a hub that peers can fill: it must stay within its limit, count that, and tell the affected
peer.

docs/reference/limits.md lists all limits with their tests. The queues of spokes are in test_floods_at_spokes.py.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import pytest

from broker import Hub
from broker import _gossip_ext as ext
from broker.errors import CallTimeout, ExecutionFailed
from broker.hub import sessions
from broker.hub.topics import lagging, reservations
from broker.protocol.topics import sequence_table
from broker.protocol.topics.publication import MAX_UNACKED_EVENTS
from broker.protocol.wire import CloseCode
from tests.ext.pair import connect, node, wait_until
from tests.ext.pair import hub as ext_hub
from tests.faults.rig import queued_repairs
from tests.rig import TIMEOUT, MetricValues, Peer, a_hub, a_peer, conn_of, cut, serving, spokes, until

KIB = 1024


def spans(peer: Peer, topic: str) -> tuple[list[int], list[tuple[int, int]]]:
    """Return the sequence numbers that a peer received on a topic with one publisher, and the ranges reported lost."""
    got = [message["meta"]["seq"] for message in peer.received if message["type"] == topic]
    lost = [message["detail"] for message in peer.received if message["type"] == "topic.lost"]
    return got, [(one["from"], one["to"]) for one in lost if one["topic"] == topic]


def accounted(peer: Peer, topic: str) -> list[int]:
    """Return all sequence numbers that a peer received or was told are lost, sorted and with any duplicates."""
    got, lost = spans(peer, topic)
    return sorted([*got, *(number for a, b in lost for number in range(a, b + 1))])


async def refusal(publishing: Awaitable[object]) -> str | None:
    """Await a publish, and return the text of its timeout error, or None if it succeeded."""
    try:
        await publishing
    except CallTimeout as error:
        return str(error)
    return None


async def stuck_subscriber(hub: Hub, peer: Peer, topic: str, **options: Any) -> None:
    """Subscribe a raw peer to a topic, and make it stop reading."""
    before = len(hub.router.subscriptions)
    peer.send("__subscribe", {"topics": [topic], **options})
    await until(lambda: len(hub.router.subscriptions) > before)
    peer.stop_reading()


# The hub: events


@pytest.mark.slow
async def test_a_connections_queue_of_events() -> None:
    bound, size, count, peak = 256 * KIB, 2 * KIB, 3_000, 0
    async with (
        a_hub(limits={"topics_queue_bytes": bound}, topics={"ring_events": 100}) as hub,
        spokes(hub.ticket, "pub") as (pub,),
        a_peer(hub.ticket, name="stuck", inbox_bytes=64 * KIB) as stuck,
    ):
        await stuck_subscriber(hub, stuck, "a", policy="drop_oldest")
        for _ in range(count // 10):
            for _ in range(10):
                await pub.publish("a", "x" * size)
            await pub.flush(TIMEOUT)
            peak = max([peak, *(queued for _, queued in hub.router.endpoint.queued())])
        assert bound // 2 < peak <= bound
        numbers = MetricValues(hub)
        assert numbers("full_queues_total") >= 1
        assert numbers("slow_consumers") == 1
        assert 0 < numbers("queue_bytes") <= bound
        stuck.resume()
        await until(lambda: len(accounted(stuck, "a")) >= count)
        assert accounted(stuck, "a") == list(range(1, count + 1)), "each arrived or is reported lost, once"
        got, _ = spans(stuck, "a")
        assert MetricValues(hub)("events_lost_total", topic="a") == count - len(got) > 0


@pytest.mark.slow
async def test_the_ring_of_a_topic_and_the_publishers_that_wait_for_it() -> None:
    capacity = MAX_UNACKED_EVENTS + 1_000  # a smaller ring could not apply backpressure
    async with (
        a_hub(topics={"ring_events": capacity}, limits={"topics_queue_bytes": 64 * KIB}) as hub,
        spokes(hub.ticket, "one", "two", "three") as publishers,
        a_peer(hub.ticket, name="stuck", inbox_bytes=64 * KIB) as stuck,
    ):
        await stuck_subscriber(hub, stuck, "a", policy="block", patience=60)
        published, full = 0, None
        # On a busy machine a publish also times out while the hub merely lags, before its ring is full.
        async with asyncio.timeout(2 * TIMEOUT):
            while full is None or MetricValues(hub)("ring_events") <= capacity:
                full = await refusal(publishers[0].publish("a", "x" * 500, timeout=0.2))
                published += full is None
        assert (
            f"the send buffer has no capacity for another event on a within 0.2 s: {MAX_UNACKED_EVENTS} events wait"
            in full
        )
        assert "a slow subscriber is delaying publishers" in full
        assert capacity < MetricValues(hub)("ring_events") <= 2 * capacity, "it grows for a blocking subscriber"
        assert MetricValues(hub)("events_lost_total") == 0

        for other in publishers[1:]:  # their unacknowledged events exceed the ring's growth
            for _ in range(MAX_UNACKED_EVENTS):
                await other.publish("a", "x" * 500)
                published += 1
        ring, peak = hub.router.topics.by_name["a"].ring, 0

        def overtaken() -> bool:
            nonlocal peak
            peak = max(peak, len(ring))
            return hub.router.topics.by_name["a"].published == published

        await until(overtaken)
        assert peak <= 2 * capacity, "and no further"
        await asyncio.gather(*(one.flush(TIMEOUT) for one in publishers))
        assert MetricValues(hub)("ring_events") <= capacity
        stuck.resume()
        await until(lambda: len(accounted(stuck, "a")) >= published)
        assert len(accounted(stuck, "a")) == published
        assert MetricValues(hub)("events_lost_total", topic="a") == published - len(spans(stuck, "a")[0]) > 0


@pytest.mark.slow
async def test_a_subscriber_with_no_backpressure_budget_left_gets_no_reservation() -> None:
    """A frozen process first looks slow, and is disconnected only after the idle timeout."""
    async with (
        a_hub(topics={"ring_events": MAX_UNACKED_EVENTS + 1_000}, limits={"topics_queue_bytes": 64 * KIB}) as hub,
        spokes(hub.ticket, "pub") as (pub,),
        a_peer(hub.ticket, name="stuck", inbox_bytes=64 * KIB) as stuck,
        a_peer(hub.ticket, name="quick") as quick,
    ):
        await stuck_subscriber(hub, stuck, "a", policy="block", patience=0.3)
        quick.send("__subscribe", {"topics": ["a"], "policy": "block", "patience": 5})
        await until(lambda: len(hub.router.subscriptions) == 2)
        await pub.publish("a", 0)
        await pub.flush(TIMEOUT)
        ring = hub.router.topics.by_name["a"].ring
        (slow,) = (one.peer for one in hub.router.sessions.values() if one.name == "stuck")
        while ring.budget_left(slow, 1.0):
            await pub.publish("a", "x" * 500)
        cut(hub, "stuck")
        await until(lambda: len(hub.router.sessions) == 2)
        assert not len(hub.router.reservations), "no reservation is made for it"
        cut(hub, "quick")
        await until(lambda: len(hub.router.sessions) == 1)
        assert len(hub.router.reservations) == 1, "a fast subscriber keeps its budget"


@pytest.mark.slow
async def test_the_rings_of_all_topics() -> None:
    bound = 1_024 * KIB
    async with (
        a_hub(topics={"log_bytes_total": bound}, limits={"topics_queue_bytes": 64 * KIB}) as hub,
        spokes(hub.ticket, "pub") as (pub,),
        a_peer(hub.ticket, name="stuck", inbox_bytes=64 * KIB) as stuck,
    ):
        await stuck_subscriber(hub, stuck, "t.0", policy="block", patience=60)
        for number in range(1_600):
            await pub.publish(f"t.{number % 4}", "x" * 10_000)
            if number % 25 == 0:  # a scrape takes far longer than an event
                assert MetricValues(hub)("ring_bytes") <= bound + 512 * 10_200, "the limit is enforced after each batch"
        await pub.flush(TIMEOUT)
        assert MetricValues(hub)("ring_bytes") <= bound
        assert MetricValues(hub)("limited_total", limit="log_bytes") >= 1
        stuck.resume()
        await until(lambda: len(accounted(stuck, "t.0")) >= 400)
        assert accounted(stuck, "t.0") == list(range(1, 401))
        assert MetricValues(hub)("events_lost_total", topic="t.0") > 0, "also of one that would have blocked"


async def test_topics() -> None:
    async with (
        a_hub(topics={"max_topics": 10}) as hub,
        spokes(hub.ticket, "pub") as (pub,),
        a_peer(hub.ticket) as peer,
    ):
        for number in range(30):
            await pub.publish(f"t.{number}", number)
        await pub.flush(TIMEOUT)  # a topic's events are acknowledged before it is evicted
        assert MetricValues(hub)("topics") == 10
        assert MetricValues(hub)("limited_total", limit="topics") == 20
        peer.send("__subscribe", {"topics": ["t.*"], "since": "start"})
        await until(lambda: sum(message["type"].startswith("t.") for message in peer.received) == 10)


async def test_remembered_publishers_of_a_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sequence_table, "MAX_CURRENT_SEQUENCES", 10)
    monkeypatch.setattr(sequence_table, "MAX_IDLE_SEQUENCES", 10)
    monkeypatch.setattr(sequence_table, "EVICTION_BATCH", 1)

    def event(epoch: int, seq: int) -> None:
        publisher.send("a", epoch, meta={"author": publisher.endpoint.node_id, "epoch": f"{epoch:016}", "seq": seq})

    async with a_hub(topics={"ring_events": 16}) as hub, a_peer(hub.ticket) as publisher, a_peer(hub.ticket) as peer:
        for epoch in range(30):
            event(epoch, 1)
            event(epoch, 2)
        await until(lambda: MetricValues(hub)("events_published_total") == 60)
        assert MetricValues(hub)("limited_total", limit="authors") >= 1
        for epoch in (12, 9):
            had = {"a": {publisher.endpoint.node_id: [f"{epoch:016}", 1]}}
            peer.send("__subscribe", {"topics": ["a"], "since": had, "tag": str(epoch)})
            await peer.receive("topic.head", epoch=f"{29:016}", tag=str(epoch))
        lost = [message["detail"] for message in peer.received if message["type"] == "topic.lost"]
        assert [(one["from"], one["to"]) for one in lost if one["epoch"] == f"{12:016}"] == [(2, 2)]
        assert f"{9:016}" not in {one["epoch"] for one in lost}, "the hub has forgotten this sequence"


async def test_queued_repair_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lagging, "MAX_QUEUED_REPAIRS", 4)
    count = 60
    async with (
        a_hub(limits={"topics_queue_bytes": 64 * KIB}) as hub,
        spokes(hub.ticket, "pub") as (pub,),
        a_peer(hub.ticket, name="stuck", inbox_bytes=64 * KIB) as stuck,
    ):
        for _ in range(count):
            await pub.publish("a", "x" * 50_000)
        await pub.flush(TIMEOUT)
        ((publisher, epoch, _),) = hub.router.topics.by_name["a"].ring.heads()
        sequence = {"topic": "a", "author": publisher, "epoch": epoch}
        stuck.stop_reading()
        for number in range(1, count + 1):
            stuck.send("topic.repair", {**sequence, "from": number, "to": number})
        conn = conn_of(hub, "stuck")

        def handled() -> float:
            numbers = MetricValues(hub)
            assert queued_repairs(hub, conn) <= 4
            return numbers("events_repaired_total") + numbers("limited_total") + queued_repairs(hub, conn)

        await until(lambda: handled() == count)
        assert MetricValues(hub)("limited_total", limit="repairs") > 0
        left_out = int(MetricValues(hub)("limited_total", limit="repairs"))
        stuck.resume()
        await until(lambda: len(spans(stuck, "a")[0]) == count - left_out)
        for number in set(range(1, count + 1)).difference(spans(stuck, "a")[0]):  # as subscribers do, after a pause
            stuck.send("topic.repair", {**sequence, "from": number, "to": number})
            await until(lambda number=number: number in spans(stuck, "a")[0])  # type: ignore[misc]
        assert accounted(stuck, "a") == list(range(1, count + 1))


async def test_reservations_for_disconnected_subscribers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservations, "MAX_RESERVATIONS", 2)
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,), AsyncExitStack() as stack:
        peers = [await stack.enter_async_context(a_peer(hub.ticket, name=f"p{number}")) for number in range(5)]
        for peer in peers:
            peer.send("__subscribe", {"topics": ["a"], "patience": 60})
        await pub.publish("a", 1)
        await pub.flush()
        await until(lambda: len(hub.router.subscriptions) == 5)
        for number in range(5):
            cut(hub, f"p{number}")
        await until(lambda: len(hub.router.sessions) == 1)
        assert len(hub.router.reservations) == 2
        assert MetricValues(hub)("limited_total", limit="places") == 3
        assert hub.router.topics.by_name["a"].ring.lagging_count == 2, "the ring waits for no more of them"


# The hub: calls and connections


async def echo(text: str) -> str:
    return text


@pytest.mark.slow
async def test_a_connections_queue_of_calls_and_its_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    lane, held, big = 64 * KIB, 128 * KIB, "x" * 30_000
    monkeypatch.setattr(sessions, "MAX_BACKLOG_BYTES", held)
    peak = [0, 0]
    async with (
        a_hub(limits={"calls_queue_bytes": lane}) as hub,
        serving(hub.ticket, "s", t__echo=echo),
        a_peer(hub.ticket, name="stuck", inbox_bytes=64 * KIB) as stuck,
    ):
        conn = conn_of(hub, "stuck")
        stuck.stop_reading()

        def look() -> bool:
            peak[0] = max([peak[0], *(size for one, size in hub.router.endpoint.queued() if one == conn)])
            peak[1] = max(peak[1], sum(map(len, hub.router.sessions.backlog.get(conn, []))))
            return conn not in hub.router.sessions

        for number in range(1_000):
            if look():
                break
            asked = MetricValues(hub)("calls_total", operation="t.echo")
            stuck.send("call.requested", {"requestId": str(number), "operationId": "t.echo", "input": {"text": big}})
            await until(lambda asked=asked: look() or MetricValues(hub)("calls_total", operation="t.echo") > asked)  # type: ignore[misc]
        assert 0 < peak[0] <= lane
        assert 0 < peak[1] <= held + 31_000, "the answer that was one too many is not kept for long"
        assert MetricValues(hub)("full_queues_total") >= 1
        assert MetricValues(hub)("disconnects_total", reason="slow_consumer") == 1
        stuck.resume()
        code, reason = await stuck.wait_closed()
        assert (code, "queue of calls" in reason) == (CloseCode.SLOW_CONSUMER, True)


@pytest.mark.slow
async def test_calls_to_a_spoke_whose_queue_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy callee is not disconnected. Its callers get a retryable error instead."""
    limit = 1_024 * KIB
    monkeypatch.setattr(sessions, "MAX_BACKLOG_BYTES", limit)
    async with (
        a_hub(limits={"calls_queue_bytes": 64 * KIB}) as hub,
        spokes(hub.ticket, "asks") as (caller,),
        a_peer(hub.ticket, name="stuck", operations=("t.slow",), inbox_bytes=64 * KIB) as stuck,
    ):
        stuck.stop_reading()
        conn, peak_held = conn_of(hub, "stuck"), 0

        async def watch() -> None:
            """Track the peak of the backlog, which can shrink at any time."""
            nonlocal peak_held
            while True:
                peak_held = max(peak_held, sum(map(len, hub.router.sessions.backlog.get(conn, ()))))
                await asyncio.sleep(0)

        watching = asyncio.create_task(watch())
        asking = [
            asyncio.create_task(caller.call("t.slow", {"text": "x" * 30_000}, timeout=TIMEOUT)) for _ in range(150)
        ]
        done, waiting = await asyncio.wait(asking, return_when=asyncio.FIRST_EXCEPTION)
        error = next(task.exception() for task in done)
        assert isinstance(error, ExecutionFailed)
        assert (error.retryable, "full queue" in error.message) == (True, True)
        watching.cancel()
        assert 0 < peak_held <= limit // 2 + sessions.FLUSH_BYTES + 31_000
        assert MetricValues(hub)("calls_total", operation="t.slow", code="EXECUTION_ERROR") >= 1
        assert MetricValues(hub)("disconnects_total") == 0
        for task in waiting:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


@pytest.mark.parametrize("key", ["calls_in_flight_per_peer", "calls_in_flight"])
async def test_calls_in_flight(key: str) -> None:
    async def wait() -> None:
        await go.wait()

    go = asyncio.Event()
    async with (
        a_hub(limits={key: 3}) as hub,
        serving(hub.ticket, "s", t__wait=wait),
        spokes(hub.ticket, "asks") as (caller,),
    ):
        asking = [asyncio.create_task(caller.call("t.wait", timeout=TIMEOUT)) for _ in range(3)]
        await until(lambda: len(hub.router.calls) == 3)
        with pytest.raises(ExecutionFailed, match="in flight") as error:
            await caller.call("t.wait")
        assert error.value.retryable
        assert MetricValues(hub)("calls_in_flight") == 3
        assert MetricValues(hub)("calls_total", operation="t.wait", code="EXECUTION_ERROR") == 1
        go.set()
        await asyncio.gather(*asking)


async def test_a_stream_whose_spoke_ignores_its_credit() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "asks") as (caller,),
        a_peer(hub.ticket, operations=("t.flood",), kind="subscription") as flood,
    ):
        stream = caller.stream("t.flood", window=8)
        first = asyncio.ensure_future(anext(stream))
        asked = await flood.receive("call.requested")
        for number in range(8 + 256 + 1):
            flood.send("call.responded", {"requestId": asked["requestId"], "output": number})
        got = [await first]
        with pytest.raises(ExecutionFailed, match="256 responses more than it had credit for"):
            got += [item async for item in stream]
        await flood.receive("call.aborted", requestId=asked["requestId"])
        assert MetricValues(hub)("calls_total", operation="t.flood", code="EXECUTION_ERROR") == 1


async def test_connections_of_the_hub() -> None:
    async with (
        a_hub(limits={"connections": 2}) as hub,
        a_peer(hub.ticket),
        a_peer(hub.ticket),
        a_peer(hub.ticket, hello=False) as third,
    ):
        third.send("hub.register", {"operations": []})
        code, reason = await third.wait_closed()
        assert (code, "limits.connections" in reason) == (CloseCode.LIMIT, True)
        assert MetricValues(hub)("limited_total", limit="hub_connections") == 1
        assert MetricValues(hub)("refused_total", reason="limit") == 1
        assert len(hub.router.sessions) == 2


# The extension


@pytest.mark.system
@pytest.mark.timeout(300)
@pytest.mark.extended
def test_connections_that_have_sent_nothing() -> None:
    """The diallers take turns, because a busy machine would answer 1,030 handshakes at once too late."""
    limit, more, per_dialler = 1_024, 6, 32
    with ext_hub(open_timeout=280.0) as h, ExitStack() as stack:
        # iroh's work for a new connection grows with those that it has to the same peer.
        diallers = []
        for first in range(0, limit + more, per_dialler):
            diallers.append(dialler := stack.enter_context(node()))
            tokens = range(first, min(first + per_dialler, limit + more))
            for token in tokens:
                dialler.endpoint.dial(token, h.endpoint.node_id, h.endpoint.addrs(), timeout=200.0)
            while dialler.kinds().count(ext.OPENED) + dialler.kinds().count(ext.DIAL_FAILED) < len(tokens):
                dialler.collect(TIMEOUT)

        def refusals() -> list[tuple[int, str]]:
            """Return each code and reason. A refusal that overtakes the end of a dial fails that dial."""
            for one in diallers:
                one.collect(0)
            items = [item for one in diallers for item in one.items]
            closed = [(item[2], item[3]) for item in items if item[0] == ext.CLOSED]
            return closed + [(item[3], str(item[4])) for item in items if item[0] == ext.DIAL_FAILED]

        wait_until(lambda: len(refusals()) >= more)
        assert [(code, f"{limit} connections" in reason) for code, reason in refusals()] == [(37, True)] * more
        assert h.endpoint.counters()["stream_timeouts"] == more
        assert not h.endpoint.pending(), "none of them costs Python anything"


def test_datagrams() -> None:
    with ext_hub(inbox_bytes=64 * KIB) as h, node() as s:
        near, far = connect(s, h)
        size = min(1_000, s.endpoint.max_datagram_size(near) or 0)
        deadline = time.monotonic() + TIMEOUT
        while not h.endpoint.counters()["datagrams_dropped"] and time.monotonic() < deadline:
            s.endpoint.send_datagram(near, b"x" * size)
        counters = h.endpoint.counters()
        assert counters["datagrams_dropped"] > 0
        stats = h.endpoint.stats(far)
        assert stats is not None
        assert stats.inbox_bytes <= 64 * KIB + size + 64
        h.collect(0)
        got = [item for item in h.items if item[0] == ext.DATAGRAM]
        assert len(got) <= counters["datagrams_in"] <= 64 * KIB // size + 1
