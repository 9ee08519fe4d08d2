"""Without Redis, a hub gets the events that it has missed in the order in which they were published at another hub."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.hub.replication.catch_up import TIMEOUT as REPLAY_TIMEOUT
from broker.hub.replication.linked import LinkedTopics
from broker.protocol.wire import HUB_REPLAY
from tests.hub.gossip.fleet import MEMBERS, PUBLISHER, node
from tests.hub.gossip.rig import EPOCH, event, joined
from tests.hub.replication.rig import FIRST, SECOND, Linked, P, Q
from tests.redis.rig import partitioned
from tests.rig import TIMEOUT, a_hub, details, spokes, take, until


@pytest.mark.slow
@pytest.mark.parametrize(
    ("absence", "topics"),
    [
        ("joins", {"ring_events": 16}),
        ("restarts", {"carriers": {"t": "gossip"}}),
        ("is cut off", {"retention": {"t": False}}),
    ],
)
async def test_a_hub_that_was_away_has_the_order_of_the_publishers_hub(tmp_path, absence, topics):
    async with (
        a_hub(data=tmp_path / "first", topics=topics) as first,
        spokes(first.ticket, "p", "q") as publishers,
        AsyncExitStack() as stack,
    ):
        if absence != "joins":
            second = await stack.enter_async_context(joined(first, tmp_path))
        if absence == "restarts":
            await stack.aclose()
        with partitioned(*([first, second] if absence == "is cut off" else [])):
            for number in range(31):
                await publishers[number % 2].publish("t", [number, "x" * 30_000], confirm=True)
        if absence != "is cut off":
            start = joined(first, tmp_path) if absence == "joins" else a_hub(data=tmp_path / "second")
            second = await stack.enter_async_context(start)
        async with connect(second.ticket) as spoke, spoke.subscribe("t", since="start", carrier="stream") as events:
            assert [number for number, _ in details(await take(events, 31))] == list(range(31))


@pytest.mark.slow
async def test_a_device_keeps_its_file_while_its_hub_catches_up(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO", "broker.spoke")
    source, held = tmp_path / "file", []
    async with a_hub(data=tmp_path / "first") as first, spokes(first.ticket, "p", "q") as [p, q]:

        async def send(sender, text):
            source.write_text(text)
            await sender.send_file("t", source)

        async with joined(first, tmp_path) as second, connect(second.ticket) as device:
            await send(p, "v1")
            await device.receive_file("t", tmp_path / "other", timeout=TIMEOUT)
        await send(q, "v2" * 400_000)
        await send(p, "v3")
        monkeypatch.setattr(LinkedTopics, "on_answer", lambda *arguments: held.append(arguments))
        async with a_hub(data=tmp_path / "second") as second, connect(second.ticket) as device:
            receiving = asyncio.create_task(device.receive_file("t", source, timeout=TIMEOUT))
            await until(lambda: held and (receiving.done() or "catching up" in caplog.text))
            monkeypatch.undo()
            for arguments in held:
                LinkedTopics.on_answer(*arguments)
            assert not (await receiving).changed


@pytest.mark.parametrize("fault", ["dies", "falls silent"])
def test_the_next_hub_replays_only_the_rest_if_the_first_fails(fault):
    hub = Linked()
    hub.offer({P: 2, Q: 1})
    hub.send(FIRST, [event(P, 1)])
    hub.run(5.0, 0.5)
    assert hub.last_step(SECOND) is None
    if fault == "dies":
        hub.disconnect(FIRST)
    hub.run(1.0 if fault == "dies" else REPLAY_TIMEOUT, 0.5)
    wanted = [one["detail"]["spans"] for one in hub.received(SECOND, HUB_REPLAY) if one["detail"]["step"] == "want"]
    assert wanted == [[[P, EPOCH, 2, 2], [Q, EPOCH, 1, 1]]]
    assert not hub.received(FIRST, "topic.repair") + hub.received(SECOND, "topic.repair")


@pytest.mark.parametrize("other", ["has it", "lacks it", "is away"])
def test_a_replay_waits_for_an_event_that_its_hub_no_longer_has(other):
    hub, lost = Linked(), {"topic": "a", "author": P, "epoch": EPOCH, "from": 1, "to": 1}
    hub.offer({P: 2, Q: 1})
    hub.step(FIRST, "page", spans=[[P, EPOCH, 1, 1]])
    hub.send(FIRST, [event(P, 2), event(Q, 1)])
    hub.send_message(FIRST, "topic.lost", **lost)
    assert [one["detail"] for one in hub.received(SECOND, "topic.repair", "topic.lost")] == [lost, lost]
    if other == "has it":
        hub.send(SECOND, [event(P, 1)])
    elif other == "lacks it":
        hub.send_message(SECOND, "topic.lost", **lost)
    else:
        hub.disconnect(SECOND)
        hub.run(REPLAY_TIMEOUT, 0.5)
    hub.run(1.0, 0.5)
    assert hub.origins() == [(P, 1), (P, 2), (Q, 1)][other != "has it" :]


def test_a_waiting_page_is_fetched_again_if_its_link_breaks():
    hub = Linked()
    hub.offer({P: 2, Q: 1})
    hub.step(FIRST, "page", spans=[[P, EPOCH, 1, 1]])
    hub.send(FIRST, [event(P, 2), event(Q, 1)])
    hub.disconnect(FIRST)
    hub.run(0.1)
    assert hub.last_step(SECOND)["spans"] == [[P, EPOCH, 1, 2], [Q, EPOCH, 1, 1]]


def test_an_event_that_retention_has_removed_is_not_appended_when_its_publisher_resends_it():
    hub, moved = Linked(), node(PUBLISHER)
    hub.offer({moved: 1, Q: 1})
    hub.step(FIRST, "page", spans=[[moved, EPOCH, 1, 1]])
    hub.send(FIRST, [event(Q, 1)])
    for other in (FIRST, SECOND):
        hub.send_message(other, "topic.lost", topic="a", author=moved, epoch=EPOCH, **{"from": 1, "to": 1})
    hub.run(0.1)
    hub.publish()
    assert hub.received(PUBLISHER, "topic.ack")[-1]["detail"]["seq"] == 1
    hub.publish()
    assert hub.origins() == [(Q, 1), (moved, 2)]


def test_the_rest_of_a_replay_that_was_given_up_is_fetched_at_the_next_offer():
    hub = Linked()
    hub.offer({P: 2, Q: 1})
    hub.send(FIRST, [event(P, 1)])
    hub.run(4 * REPLAY_TIMEOUT, 1.0)
    assert hub.received(MEMBERS[0], "topic.lost")
    hub.offer({P: 2, Q: 1})
    assert hub.last_step(FIRST)["spans"] == [[P, EPOCH, 2, 2], [Q, EPOCH, 1, 1]]
    hub.send(FIRST, [event(Q, 1), event(P, 2)])
    assert hub.origins() == [(P, 1), (Q, 1), (P, 2)]


def test_neither_gossip_nor_an_early_repair_overtakes_a_replay():
    hub = Linked(topics={"carriers": {"a": "gossip"}})
    hub.send_message(FIRST, "topic.head", topic="a", author=Q, epoch=EPOCH, seq=1)
    hub.run(2.0, 0.5)
    assert not hub.received(FIRST, "topic.repair")
    hub.offer({P: 1})
    hub.router.swarms.gossiped(hub.swarm.id, Q, EPOCH, 1, [event(Q, 1)])
    hub.send(FIRST, [event(P, 1), event(Q, 1)])
    assert hub.origins() == [(P, 1), (Q, 1)]


def test_the_gap_of_a_publisher_that_has_moved_here_waits_for_a_replay_until_it_publishes():
    hub, moved = Linked(), node(PUBLISHER)
    hub.offer({moved: 1, Q: 1})
    hub.send_message(PUBLISHER, "topic.head", topic="a", epoch=EPOCH, seq=1, first=2, acked=1)
    hub.run(5.0, 0.5)
    assert not any(hub.received(peer, "topic.repair") for peer in (PUBLISHER, FIRST, SECOND))
    hub.send(PUBLISHER, [event(moved, 2)])
    hub.run(2.5, 0.5)
    assert any(hub.received(peer, "topic.repair") for peer in (PUBLISHER, FIRST, SECOND))


@pytest.mark.parametrize("room", [1_000, 0])
def test_after_a_full_link_new_events_follow_the_replay_of_what_is_retained(room, monkeypatch):
    monkeypatch.setattr("broker.hub.replication.link_replay.MAX_WITHHELD_BYTES", room)
    hub, p, q = Linked(topics={"ring_events": 16}), node(PUBLISHER), node(PUBLISHER + 1)
    hub.connect(PUBLISHER + 1)
    hub.endpoint.full.add(FIRST)
    for turn in range(16):
        hub.publish(conn=PUBLISHER + turn % 2)
    hub.drain(FIRST)
    hub.publish()
    published = [(p, 9), (q, 8)]
    for _ in range(4):
        if (step := hub.last_step(FIRST))["step"] == "page":
            assert step["spans"] == [[p, EPOCH, 1, 1]]
        had = dict(hub.origins(FIRST))
        spans = [[one, EPOCH, had.get(one, 0) + 1, last] for one, last in published if had.get(one, 0) < last]
        hub.step(FIRST, "want", step["id"], spans=spans if step["step"] == "offer" else [])
    assert list(dict.fromkeys(hub.origins(FIRST))) == hub.origins()[1:]
    assert hub.last_step(FIRST)["step"] == "end"


def test_a_hub_that_offers_and_never_reads_is_disconnected(monkeypatch):
    monkeypatch.setattr("broker.hub.replication.catch_up.MAX_ANSWER_BYTES", 2_000)
    hub = Linked()
    monkeypatch.setattr(hub.router.sessions, "is_congested", lambda peer, _: peer == FIRST)
    for id in range(100):
        hub.step(FIRST, "offer", id)
        hub.step(SECOND, "offer", id)
    assert [one.peer for one in hub.router.sessions.hubs() if not one.closing] == [SECOND]
