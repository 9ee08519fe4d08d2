"""Gossip topics with a real hub and spokes on loopback: every event arrives once and in order, and verdicts are
correct."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import orjson
import pytest

from broker import SpokeOptions, connect
from broker import _gossip_ext as ext
from broker.config import GossipConfig
from broker.errors import TopicError
from broker.events import Event
from broker.protocol.ticket import Ticket
from broker.spoke.gossip.swarms import SpokeSwarms
from tests.hub.gossip.rig import GossipPeer
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, cut, spokes, until
from tests.spoke.gossip.rig import (
    NO_GOSSIP,
    TOPIC,
    link_of,
    publish,
    publisher_of,
    reading,
    resume_receiving,
    sent,
    stop_receiving,
    swarm_of,
    swarms_of,
)

pytestmark = pytest.mark.timeout(120)


@pytest.mark.slow
async def test_all_of_a_flood_arrives_everywhere() -> None:
    count = 3_000
    async with (
        swarm_of(5) as (hub, five),
        reading(five[1]) as r1,
        reading(five[2]) as r2,
        reading(five[3]) as r3,
        reading(five[4]) as r4,
    ):
        readers = (r1, r2, r3, r4)
        await publish(five[0], range(count))
        await five[0].flush(TIMEOUT)
        for reader in readers:
            await reader.expect(range(count))
            (verdict,) = reader.events.verdicts
            assert (verdict.received, verdict.missing, verdict.lost) == (count, (), ())
            assert reader.events.verdict.startswith(("complete", "repaired("))
        assert sent(five[0]) == 0
        assert MetricValues(hub)("events_published_total", carrier="gossip") == count
        assert all(spoke.carrier(TOPIC) == "gossip" for spoke in five)


async def test_an_invitation_that_arrives_while_a_spoke_closes_is_ignored(monkeypatch) -> None:
    seen, handle = [], SpokeSwarms.on_invitation
    monkeypatch.setattr(SpokeSwarms, "on_invitation", lambda self, detail: seen.append(detail) or handle(self, detail))
    async with swarm_of(1) as (_, (one,)), reading(one):
        await until(lambda: seen)
        link, close, late = link_of(one), link_of(one).close, seen[0] | {"topic": "late"}

        async def close_after_an_invitation(reason):
            link.frames(link.conn, [orjson.dumps({"type": "topic.swarm", "detail": late})])
            await close(reason)

        with monkeypatch.context() as patch:
            patch.setattr(link, "close", close_after_an_invitation)
            await one.close()
        assert late not in seen


async def test_its_own_events_reach_a_publisher_that_subscribes() -> None:
    async with swarm_of(2) as (_, (one, two)), reading(one) as mine, reading(two) as theirs:
        await publish(one, range(100))
        await mine.expect(range(100))
        await theirs.expect(range(100))
        assert mine.events.verdicts[0].received == 100


async def test_a_reconnected_spoke_without_a_swarm_forgets_its_old_peers() -> None:
    """The hub sends the peer list only with a connection's first swarm, and an earlier peer may have been
    banned since."""
    async with swarm_of(1) as (hub, (spoke,)):
        assert spoke.endpoint is not None
        stranger = GossipPeer()
        try:
            stranger.endpoint.admit_peers([spoke.node_id])
            stranger.endpoint.learn(spoke.node_id, spoke.endpoint.addrs())
            swarms_of(spoke).on_peers({"add": [stranger.node_id], "remove": [], "full": True})
            connects = link_of(spoke).connects
            cut(hub, "s0")
            await until(lambda: spoke.connected and link_of(spoke).connects > connects)
            swarm = stranger.endpoint.join("t", bytes(32))
            swarm.assign(spoke.node_id, [])
            endpoint = spoke.endpoint
            await until(lambda: endpoint.counters()["refused_not_admitted"])
            assert not swarm.neighbours()
        finally:
            stranger.close()


@pytest.mark.slow
async def test_two_publishers_on_one_topic_each_in_order() -> None:
    async with swarm_of(4) as (_, (a, b, c, d)), reading(c) as rc, reading(d) as rd:
        await asyncio.gather(publish(a, range(0, 800)), publish(b, range(1_000, 1_800)))
        for reader in (rc, rd):
            await until(lambda reader=reader: len(reader.details) == 1_600, 2 * TIMEOUT)  # type: ignore[misc]
            assert [n for n in reader.details if n < 1_000] == list(range(800))
            assert [n for n in reader.details if n >= 1_000] == list(range(1_000, 1_800))
            assert len(reader.events.verdicts) == 2


async def test_a_batch_with_invalid_json_is_counted_and_rejected_entirely() -> None:
    async with swarm_of(2) as (hub, (a, b)), reading(b) as rb:
        await publish(a, ["first"])
        await rb.expect(["first"])
        meta = {"author": a.node_id, "epoch": "f" * 16}
        right, wrong = (orjson.dumps({"type": TOPIC, "detail": 1, "meta": {**meta, "seq": seq}}) for seq in (1, 2))
        wrong = wrong.replace(b":1,", b":tru,", 1)
        swarms_of(a).publish(TOPIC, "f" * 16, 1, [right, wrong])
        await until(lambda: b.gossip_counts().get("unreadable") == 1)
        await until(lambda: hub.router.swarms.totals.contradicted == 1)
        assert rb.details == ["first"]


async def test_a_counting_subscriber_gets_sequence_numbers_and_detects_gaps() -> None:
    async with (
        swarm_of(1) as (hub, (a,)),
        connect(hub.ticket, options=replace(FAST, counts_gossip=True), timeout=TIMEOUT) as b,
        reading(b) as rb,
    ):
        streamed = 0  # a new member gets events by stream too, until the hub knows that the swarm reaches it
        while not hub.router.topics.by_name[TOPIC].gossip_subscribers and streamed < 400:
            await publish(a, [streamed])
            streamed += 1
            await until(lambda streamed=streamed: len(rb.details) == streamed)
        await publish(a, range(streamed, 500))
        await a.flush(TIMEOUT)
        await until(lambda: len(rb.details) == 500)
        assert set(rb.details[streamed:]) == {None}
        assert all(said in (None, number) for number, said in enumerate(rb.details))
        (verdict,) = rb.events.verdicts
        assert (verdict.known, verdict.received, verdict.missing, verdict.lost) == (500, 500, (), ())
        large = ["x" * 40_000, "end"]
        await publish(a, large)
        await until(lambda: len(rb.details) == 502 and b.gossip_counts()["chunks_in"] == 2)
        assert rb.details[500] in (None, large[0]), "it comes in chunks, and a new member gets it by stream too"
        (verdict,) = rb.events.verdicts
        assert (verdict.known, verdict.received, verdict.missing, verdict.lost) == (502, 502, (), ())


@pytest.mark.parametrize("counts", [False, True])
async def test_a_reader_of_runs_gets_everything_in_runs_of_one_publisher(counts: bool) -> None:
    async with (
        swarm_of(2) as (hub, (a, b)),
        connect(hub.ticket, options=replace(FAST, counts_gossip=counts), timeout=TIMEOUT) as c,
        c.subscribe(TOPIC, carrier="gossip", max_block=TIMEOUT) as events,
    ):
        await asyncio.gather(publish(a, range(300)), publish(b, range(300)))
        newest = {a.node_id: 0, b.node_id: 0}
        lengths = []
        async with asyncio.timeout(TIMEOUT):
            async for run in events.runs():
                first = newest[run[0].author] + 1
                newest[run[0].author] += len(run)
                assert {event.author for event in run} == {run[0].author}
                assert [event.seq for event in run] == list(range(first, first + len(run)))
                assert {event.detail for event in run} <= {None, *range(first - 1, first - 1 + len(run))}
                lengths.append(len(run))
                if sum(newest.values()) == 600:
                    break
        assert set(newest.values()) == {300}
        assert max(lengths) > 1


async def test_a_consumer_that_stops_reading_runs_loses_no_queued_events() -> None:
    async with (
        swarm_of(1) as (hub, (a,)),
        connect(hub.ticket, options=FAST, timeout=TIMEOUT) as b,
        b.subscribe(TOPIC, carrier="gossip", max_block=TIMEOUT) as events,
    ):
        for number in range(3):
            await publish(a, [number])
            await a.flush(TIMEOUT)
        await until(lambda: events.queued == 3)
        got = list(await anext(events.runs()))
        assert events.queued == 3 - len(got)
        while len(got) < 3:
            got.append(await anext(aiter(events)))
        assert [event.detail for event in got] == [0, 1, 2]


async def test_a_bulk_read_returns_all_queued_events_or_only_their_details() -> None:
    async with (
        swarm_of(1) as (hub, (a,)),
        connect(hub.ticket, options=FAST, timeout=TIMEOUT) as b,
        b.subscribe(TOPIC, carrier="gossip", max_block=TIMEOUT) as one,
        b.subscribe(TOPIC, carrier="gossip", max_block=TIMEOUT) as other,
    ):
        await publish(a, range(300))
        await until(lambda: one.queued == other.queued == 300)
        for events in (one, other):
            events.receive_datagram(Event(TOPIC, "datagram", {"carrier": "datagram"}))
        said = [*range(300), "datagram"]
        assert [event.detail for event in await anext(one.batches())] == said
        assert await anext(other.details()) == said
        assert one.queued == other.queued == 0
        other.finish(None)
        assert [details async for details in other.details()] == []


async def test_a_thousand_identical_events_all_arrive() -> None:
    """iroh-gossip deduplicates messages by their content."""
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c) as rc:
        await publish(a, ["same"] * 1_000)
        await rb.expect(["same"] * 1_000)
        await rc.expect(["same"] * 1_000)


async def test_events_of_exactly_the_limit_one_byte_over_it_and_900_kib() -> None:
    async with swarm_of(3) as (hub, (a, b, c)), reading(b) as rb, reading(c) as rc:
        await publish(a, ["first"])
        await rb.expect(["first"])
        limit = hub.router.swarms.by_topic[TOPIC].membership.handle.message_bytes()
        held = publisher_of(a).publication_of(TOPIC, (await a.publish(TOPIC, "")).epoch)
        assert held is not None
        ((_, (frame,)),) = held.runs(2, 2)
        sizes = [limit, limit + 1, limit + len(frame), 900 * 1024]
        details = ["x" * (size - len(frame)) for size in sizes]
        await publish(a, [*details, "last"])
        assert [len(held.runs(seq, seq)[0][1][0]) for seq in range(3, 7)] == sizes
        for reader in (rb, rc):
            await reader.expect(["first", "", *details, "last"])
            assert reader.events.verdicts[0].lost == ()
        # The limit is what fits in any case: one byte more still does when its meta is written short.
        assert hub.router.swarms.by_topic[TOPIC].membership.handle.counters()["references_out"] == 2
        await a.flush(TIMEOUT)


@pytest.mark.slow
async def test_a_subscriber_that_hangs_is_repaired_when_it_is_back() -> None:
    """More is published meanwhile than the subscriber's inbox holds."""
    details = [f"{number:06}" + "x" * 1_200 for number in range(5_000)]
    async with swarm_of(4) as (_, (a, b, c, d)), reading(b) as rb, reading(c) as rc, reading(d) as rd:
        await publish(a, details[:100])
        await rb.expect(details[:100])
        stop_receiving(b)
        await publish(a, details[100:])
        for reader in (rc, rd):
            await reader.expect(details)
        resume_receiving(b)
        await rb.expect(details)
        (verdict,) = rb.events.verdicts
        assert (verdict.received, verdict.lost, verdict.missing) == (len(details), (), ())


