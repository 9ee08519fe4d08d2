"""Without Redis, a hub that catches up serves no value that is outdated at the hub from which it has it."""

import asyncio
from collections import Counter

import pytest

from broker import connect
from broker.hub.ordering.ingress import OrderedIngress
from broker.hub.store.timeline import Timeline
from tests.hub.gossip.fleet import PUBLISHER, node
from tests.hub.gossip.rig import EPOCH, event, joined
from tests.hub.replication.rig import FIRST, Linked, P, Q
from tests.rig import TIMEOUT, a_hub, spokes, until


async def caught_up(hub):
    await until(lambda: "t" in hub.router.topics.by_name and not hub.router.swarms.is_behind("t"))


async def read(hub, since="last", **options):
    """Return the payloads that a new subscription to "t" starts with, and its verdict."""
    async with connect(hub.ticket) as spoke, spoke.subscribe("t", since=since, **options) as events:
        verdict = str(await events.settle(timeout=TIMEOUT))
        return [(await anext(events)).detail for _ in range(events.queued)], verdict


@pytest.mark.slow
async def test_a_value_that_an_expired_event_has_replaced_is_not_the_last(tmp_path):
    async with a_hub(data=tmp_path / "first") as first, spokes(first.ticket, "p", "q") as [p, q]:
        await p.publish("t", "old", confirm=True)
        await q.publish("t", "new", ttl=0.001, confirm=True)
        async with joined(first, tmp_path) as second:
            await caught_up(second)
            assert await read(second) == await read(first) == ([], "complete")
    async with a_hub(data=tmp_path / "second") as second, connect(second.ticket) as spoke:
        assert (await read(second))[0] == (await read(second, carrier="log"))[0] == []
        assert (await read(second, "start"))[0] == ["old"]
        await spoke.publish("t", "newest", confirm=True)
        assert (await read(second))[0] == ["newest"]


@pytest.mark.parametrize(
    ("case", "expected"),
    [("expired", []), ("replaced there", []), ("still missing", [(P, 1)]), ("published here", [(node(PUBLISHER), 1)])],
)
def test_only_a_value_that_the_other_hub_has_seen_replaced_is_withdrawn(case, expected):
    hub, old, new = Linked(), [P, EPOCH, 1], [Q, EPOCH, 1]
    hub.offer({P: 1, Q: 1})
    hub.step(FIRST, "page", expired=[] if case == "still missing" else [[*new, 1]])
    hub.send(FIRST, [event(P, 1)])
    if case == "published here":
        hub.publish()
    if case == "replaced there":
        hub.step(FIRST, "end", had=[old], last=old, value="replaced")
    else:
        hub.step(FIRST, "end", had=[old], last=new, more=True)
        hub.step(FIRST, "end", had=[new], last=new)
    hub.connect(late := PUBLISHER + 1)
    hub.subscribe(late, since="last")
    hub.run(0.1)
    assert hub.origins(late) == expected


@pytest.mark.slow
@pytest.mark.parametrize("banned", ["older", "newer"])
async def test_a_ban_brings_back_no_older_file_and_delays_no_newer_one(tmp_path, banned):
    async with a_hub(data=tmp_path / "first") as first:
        for version in ("older", "newer"):
            (tmp_path / "file").write_text(version)
            async with connect(first.ticket) as sender:
                await sender.send_file("t", tmp_path / "file")
                node_id = sender.node_id
            if version == banned:
                first.router.admission.ban(node_id)
        async with joined(first, tmp_path) as second, connect(second.ticket) as device:
            await caught_up(second)
            assert await read(second, None) == ([], "complete")
            if banned == "older":
                assert await read(second) == await read(first)
                assert not (await device.receive_file("t", tmp_path / "file", timeout=TIMEOUT)).changed
            else:
                assert await read(second) == ([], "lost([1, 1])")
                assert not (await device.call("hub.files", {"topic": "t"}))["transfers"]


@pytest.mark.slow
async def test_a_ttl_does_not_start_again_at_a_hub_that_catches_up(tmp_path, monkeypatch):
    ages, now = Counter(), Timeline.__call__
    monkeypatch.setattr(Timeline, "__call__", lambda self: now(self) + ages[self])

    def age(hub, seconds):
        ages[hub.router.swarms.context.store.now] += seconds

    async def expiries(hub):
        store, rows = hub.router.swarms.context.store, asyncio.get_running_loop().create_future()
        store.when_stored(lambda: store.query(lambda reader: reader.oldest("t", 0, 10), rows.set_result))
        return [row.expires - store.now() for row in await rows for _ in range(row.events)]

    async with a_hub(data=tmp_path / "first") as first, connect(first.ticket) as spoke:
        for number in range(2):
            await spoke.publish("t", number, ttl=3_600, confirm=True)
            age(first, 1_000)
        async with joined(first, tmp_path) as second:
            await caught_up(second)
            assert await expiries(second) == pytest.approx([1_600, 2_600], abs=100)
            age(second, 2_700)
            assert await read(second) == ([], "complete")


@pytest.mark.slow
async def test_a_live_subscriber_does_not_lose_what_was_removed_before_it_began(tmp_path, monkeypatch):
    monkeypatch.setattr(OrderedIngress, "request_from_all", lambda *_: asked.set())  # as if a third hub were away
    asked, topics = asyncio.Event(), {"ring_events": 16, "retention": {"t": False}}
    async with a_hub(data=tmp_path / "first", topics=topics) as first, connect(first.ticket) as publisher:
        for number in range(18):
            await publisher.publish("t", number, confirm=True)
        async with joined(first, tmp_path) as second, spokes(second.ticket, "p", "q") as [p, q]:
            await until(asked.is_set)
            async with p.subscribe("t") as live, q.subscribe("t", since="start") as replay:
                await live.wait_registered()
                monkeypatch.undo()
                assert (await live.settle(TIMEOUT)).startswith(("complete", "repaired"))
                assert await replay.settle(TIMEOUT) == "lost([1, 2])"
