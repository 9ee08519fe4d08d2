"""Hubs on one Redis have one log: events are stored once, go only where they are wanted, and have exact verdicts."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from broker import connect, keys
from broker.errors import CallTimeout
from broker.hub.groups.coordinator_proxy import WINDOW_BYTES
from broker.hub.store import redis as engine
from broker.hub.store import shared_store
from broker.hub.store.redis_scripts import LEASE_KEY
from broker.protocol.topics.sequence_table import EVICTION_BATCH, MAX_CURRENT_SEQUENCES, MAX_IDLE_SEQUENCES
from broker.protocol.wire import CloseCode
from broker.redis import lease
from tests.hub.store.contract import ANN, BOB, EPOCH
from tests.redis.logs import appending, commit_elsewhere, event
from tests.redis.rig import (
    EXACT,
    hub_on,  # noqa: F401 - a fixture
    interchangeable,  # noqa: F401 - a fixture
    place,
    stop_forwarding,
    unsent_proxy_bytes,
)
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, details, not_reading, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]


@pytest.fixture
async def three(interchangeable):
    """Three linked hubs, and a spoke at each."""
    async with AsyncExitStack() as stack:
        hubs = [await stack.enter_async_context(interchangeable()) for _ in range(3)]
        await until(lambda: all(len(hub.router.sessions.hubs()) == 2 for hub in hubs))
        yield hubs, [await stack.enter_async_context(connect(place(hub))) for hub in hubs]


@pytest.fixture
async def cluster(hub_on, tmp_path):
    async with hub_on() as a, connect(a.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "a"))) as admin:
        invite = await admin.call("hub.invite", {"scopes": ["realm"]})
        async with hub_on("b", join=invite["ticket"]) as b:
            await until(lambda: a.router.sessions.hubs() and b.router.sessions.hubs())
            yield a, b


async def test_events_are_stored_once_and_forwarded_only_to_hubs_that_subscribe(three, server):
    hubs, (near, far, _) = three
    async with far.subscribe("wanted.*") as events:
        assert await events.settle(TIMEOUT) == "complete"
        forwarded = lambda: MetricValues(hubs[0])("cluster_events_forwarded_total")  # noqa: E731
        while not forwarded():  # the interest is on its way
            await near.publish("wanted.probe", None, confirm=True)
            await take(events, 1)
        before = forwarded()
        for number in range(20):
            await near.publish(f"{'wanted' if number % 2 else 'unwanted'}.t", number)
        await near.flush(TIMEOUT)
        assert (details(await take(events, 10)), forwarded() - before) == (list(range(1, 20, 2)), 10)
    await until(lambda: "unwanted.t" in hubs[2].router.topics.by_name)
    assert [hub.router.topics.ring_bytes for hub in hubs[2:]] == [0]
    assert [hub.router.swarms.by_topic for hub in hubs] == [{}] * 3
    assert server.client.keys("*runs:unwanted.t") == [b"broker:log:runs:unwanted.t"]


@pytest.mark.parametrize("hindrance", ["none", "no links", "small updates"])
async def test_publishers_at_three_hubs_give_one_order_everywhere(three, monkeypatch, hindrance):
    hubs, everyone = three
    if hindrance == "no links":
        for hub in hubs:
            stop_forwarding(hub)
    if hindrance == "small updates":
        monkeypatch.setattr(engine, "MAX_UPDATE_BYTES", 1)
    total = 600

    async def publish(spoke, at):
        rng = random.Random(at)
        for number in range(total // 3):
            await spoke.publish(f"t.{rng.randrange(3)}", [at, number], key="k")
            await asyncio.sleep(rng.choice([0, 0, 0.002]))
        await spoke.flush(TIMEOUT)

    async def read(events):
        taken = await take(events, total)
        if events is opened[2]:
            await taken[-1].ack(TIMEOUT)
        assert await events.settle(TIMEOUT) in EXACT
        return details(taken)

    async with AsyncExitStack() as stack:
        kinds = [(everyone[0], {}), (everyone[1], {"carrier": "log"}), (everyone[2], {"group": "g"})]
        opened = [await stack.enter_async_context(spoke.subscribe("t.*", **options)) for spoke, options in kinds]
        assert [await events.settle(TIMEOUT) for events in opened] == ["complete"] * 3
        live, log, group, *_ = await asyncio.gather(*map(read, opened), *map(publish, everyone, range(3)))
    assert sorted(live) == sorted(log) == [[at, number] for at in range(3) for number in range(total // 3)]
    assert sorted(log, key=lambda one: one[0]) == sorted(log)
    assert group == log
    for spoke in everyone:
        async with spoke.subscribe("t.*", since="start") as replay:
            assert await read(replay) == log


@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_positions_of_one_hub_resume_exactly_at_a_hub_that_replaces_it(interchangeable, carrier):
    async def publish_once(hub, number):
        async with connect(place(hub)) as job:
            await job.publish(f"t.{number % 2}", number, confirm=True)

    async with interchangeable() as hub, connect(place(hub)) as spoke:
        await publish_once(hub, -1)
        async with spoke.subscribe("t.*", carrier=carrier) as events:
            await events.settle(TIMEOUT)
            await publish_once(hub, 0)
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == ([0], "complete")
            positions = events.positions()
        await publish_once(hub, 1)
    async with interchangeable() as hub, connect(place(hub)) as spoke:
        await publish_once(hub, 2)
        async with spoke.subscribe("t.*", since=positions, carrier=carrier) as events:
            assert details(await take(events, 2)) == [1, 2]
            assert await events.settle(TIMEOUT) in EXACT


async def test_a_position_that_a_reader_saves_after_redis_has_restarted_resumes_exactly(interchangeable, server):
    async with interchangeable() as hub, connect(place(hub)) as spoke:
        async with spoke.subscribe("t", carrier="log") as events:
            await events.settle(TIMEOUT)
            server.kill()
            server.start()
            await spoke.publish("t", "read", confirm=True)
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == (["read"], "complete")
            positions = events.positions()
        await spoke.publish("t", "unread", confirm=True)
        async with spoke.subscribe("t", carrier="log", since=positions) as events:
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == (["unread"], "complete")


async def test_a_publisher_that_the_log_has_forgotten_stores_nothing_twice_when_it_moves(interchangeable, server):
    runs = MAX_CURRENT_SEQUENCES + MAX_IDLE_SEQUENCES + EVICTION_BATCH
    async with interchangeable() as stays, interchangeable(), AsyncExitStack() as stack:
        leaves = await stack.enter_async_context(interchangeable())
        await until(lambda: len(leaves.router.sessions.hubs()) == 2)
        async with connect(place(leaves)) as service, connect(place(stays)) as reader:
            await service.publish("t", "done", confirm=True)
            commit_elsewhere(server, appending(*(event("t", f"{number:064x}", 1) for number in range(runs))))
            await until(lambda: not server.client.hscan("broker:log:sequences:t", 0, f"*{service.node_id}*", runs)[1])
            async with reader.subscribe("t", carrier="log", since="last") as log:
                await take(log, 1)
                await stack.aclose()
                await service.publish("t", "new", confirm=True)
                assert details(await take(log, 1)) == ["new"]


async def test_a_hub_answers_with_all_that_any_hub_has_acknowledged(three, monkeypatch):
    monkeypatch.setattr(shared_store, "POLL_INTERVAL", 3600)
    _, (near, far, _) = three
    for number in range(5):
        await near.publish("state", number, confirm=True)
        async with far.subscribe("state", since="last") as events:
            assert details(await take(events, 1)) == [number]


async def test_without_redis_events_still_cross_and_settle_says_pending(three, server):
    hubs, (near, far, _) = three
    await near.publish("t", 0, confirm=True)
    await until(lambda: "t" in hubs[1].router.topics.by_name)
    server.kill()
    with pytest.raises(CallTimeout):
        await near.publish("t", 1, confirm=True, timeout=0.2)
    async with far.subscribe("t") as events:  # its hub has not had the event 1, and must ask for it
        got, number = asyncio.ensure_future(take(events, 2)), 1
        while not got.done():
            await near.publish("t", number := number + 1)
            await asyncio.wait([got], timeout=0.05)
        assert (details(got.result()), await events.settle(1.5)) == ([1, 2], "pending")
        server.start()
        await near.flush(TIMEOUT)
        assert await events.settle(TIMEOUT) in EXACT


async def test_a_new_subscription_that_reconnects_while_it_settles_stays_exact(three, server):
    hubs, (near, far, _) = three
    await near.publish("t", 0, confirm=True)
    await until(lambda: "t" in hubs[1].router.topics.by_name)
    server.kill()
    async with far.subscribe("t", since="start") as events:
        settling = asyncio.ensure_future(events.settle(3 * TIMEOUT))
        await until(lambda: events.verdicts)  # the hub has answered the subscribe request, but not the one to settle
        sessions = hubs[1].router.sessions
        sessions.close(next(one.peer for one in sessions.values() if not one.is_hub), CloseCode.NORMAL, "")
        await until(lambda: far.counts()["connects"] > 1)
        server.start()
        assert (details(await take(events, 1)), (await settling).partition("(")[0] in EXACT) == ([0], True)


async def test_forwarded_events_that_their_hub_never_appends_are_adopted(three, monkeypatch):
    monkeypatch.setattr(shared_store, "ADOPTION_DELAY", 0.2)
    hubs, (near, far, _) = three
    async with far.subscribe("t", carrier="log") as log:
        await log.settle(TIMEOUT)
        while not MetricValues(hubs[0])("cluster_events_forwarded_total"):
            await near.publish("t", None, confirm=True)
            await take(log, 1)
        monkeypatch.setattr(hubs[0].router.store, "on_appended", lambda *_, **__: None)
        await near.publish("t", "orphan")
        assert (details(await take(log, 1)), await log.settle(TIMEOUT)) == (["orphan"], "complete")
        await near.flush(TIMEOUT)


@pytest.mark.parametrize("until_acked", [False, True])
async def test_a_publisher_that_moves_keeps_its_order_across_topics(interchangeable, monkeypatch, until_acked):
    config = {"topics": {"retention": {"t.*": {"until_acked": until_acked}}}}
    async with AsyncExitStack() as first, interchangeable(**config) as second, connect(place(second)) as reader:
        hub = await first.enter_async_context(interchangeable(**config))
        await until(lambda: hub.router.sessions.hubs() and second.router.sessions.hubs())
        async with connect(place(hub)) as publisher, reader.subscribe("t.*") as live:
            await live.settle(TIMEOUT)
            while not MetricValues(hub)("cluster_events_forwarded_total"):
                await publisher.publish("t.probe", None, confirm=True)
                await take(live, 1)
            monkeypatch.setattr(hub.router.store, "on_appended", lambda *_, **__: None)
            await publisher.publish("t.a", 0, key="k")
            await until(lambda: "t.a" in second.router.topics.by_name)  # forwarded, and not in the log
            await first.aclose()
            await publisher.publish("t.b", 1, key="k", confirm=True)
            async with reader.subscribe("t.a", "t.b", since="start", carrier="log") as log:
                assert details(await take(log, 1)) == [0]
                assert details(await take(log, 1)) == [1]


async def test_a_hub_that_a_publisher_has_left_stores_its_events_in_order(three, server, monkeypatch):
    (old, new, _), (reader, *_) = three
    secret = bytes(range(32))

    def send(peer, *events):
        for topic, seq in events:
            peer.send(topic, [topic, seq], meta={"author": peer.endpoint.node_id, "epoch": EPOCH, "seq": seq})

    async with reader.subscribe("t.*") as live, reader.subscribe("t.*", carrier="log") as log:
        assert await live.settle(TIMEOUT) == await log.settle(TIMEOUT) == "complete"
        server.kill()
        monkeypatch.setattr(new.router.store, "on_appended", lambda *_, **__: None)
        async with a_peer(place(old), secret=secret) as peer:
            send(peer, ("t.a", 1), ("t.b", 1))
            await take(live, 2)
        await until(lambda: peer.endpoint.node_id not in old.router.sessions.by_node)
        async with a_peer(place(new), secret=secret) as peer:
            send(peer, ("t.a", 1), ("t.b", 1), ("t.a", 2))
            await take(live, 1)
            server.start()
            assert details(await take(log, 2)) == [["t.a", 1], ["t.b", 1]]


async def test_a_coordinator_whose_lease_ended_early_stops_before_it_sees_later_events(
    interchangeable, server, monkeypatch
):
    monkeypatch.setattr(lease, "TERM_SECONDS", 3600)  # so that no renewal tells it
    async with interchangeable() as old, interchangeable() as new, connect(place(new)) as spoke:
        former, store = old.router.store, new.router.store
        assert former.term
        server.client.delete(LEASE_KEY)  # as when Redis's clock steps forward
        await until(lambda: store.term)
        await spoke.publish("t", 1, confirm=True)
        await until(lambda: "t" in former.topics and former.topics["t"].stored)
        assert not former.term


async def test_a_gossip_topic_has_the_same_events_at_every_hub(interchangeable):
    config = {"topics": {"carrier": "gossip"}}
    async with interchangeable(**config) as one, interchangeable(**config) as other:
        async with spokes(place(one), "p", "a") as (publisher, near), spokes(place(other), "b") as (far,):
            await until(one.router.sessions.hubs)
            async with near.subscribe("t") as here, far.subscribe("t") as there:
                assert await here.settle(TIMEOUT) == await there.settle(TIMEOUT) == "complete"
                for number in range(50):
                    await (publisher if number % 5 else far).publish("t", number)
                await asyncio.gather(publisher.flush(TIMEOUT), far.flush(TIMEOUT))
                for events in here, there:
                    assert sorted(details(await take(events, 50))) == list(range(50))
                    assert await events.settle(TIMEOUT) in EXACT
        await until(lambda: [hub.router.store.topics["t"].stored for hub in (one, other)] == [50, 50])


async def test_presence_events_are_in_the_log_once(three):
    hubs, everyone = three
    async with connect(place(hubs[1]), presence=True) as device:
        topic = f"hub.presence.{device.node_id}"
        async with everyone[0].subscribe(topic, since="last") as events:
            assert details(await take(events, 1))[0]["online"]
    async with everyone[2].subscribe(topic, since="start", carrier="log") as events:
        while details(await take(events, 1))[0]["online"]:
            pass
    await until(lambda: [hub.router.store.topics[topic].stored for hub in hubs] == [2] * 3)


async def test_expired_events_and_gaps_of_another_hub_are_reported_as_lost(server, hub_on):
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("t") as events:
        await events.settle(TIMEOUT)
        commit_elsewhere(server, appending(event("t", ANN, 1, ago=7200), event("t", ANN, 2), event("t", BOB, 1)))
        assert details(await take(events, 2)) == [2, 1]
        commit_elsewhere(server, appending(event("t", ANN, 4)))
        assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == ([4], "lost([1, 1], [3, 3])")


async def test_a_forgotten_publishers_resent_events_are_acknowledged_and_not_stored_twice(server, cluster):
    async with a_peer(cluster[0].ticket) as peer:
        publisher, topics, store = peer.endpoint.node_id, cluster[0].router.topics, cluster[0].router.store
        commit_elsewhere(server, appending(event("t", publisher, 1), event("t", publisher, 2)))
        await until(lambda: "t" in topics.by_name and store.topics["t"].stored == 2)
        table = topics.by_name["t"].ring.sequences
        table.current.clear()
        table.active.clear()
        for seq in 2, 3:
            peer.send("t", seq, meta={"author": publisher, "epoch": EPOCH, "seq": seq})
        assert await peer.receive("topic.ack", seq=3)
        assert (store.topics["t"].stored, store.topics["t"].next, store.waiting_bytes) == (3, 3, 0)


async def test_a_publisher_from_a_dead_hub_does_not_overtake_its_events_stored_there(server, cluster):
    async with (
        spokes(cluster[0].ticket, "s") as [spoke],
        spoke.subscribe("t", group="w") as work,
        spoke.subscribe("t") as live,
        a_peer(cluster[0].ticket) as peer,
    ):
        publisher = peer.endpoint.node_id
        assert await live.settle(TIMEOUT) == await work.settle(TIMEOUT) == "complete"
        commit_elsewhere(server, appending(event("t", publisher, 1), event("t", publisher, 2)))
        peer.send("topic.head", {"topic": "t", "author": publisher, "epoch": EPOCH, "seq": 3, "first": 3, "acked": 2})
        peer.send("t", 3, meta={"author": publisher, "epoch": EPOCH, "seq": 3})
        assert details(await take(work, 3)) == details(await take(live, 3)) == [1, 2, 3]


async def test_work_for_a_stalled_member_waits_at_the_coordinator(cluster):
    a, b = cluster
    async with (
        spokes(a.ticket, "p") as [publisher],
        spokes(b.ticket, "m") as [member],
        member.subscribe("t", group="w", concurrency=100) as work,
    ):
        with not_reading(member):
            for number in range(60):
                await publisher.publish("t", [number, "x" * 300_000], carrier="stream")
            await publisher.flush()
            await until(lambda: unsent_proxy_bytes(b) > WINDOW_BYTES // 2)
            assert unsent_proxy_bytes(b) < 2 * WINDOW_BYTES
        assert [number for number, _ in details(await take(work, 60))] == list(range(60))


async def test_a_spoke_cannot_act_as_the_coordinator():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.dealer", {"text": '["deals", {}]'})
        assert await peer.receive("hub.error", code="ACCESS_DENIED")