@pytest.mark.slow
async def test_a_joiner_in_mid_flood_has_all_from_where_it_began() -> None:
    async with swarm_of(4) as (_, (a, b, c, d)), reading(b) as rb, reading(c):
        flood = asyncio.create_task(publish(a, range(6_000)))
        await until(lambda: len(rb.details) > 500)
        async with reading(d, carrier="auto") as rd:
            await flood
            await rb.expect(range(6_000))
            await until(lambda: rd.details and rd.details[-1] == 5_999, 2 * TIMEOUT)
            assert rd.details == list(range(rd.details[0], 6_000)), "no gap and no duplicate"
            (verdict,) = rd.events.verdicts
            assert (verdict.lost, verdict.missing) == ((), ())


async def test_a_second_subscription_begins_after_what_its_spoke_has_received() -> None:
    async with swarm_of(2) as (_, (a, b)), reading(b) as first:
        await publish(a, range(10))
        await first.expect(range(10))
        async with b.subscribe(TOPIC) as events:
            await b.call("hub.topics")
            assert [verdict.start for verdict in events.verdicts] == [11]
            await publish(a, range(10, 20))
            assert [(await anext(events)).detail for _ in range(10)] == list(range(10, 20))
            assert events.verdict == "complete"


async def test_a_publisher_that_comes_back_with_its_key_begins_a_new_epoch_without_a_gap() -> None:
    secret = ext.generate_secret()
    async with swarm_of(3) as (hub, (b, c, _)), reading(b) as rb, reading(c) as rc:
        for first in (0, 1_000):
            async with connect(hub.ticket, name="author", secret=secret, options=FAST, timeout=TIMEOUT) as author:
                await publish(author, range(first, first + 500))
                await author.flush(TIMEOUT)
        for reader in (rb, rc):
            await reader.expect([*range(500), *range(1_000, 1_500)])
            assert [verdict.received for verdict in reader.events.verdicts] == [500, 500]
            assert reader.events.verdict.startswith(("complete", "repaired("))


