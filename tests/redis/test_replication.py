"""What a hub takes from a history that another one has left in Redis, and what waits between two hubs."""

from contextlib import closing

import pytest

from broker import connect, keys
from broker.hub.groups.coordinator_proxy import WINDOW_BYTES
from broker.hub.store import SequenceRow, StoredRun, TopicRow, WriteBatch
from broker.hub.store.redis import RedisStore
from broker.protocol.codec import encode
from tests.hub.store.contract import ANN, BOB, EPOCH
from tests.rig import PATIENCE, a_hub, a_peer, details, not_reading, spokes, take, until

pytestmark = pytest.mark.system


def leave(server, hub, events, *, ago=0, topic="t", **more):
    """A hub has stored these (author, seq) of a topic, and has died before it passed them on."""
    runs, now = [], float(server.client.time()[0]) - ago
    for at, (author, seq) in enumerate(events):
        frame = encode(topic, seq, {"author": author, "epoch": EPOCH, "seq": seq, "ttl": 3600})
        runs.append(StoredRun(topic, at, author, EPOCH, seq, 1, len(frame), 1, now, now + 3600, [frame]))
    with closing(RedisStore(server.url, hub=hub)) as store:
        store.load()
        store.write(WriteBatch(topics={topic: TopicRow(next=runs[-1].end)}, runs=runs, **more))


@pytest.fixture
def hub_on(server, tmp_path):
    return lambda name="a", **config: a_hub(data=tmp_path / name, store={"engine": server.url}, **config)


@pytest.fixture
async def realm(hub_on, tmp_path):
    async with hub_on() as a, connect(a.ticket, secret=keys.load(keys.admin_key_path(tmp_path / "a"))) as admin:
        invite = await admin.call("hub.invite", {"scopes": ["realm"]})
        async with hub_on("b", join=invite["ticket"]) as b:
            await until(lambda: a.router.sessions.hubs() and b.router.sessions.hubs())
            yield a, b


async def test_what_is_gone_there_is_named_lost_and_a_topic_may_begin_anew(server, hub_on):
    leave(server, "x", [(ANN, 3), (ANN, 5)])
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("t", since="start") as events:
        assert (details(await take(events, 2)), await events.settle(PATIENCE)) == ([3, 5], "lost([1, 2], [4, 4])")
        leave(server, "x", [(BOB, 1), (BOB, 2), (BOB, 3)], ended={"t"})
        assert details(await take(events, 3)) == [1, 2, 3]


async def test_an_author_of_whom_nothing_is_left_there_keeps_the_verdict_from_being_complete(server, hub_on):
    leave(server, "x", [(ANN, 1)], sequences={("t", ANN, EPOCH): SequenceRow(1, 1, 1, 0, 1)})
    server.client.delete("broker:hub:x:runs:t")
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke]:
        for since, verdict in (("start", "unknown"), (None, "complete")):
            async with spoke.subscribe("t", since=since) as events:
                assert await events.settle(PATIENCE) == verdict


async def test_a_copied_event_is_as_old_as_it_was(server, hub_on):
    leave(server, "x", [(ANN, 1)], ago=7200)
    leave(server, "y", [(ANN, 2)])
    async with hub_on() as hub, spokes(hub.ticket, "s") as [spoke], spoke.subscribe("t", since="start") as events:
        assert details(await take(events, 1)) == [2]


async def test_events_of_forgotten_authors_are_not_copied_twice(server, hub_on, monkeypatch):
    for bound in ("MAX_AUTHORS", "MAX_SILENT", "AT_ONCE"):
        monkeypatch.setattr(f"broker.protocol.topics.sequence_table.{bound}", 4)
    events = [(f"{number:064x}", 1) for number in range(300)]
    leave(server, "x", events)
    leave(server, "y", [*events, (ANN, 1)])
    async with hub_on(topics={"ring_events": 16}) as hub:
        topic = hub.router.topics.store.topics["t"]
        assert (topic.stored, topic.ring.sequences.newest_evicted_index >= 0) == (len(events) + 1, True)


async def test_an_author_that_comes_from_a_dead_hub_does_not_overtake_what_that_had_stored(server, realm):
    async with (
        spokes(realm[0].ticket, "s") as [spoke],
        spoke.subscribe("t", name="w") as work,
        a_peer(realm[0].ticket) as peer,
    ):
        author = peer.endpoint.node_id
        leave(server, "x", [(author, 1), (author, 2)])
        peer.say("topic.head", {"topic": "t", "author": author, "epoch": EPOCH, "seq": 3, "first": 3, "acked": 2})
        peer.say("t", 3, meta={"author": author, "epoch": EPOCH, "seq": 3})
        assert details(await take(work, 3)) == [1, 2, 3]


async def test_work_for_a_member_that_does_not_read_waits_at_the_dealer(realm):
    a, b = realm
    async with (
        spokes(a.ticket, "p") as [author],
        spokes(b.ticket, "m") as [member],
        member.subscribe("t", name="w", at_once=100) as work,
    ):
        with not_reading(member):
            for number in range(60):
                await author.publish("t", [number, "x" * 300_000], carrier="stream")
            await author.flush()

            def held():
                return sum(len(frame) for frames in b.router.coordinator._unsent.values() for frame in frames)

            await until(lambda: held() > WINDOW_BYTES // 2)
            assert held() < 2 * WINDOW_BYTES
        assert [number for number, _ in details(await take(work, 60))] == list(range(60))


async def test_a_spoke_cannot_speak_as_a_dealer():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.say("hub.dealer", {"text": '["deals", {}]'})
        assert await peer.hears("hub.error", code="ACCESS_DENIED")
