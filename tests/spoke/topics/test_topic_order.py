"""Every subscription gets several publishers' events in the hub's order, and one from the last value ends on it.
tests/sim/delivery_order.py checks the same under random faults."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from unittest.mock import patch

import pytest

from broker import Spoke
from broker.errors import StoreError
from broker.protocol.gossip.progress import Lagging
from tests.rig import FAST, TIMEOUT, a_hub, cut, details, not_reading, spokes, take, until
from tests.spoke.gossip.rig import Reader, swarms_of, without_hub
from tests.spoke.handlers.rig import started

TOPIC = "config"


@asynccontextmanager
async def fleet(mode, retention=None, since=None, **config):
    """Yield a hub, a device with its reader, and a function with which two workers publish versions in turns.

    ``mode`` is "stream", "gossip" (configured, so that publishers are members too) or "hub" (as ``auto`` chooses).
    """
    topics = {"carrier": "auto" if mode == "hub" else mode, "retention": retention or {}}
    async with a_hub(topics=topics, **config) as hub, AsyncExitStack() as stack:
        device, other, *workers = await stack.enter_async_context(spokes(hub.ticket, "device", "other", "w0", "w1"))

        async def publish(*versions, padding=0):
            for version in versions:
                await workers[version % 2].publish(TOPIC, [version, "x" * padding], confirm=True)

        await publish(0)
        await stack.enter_async_context(other.subscribe(TOPIC))
        reader = Reader(await stack.enter_async_context(device.subscribe(TOPIC, since=since)))
        stack.callback(reader.task.cancel)
        await publish(1)
        await until(lambda: reader.details and reader.details[-1][0] == 1)
        del reader.details[:-1]
        state = hub.router.topics.by_name[TOPIC]
        if mode == "hub":
            stack.enter_context(patch("broker.protocol.gossip.mode.RETURN_DELAY", 3_600))
            hub.router.swarms.open(state)
        if mode != "stream":
            await until(lambda: len(state.gossip_subscribers) == 2)
        if mode == "gossip":
            await until(lambda: all(swarms_of(worker).ids(TOPIC) for worker in workers))
        publish.workers = workers
        yield hub, device, reader, publish


@contextmanager
def missing_gossip(spoke):
    """Discard the events and heads that reach a spoke by gossip. Yield the list of the discarded batches."""
    swarms = swarms_of(spoke)
    with patch.object(swarms, "accept_batch") as accept, patch.object(swarms, "headed"):
        yield accept.call_args_list


async def versions(reader, count):
    await until(lambda: len(reader.details) >= count)
    assert (await reader.events.settle(TIMEOUT)).startswith(("complete", "repaired"))
    return [version for version, _ in reader.details]


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 100_000])
async def test_an_event_that_the_hub_gossips_waits_for_another_publishers_lost_one(padding):
    async with fleet("hub") as (_, device, reader, publish):
        with missing_gossip(device) as missed:
            await publish(2, padding=padding)
            await until(lambda: missed)
        await publish(3, padding=padding)
        assert await versions(reader, 3) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lacking", "forgotten"), [((2, 3, 4), (0, 1)), ((3, 4), (1,))], ids=["all in the store", "the newest in the ring"]
)
async def test_a_repair_waits_for_the_events_of_sequences_that_the_hub_has_forgotten(lacking, forgotten, tmp_path):
    async with fleet("hub", data=tmp_path) as (hub, device, reader, publish):
        state = hub.router.topics.by_name[TOPIC]
        with missing_gossip(device) as missed:
            await publish(*lacking)
            await until(lambda: len(missed) >= len(lacking))
            state.ring.leave_to_store(state.ring.stored if 0 in forgotten else state.ring.stored - 1)
            for publisher, epoch, _ in list(state.ring.heads()):
                if publisher in [publish.workers[number].node_id for number in forgotten]:
                    state.ring.sequences.evict((publisher, epoch))
            hub.router.lagging.announce_forgotten_sequences(state)
            hub.router.lagging.send_heads(state, *hub.router.sessions.by_node[device.node_id])
            assert await versions(reader, 1 + len(lacking)) == [1, *lacking]


@pytest.mark.slow
async def test_gossip_that_arrives_in_reverse_is_put_in_order_without_the_hub_and_without_marks():
    async with fleet("hub") as (hub, device, reader, publish), device.subscribe(TOPIC) as plain:
        await plain.settle(TIMEOUT)
        with missing_gossip(device) as missed:
            await publish(2, 3, 4, 5)
            await until(lambda: len(missed) == 4)
        with patch.object(hub.router.lagging, "try_send", return_value=False):
            for batch in reversed(missed):
                swarms_of(device).accept_batch(*batch.args, **batch.kwargs)
            plain.wake()
            reader.events.wake()
            await until(lambda: len(reader.details) == 5)
        assert await versions(reader, 5) == [1, 2, 3, 4, 5]
        assert not any("follows" in event.meta for event in await take(plain, 4))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["gossip", "hub"])
@pytest.mark.parametrize(
    "end", ["next event", "from the store", "return", "demotion", "reconnect", "subscribe", "pause"]
)
async def test_a_member_that_has_missed_events_catches_up_in_the_hubs_order(mode, end, tmp_path):
    async with fleet(mode, data=tmp_path) as (hub, device, reader, publish):
        membership, ring = hub.router.swarms.by_topic[TOPIC].membership, hub.router.topics.by_name[TOPIC].ring
        (peer,) = hub.router.sessions.by_node[device.node_id]
        with missing_gossip(device) as missed:
            await publish(3, 4, 5, 6)
            await until(lambda: len(missed) >= 4)
            now = asyncio.get_running_loop().time()
            if end == "from the store":
                ring.leave_to_store(ring.stored)
            elif end == "return":
                membership.on_absent(peer, now)
                membership.on_back(peer, now)
            elif end == "demotion":
                membership.on_lagging([Lagging(peer, slow=False)], now)
                membership.apply(now)
            elif end == "reconnect":
                cut(hub, "device")
            elif end == "pause":
                hub.router.topics.pause(peer, [TOPIC])
                await publish(8)
                hub.router.topics.resume(peer, [TOPIC])
            elif end == "subscribe":
                async with device.subscribe(TOPIC, since="last") as other:
                    assert details(await take(other, 1)) == [[6, ""]]
        await publish(7)
        expected = [1, 3, 4, 5, 6, *[8] * (end == "pause"), 7]
        assert await versions(reader, len(expected)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("first", [2, 3])
async def test_waiting_events_that_retention_has_removed_keep_the_hubs_order(first, tmp_path):
    async with fleet("hub", {TOPIC: {"events": 1}}, data=tmp_path) as (hub, device, reader, publish):
        with missing_gossip(device) as missed, patch.object(hub.router.lagging, "try_send", return_value=False):
            await publish(*range(first, first + 6))
            await until(lambda: len(missed) == 6 and hub.router.topics.by_name[TOPIC].stored.first == 7)
        for batch in missed[1:]:
            swarms_of(device).accept_batch(*batch.args, **batch.kwargs)
        hub.router.lagging.on_drained(*hub.router.sessions.by_node[device.node_id])
        await until(lambda: len(reader.details) == 6)
        assert [version for version, _ in reader.details] == [1, *range(first + 1, first + 6)]
        assert await reader.events.settle(TIMEOUT) == "lost([2, 2])"


@pytest.mark.slow
async def test_a_lost_event_is_repaired_without_those_that_wait_for_it():
    async with fleet("hub") as (hub, device, reader, publish):
        with missing_gossip(device) as missed:
            await publish(3)
            await until(lambda: missed)
        counters = hub.router.topics.by_name[TOPIC].counters
        before = counters.repaired
        await publish(4, 5, 6)
        await until(lambda: len(reader.details) == 5)
        assert counters.repaired - before == 1


@pytest.mark.slow
async def test_a_member_with_a_hub_takes_the_events_of_a_publisher_without_one_in_the_hubs_order():
    async with fleet("gossip") as (hub, _, reader, publish):
        offline = publish.workers[0]
        swarm = hub.router.swarms.by_topic[TOPIC]
        async with without_hub(hub, offline):
            with patch.object(swarm, "on_gossip", return_value=1) as late, patch.object(swarm, "on_head"):
                await offline.publish(TOPIC, [2, ""])
                await until(lambda: late.called and reader.events.verdict == "pending")
                await publish(3)
                await until(lambda: len(reader.details) == 2)
        assert await versions(reader, 3) == [1, 3, 2]


async def test_a_publisher_gives_the_swarm_what_the_hub_has_acknowledged_but_not_sent():
    async with fleet("gossip") as (hub, device, reader, publish):
        publisher = publish.workers[0]
        with patch.object(hub.router.swarms.by_topic[TOPIC], "_forward"):
            await publisher.publish(TOPIC, [2, ""], confirm=True)
        async with without_hub(hub, publisher, device):
            await publisher.publish(TOPIC, [3, ""])
            await until(lambda: len(reader.details) == 3)
        assert await versions(reader, 3) == [1, 2, 3]


@pytest.mark.slow
async def test_after_an_outage_a_subscription_from_the_last_value_ends_on_the_hubs():
    async with fleet("gossip", since="last") as (hub, device, reader, publish), device.subscribe(TOPIC) as plain:
        first, second = publish.workers
        swarm = hub.router.swarms.by_topic[TOPIC]
        async with without_hub(hub, device, first):
            with patch.object(swarm, "on_gossip", return_value=1), patch.object(swarm, "on_head"):
                async with without_hub(hub, second):
                    for version, worker in enumerate((first, second), 2):
                        await worker.publish(TOPIC, [version, ""])
                        await until(lambda version=version: reader.details[-1][0] == version)
                await second.flush(TIMEOUT)
        assert await versions(reader, 4) == [1, 2, 3, 2]
        async with device.subscribe(TOPIC, since="last") as booted:
            assert details(await take(booted, 1)) == [[2, ""]]
        await publish(4)
        assert [version for version, _ in details(await take(plain, 3))] == [2, 3, 4], "only last values come twice"


@pytest.mark.parametrize("mode", ["stream", pytest.param("hub", marks=pytest.mark.slow)])
async def test_a_last_value_is_stored_before_it_is_delivered_and_other_topics_do_not_wait(mode, tmp_path):
    async with fleet(mode, since="last", data=tmp_path) as (hub, device, reader, publish):
        worker = publish.workers[0]
        async with device.subscribe("other") as other:
            with patch.object(hub.router.store, "schedule_commit"):
                await worker.publish(TOPIC, [2, ""])
                await worker.publish("other", "at once")
                assert details(await take(other, 1)) == ["at once"]
                booting = await AsyncExitStack().enter_async_context(device.subscribe(TOPIC, since="last"))
                await device.call("hub.topics")
                assert (len(reader.details), booting.queued) == (1, 0)
            hub.router.store.schedule_commit()
            assert await versions(reader, 2) == [1, 2]
            assert details(await take(booting, 1)) == [[2, ""]]


@pytest.mark.slow
async def test_while_the_store_fails_only_the_subscribers_of_last_values_wait(tmp_path):
    async with (
        fleet("stream", since="last", data=tmp_path) as (hub, _, reader, publish),
        spokes(hub.ticket, "live", "booting") as (live, booting),
        live.subscribe(TOPIC) as plain,
        AsyncExitStack() as stack,
    ):
        with patch.object(hub.router.store._engine, "write", side_effect=StoreError("the disk is full")):  # noqa: SLF001
            await publish.workers[0].publish(TOPIC, [2, ""])
            assert details(await take(plain, 1)) == [[2, ""]]
            booted = await stack.enter_async_context(booting.subscribe(TOPIC, since="last"))
            assert details(await take(booted, 1)) == [[1, ""]]
            assert (len(reader.details), booted.queued) == (1, 0)
        assert await versions(reader, 2) == [1, 2]
        assert details(await take(booted, 1)) == [[2, ""]]


async def test_a_stream_keeps_the_order_across_a_reconnect():
    async with fleet("stream") as (hub, _, reader, publish):
        cut(hub, "device")
        await publish(3, 4, 5)
        assert await versions(reader, 4) == [1, 3, 4, 5]


async def test_an_outage_longer_than_the_ring_ends_on_the_last_value():
    async with (
        a_hub(topics={"ring_events": 16}) as hub,
        spokes(hub.ticket, "device", "w0", "w1") as [device, *workers],
        device.subscribe(TOPIC, since="last", policy="drop_oldest") as events,
    ):
        await events.settle(TIMEOUT)
        with not_reading(device):
            cut(hub, "device")
            for version in range(21):
                await workers[version == 20].publish(TOPIC, version, confirm=True)
        assert details(await take(events, 16)) == list(range(5, 21))
        assert await events.settle(TIMEOUT) == "lost([1, 5])"


async def test_every_handler_without_a_group_starts_with_the_last_value():
    apps, seen = [Spoke(options=FAST) for _ in range(2)], [[], []]
    for app, own in zip(apps, seen, strict=True):
        app.on(TOPIC, since="last")(lambda event, own=own: own.append(event.detail))
    async with a_hub() as hub, spokes(hub.ticket, "operator") as [operator]:
        for version in (0, 1):
            await operator.publish(TOPIC, version, confirm=True)
        async with started(hub, apps[0]), started(hub, apps[1]):
            await operator.publish(TOPIC, 2)
            await until(lambda: seen == [[1, 2], [1, 2]])
    with pytest.raises(ValueError, match="other than 'last'"):
        apps[0].on(TOPIC, since="start")


@pytest.mark.parametrize("carrier", ["auto", "log"])
async def test_a_value_is_cleared_before_the_clearing_event_is_committed(carrier, tmp_path):
    async with a_hub(data=tmp_path) as hub, spokes(hub.ticket, "s") as [spoke]:
        await spoke.publish(TOPIC, "old", confirm=True)
        topics = hub.router.topics
        async with AsyncExitStack() as stack:
            with patch.object(hub.router.store, "schedule_commit"):
                await spoke.publish(TOPIC, "cleared", ttl=0)
                await until(lambda: topics.by_name[TOPIC].ring.next_index == 2)
                events = await stack.enter_async_context(spoke.subscribe(TOPIC, since="last", carrier=carrier))
                await until(lambda: len(hub.router.subscriptions) or len(hub.router.log_subscriptions))
            await spoke.publish(TOPIC, "new", confirm=True)
            assert (details(await take(events, 1)), await events.settle(TIMEOUT)) == (["new"], "complete")