async def test_a_spoke_without_gossip_receives_all_and_its_events_arrive_once() -> None:
    async with (
        swarm_of(2) as (hub, (a, b)),
        connect(hub.ticket, name="plain", options=NO_GOSSIP, timeout=TIMEOUT) as plain,
        reading(a) as ra,
        reading(b) as rb,
        reading(plain, carrier="auto") as rp,
    ):
        await publish(plain, range(300), carrier="auto")
        await plain.flush(TIMEOUT)
        for reader in (ra, rb, rp):
            await reader.expect(range(300))
        await publish(a, range(300, 600))
        for reader in (ra, rb, rp):
            await reader.expect(range(600))
        assert all(reader.events.verdict.startswith(("complete", "repaired(")) for reader in (ra, rb, rp))


@pytest.mark.slow
async def test_a_publisher_that_changes_delivery_mode_loses_and_duplicates_nothing() -> None:
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c) as rc:
        for part, carrier in enumerate(("gossip", "stream", "auto", "stream", "auto")):
            await publish(a, range(part * 400, part * 400 + 400), carrier=carrier)
        await a.flush(TIMEOUT)
        for reader in (rb, rc):
            await reader.expect(range(2_000))
            assert reader.events.verdicts[0].lost == ()


async def test_events_of_programs_that_share_a_key_all_arrive() -> None:
    """Six programs without gossip publish in turn. The hub signs for them, as one publisher with six epochs."""
    secret = ext.generate_secret()
    async with swarm_of(1) as (hub, [subscriber]), AsyncExitStack() as stack, reading(subscriber) as reader:
        authors = [
            await stack.enter_async_context(
                connect(hub.ticket, name=f"w{number}", options=NO_GOSSIP, secret=secret, timeout=TIMEOUT)
            )
            for number in range(6)
        ]
        for turn in range(10):
            for number, author in enumerate(authors):
                await author.publish(TOPIC, [number, turn])
                await author.flush(TIMEOUT)
        await until(lambda: len(reader.details) == 60, 2 * TIMEOUT)
        assert sorted(reader.details) == [[number, turn] for number in range(6) for turn in range(10)]


