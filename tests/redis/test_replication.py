"""What a hub copies from another hub's history in Redis, and flow control between two hubs."""

from contextlib import closing

import pytest

from broker import connect, keys
from broker.hub.groups.coordinator_proxy import WINDOW_BYTES
from broker.hub.store import SequenceRow, StoredRun
from broker.hub.store.blocks import assign_offsets
from broker.hub.store.redis import RedisStore
from broker.protocol.codec import encode
from tests.hub.store.contract import ANN, BOB, EPOCH, batch_of
from tests.redis.rig import unsent_proxy_bytes
from tests.rig import TIMEOUT, a_hub, a_peer, details, not_reading, spokes, take, until

pytestmark = pytest.mark.system


def write_dead_hub(server, hub, events, *, ago=0, topic="t", **more):
    """Write the history of a hub that stored these (publisher, seq) events of a topic and died before
    passing them on."""
    runs, now = [], float(server.client.time()[0]) - ago
    for at, (publisher, seq) in enumerate(events):
        frame = encode(topic, seq, {"author": publisher, "epoch": EPOCH, "seq": seq, "ttl": 3600})
        runs.append(StoredRun(topic, at, publisher, EPOCH, seq, 1, len(frame), 1, now, now + 3600, [frame], [at]))
    with closing(RedisStore(server.url, hub=hub)) as store:
        head = store.load().head
        store.write(batch_of(*assign_offsets(runs, head)[0], **more))


@pytest.fixture
def hub_on(server, tmp_path):
    return lambda name="a", **config: a_hub(data=tmp_path / name, store={"engine": server.url}, **config)


@pytest.fixture
async def cluster(hub_on, tmp_path):
    async with hub_on() as a, connect(a.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "a"))) as admin:
        invite = await admin.call("hub.invite", {"scopes": ["realm"]})
        async with hub_on("b", join=invite["ticket"]) as b:
            await until(lambda: a.router.sessions.hubs() and b.router.sessions.hubs())
            yield a, b


async def test_events_removed_at_the_other_hub_are_reported_as_lost_and_a_topic_may_restart(server, hub_on):
    write_dead_hub(server, "x", [(ANN, 3), (ANN, 5)])
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("t", since="start") as events:
        assert (details(await take(events, 2)), await events.settle(TIMEOUT)) == ([3, 5], "lost([1, 2], [4, 4])")
        write_dead_hub(server, "x", [(BOB, 1), (BOB, 2), (BOB, 3)], deleted={"t"})
        assert details(await take(events, 3)) == [1, 2, 3]


async def test_a_publisher_whose_events_were_all_removed_makes_the_replay_unknown(server, hub_on):
    write_dead_hub(server, "x", [(ANN, 1)], sequences={("t", ANN, EPOCH): SequenceRow(1, 1, 1, 0, 1)})
    server.client.delete("broker:hub:x:runs:t")
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke]:
        for since, verdict in (("start", "unknown"), (None, "complete")):
            async with spoke.subscribe("t", since=since) as events:
                assert await events.settle(TIMEOUT) == verdict


async def test_a_copied_event_is_as_old_as_it_was(server, hub_on):
    write_dead_hub(server, "x", [(ANN, 1)], ago=7200)
    write_dead_hub(server, "y", [(ANN, 2)])
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("t", since="start") as events:
        assert details(await take(events, 1)) == [2]


async def test_a_new_hub_copies_topics_in_the_order_of_the_log(server, hub_on):
    async with hub_on("a") as hub, spokes(hub.ticket, "p") as [publisher]:
        for number in range(12):
            await publisher.publish(f"orders.{'cba'[number % 3]}", number, confirm=number % 6 == 5)
    async with (
        hub_on("b") as hub,
        spokes(hub.ticket, "s") as [spoke],
        spoke.subscribe("orders.*", group="g", since="start") as events,
    ):
        assert details(await take(events, 12)) == list(range(12))


async def test_events_of_forgotten_publishers_are_not_copied_twice(server, hub_on, monkeypatch):
    for bound in ("MAX_CURRENT_SEQUENCES", "MAX_IDLE_SEQUENCES", "EVICTION_BATCH"):
        monkeypatch.setattr(f"broker.protocol.topics.sequence_table.{bound}", 4)
    events = [(f"{number:064x}", 1) for number in range(300)]
    write_dead_hub(server, "x", events)
    write_dead_hub(server, "y", [*events, (ANN, 1)])
    async with hub_on(topics={"ring_events": 16}) as hub:
        topic = hub.router.topics.store.topics["t"]
        assert (topic.stored, topic.ring.sequences.newest_evicted_index >= 0) == (len(events) + 1, True)


async def test_a_publisher_from_a_dead_hub_does_not_overtake_its_events_stored_there(server, cluster):
    async with (
        spokes(cluster[0].ticket, "s") as [spoke],
        spoke.subscribe("t", group="w") as work,
        a_peer(cluster[0].ticket) as peer,
    ):
        publisher = peer.endpoint.node_id
        write_dead_hub(server, "x", [(publisher, 1), (publisher, 2)])
        peer.send("topic.head", {"topic": "t", "author": publisher, "epoch": EPOCH, "seq": 3, "first": 3, "acked": 2})
        peer.send("t", 3, meta={"author": publisher, "epoch": EPOCH, "seq": 3})
        assert details(await take(work, 3)) == [1, 2, 3]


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