@pytest.mark.slow
async def test_a_publisher_whose_key_an_idle_program_has_too_is_acknowledged_and_the_log_names_both(
    caplog: pytest.LogCaptureFixture,
) -> None:
    secret = ext.generate_secret()
    async with swarm_of(1, limits={"idle_timeout": 0.5}) as (hub, [subscriber]), reading(subscriber) as reader:
        async with (
            connect(hub.ticket, name="author", options=FAST, secret=secret, timeout=TIMEOUT) as author,
            connect(hub.ticket, name="idle", options=FAST, secret=secret, timeout=TIMEOUT),
            connect(hub.ticket, name="third", options=FAST, secret=secret, timeout=TIMEOUT),
        ):
            for number in range(20):
                await author.publish(TOPIC, number, carrier="gossip")
            await author.flush(TIMEOUT)
            await reader.expect(range(20))
            await until(lambda: "share one key" in caplog.text)
            await asyncio.sleep(0)
        (line,) = [line for line in caplog.messages if "share one key" in line]
        assert all(word in line for word in ("author", "idle", author.node_id))


async def test_a_publisher_that_ends_another_subscription_stays_in_its_swarm() -> None:
    async with swarm_of(2) as (hub, [author, subscriber]), reading(subscriber) as reader:
        await author.publish(TOPIC, 0, carrier="gossip")
        async with author.subscribe("another"):
            await until(lambda: len(hub.router.subscriptions) == 2)
        await until(lambda: len(hub.router.subscriptions) == 1)
        await publish(author, range(1, 10))
        await reader.expect(range(10))
        assert author.carrier(TOPIC) == "gossip"


@pytest.mark.slow
async def test_a_spoke_that_wants_streams_only_stays_out_of_the_swarm() -> None:
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c, carrier="stream") as rc:
        await publish(a, range(200))
        await rb.expect(range(200))
        await rc.expect(range(200))
        assert c.gossip_counts()["swarms"] == 0
        assert (b.carrier(TOPIC), c.carrier(TOPIC)) == ("gossip", "stream")


async def test_gossip_is_refused_for_a_topic_configured_for_streams() -> None:
    async with a_hub(topics={"carrier": "stream"}) as hub, spokes(hub.ticket, "a") as (a,):
        with pytest.raises(TopicError, match=r"topics\.carrier"):
            await a.publish(TOPIC, 1, carrier="gossip")
        with pytest.raises(TopicError, match=r"topics\.carrier"):
            async with a.subscribe(TOPIC, carrier="gossip"):
                pass
        assert a.gossip_counts()["swarms"] == 0
        with pytest.raises(ValueError, match="not the pattern"):
            a.subscribe("a.*", carrier="gossip")


async def test_a_neighbour_that_is_gone_is_no_loss() -> None:
    async with swarm_of(4) as (hub, (a, b, c, d)), reading(b) as rb, reading(d) as rd:
        async with reading(c):
            await publish(a, range(100))
            await rb.expect(range(100))
        await c.close()
        async with connect(hub.ticket, name="late", options=FAST, timeout=TIMEOUT) as late, reading(late) as rl:
            await publish(a, range(100, 600))
            await rb.expect(range(600))
            await rd.expect(range(600))
            await rl.expect(range(100, 600))


@pytest.mark.slow
async def test_cut_off_from_the_hub_and_back_it_misses_nothing() -> None:
    async with swarm_of(4) as (hub, (a, b, c, d)), reading(b) as rb, reading(c) as rc, reading(d) as rd:
        flood = asyncio.create_task(publish(a, range(4_000)))
        await until(lambda: len(rb.details) > 300)
        cut(hub, "s1")
        await until(lambda: len(rc.details) > 1_000)
        cut(hub, "s0")
        await flood
        await a.flush(TIMEOUT)
        for reader in (rb, rc, rd):
            await reader.expect(range(4_000))
            assert reader.events.verdicts[0].lost == ()


def test_a_spoke_without_a_ticket_uses_the_default_message_size() -> None:
    options, place = SpokeOptions(), Ticket("a" * 64)
    assert options.message_bytes(None) == GossipConfig().message_bytes == 32_768
    assert options.message_bytes(place) == 4_096, "a ticket that says nothing is from before there was another size"
    assert options.message_bytes(replace(place, message_bytes=8_192)) == 8_192
    assert SpokeOptions(gossip_message_bytes=1_024).message_bytes(place) == 1_024


async def test_the_gossip_message_size_comes_from_the_ticket() -> None:
    """A message that would be too large for the default size arrives by gossip."""
    async with swarm_of(2, gossip={"message_bytes": 8_192}) as (hub, (one, two)), reading(two) as theirs:
        await publish(one, ["x" * 6_000])
        await theirs.expect(["x" * 6_000])
        assert MetricValues(hub)("protocol_errors_total", code="no_swarm") == 0
        assert two.carrier(TOPIC) == "gossip"
        assert two.gossip_counts()["chunks_in"] == 0


async def test_swarms_of_a_spoke_beyond_the_bound_are_counted_and_come_by_stream(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.spoke.gossip.swarms.MAX_SWARMS", 1)
    async with swarm_of(2) as (_, (one, two)), reading(two, "a") as a, reading(two, "b", carrier="auto") as b:
        await one.publish("a", 1)
        await a.expect([1])
        await one.publish("b", 2)
        await b.expect([2])
        await until(lambda: two.gossip_counts().get("declined"))
        assert two.carrier("b") != "gossip"


async def test_a_large_event_overtakes_nothing_when_its_publisher_has_missed_the_end_of_the_swarm(monkeypatch):
    """Without a swarm the hub accepts a gap in a stream, and acknowledges across it."""
    values = [1, 2, 3, "x" * 40_000, "between", "y" * 40_000]
    async with swarm_of(1) as (hub, (author,)), spokes(hub.ticket, "late", options=NO_GOSSIP) as (late,):
        await publish(author, ["first"])
        await author.flush(TIMEOUT)
        monkeypatch.setattr("broker.hub.gossip.membership.SwarmMembership._dismiss", lambda *_: None)
        hub.router.swarms.by_topic[TOPIC].close()
        await publish(author, values)
        await author.flush(TIMEOUT)
        async with late.subscribe(TOPIC, since="start") as events:
            assert await events.settle(TIMEOUT) == "complete"
            assert await anext(events.details()) == ["first", *values]


async def test_a_spoke_that_may_only_publish_uses_its_stream_when_it_asks_for_gossip() -> None:
    key = ext.generate_secret()
    access = {
        "scopes": {"writer": {"publish": [TOPIC]}, "reader": {"subscribe": [TOPIC]}},
        "nodes": {ext.node_id(key): ["writer"]},
        "default": ["reader"],
    }
    async with (
        a_hub(access=access) as hub,
        spokes(hub.ticket, "reader") as (reader,),
        reading(reader) as events,
        connect(hub.ticket, secret=key) as writer,
    ):
        for number in range(3):
            await writer.publish(TOPIC, number, carrier="gossip", timeout=TIMEOUT)
        await events.expect(range(3))
        assert writer.carrier(TOPIC) == "stream"
