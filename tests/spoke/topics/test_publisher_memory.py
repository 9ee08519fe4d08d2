"""A publisher's memory is bounded over all its topics, and what it no longer retains is reported as lost."""

from __future__ import annotations

import asyncio

import pytest

from broker.errors import CallTimeout
from broker.protocol.topics.publication import Publication
from broker.protocol.topics.retained import RetentionBudget
from broker.spoke.topics import send_buffer
from tests.rig import TIMEOUT, a_hub, spokes, until
from tests.spoke.topics.rig import retained_bytes

KB = "x" * 1000


@pytest.mark.parametrize(("durable", "budget"), [(False, 200_000), (True, 50_000)])
async def test_retention_has_one_budget_which_is_smaller_for_durable_topics(monkeypatch, tmp_path, durable, budget):
    monkeypatch.setattr(send_buffer, "MAX_RETAINED_BYTES", 200_000)
    monkeypatch.setattr(send_buffer, "MAX_RETAINED_DURABLE_BYTES", 50_000)
    async with a_hub(data=tmp_path if durable else None) as hub, spokes(hub.ticket, "pub") as (pub,):
        epochs = {}
        for number in range(600):
            topic = f"t.{number % 20}"
            epochs[topic] = (await pub.publish(topic, KB)).epoch
        await pub.flush()
        assert budget / 2 < retained_bytes(pub, epochs) <= budget


def test_a_flood_does_not_displace_the_events_of_quiet_topics():
    budget = RetentionBudget(20_000)
    quiet, flood = (Publication(topic, "author", "0" * 16) for topic in ("quiet", "flood"))
    for publication in (quiet, *[flood] * 100):
        publication.publish(KB)
        publication.ack(publication.next_seq - 1)
        budget.update(publication)
    assert quiet.retained == 1
    assert 10_000 < quiet.retained_bytes + flood.retained_bytes <= 20_000


@pytest.mark.parametrize("budget", [0, 5_000])
async def test_events_that_neither_hub_nor_publisher_has_are_reported_as_lost(monkeypatch, tmp_path, budget):
    monkeypatch.setattr(send_buffer, "MAX_RETAINED_BYTES", budget)
    file = tmp_path / "hub.ticket"
    first = await (running := a_hub()).__aenter__()
    file.write_text(first.ticket)
    async with spokes(f"@{file}", "pub") as (pub,):
        async with spokes(first.ticket, "sub") as (sub,), sub.subscribe("t") as events:
            await events.settle()
            await pub.publish("t", KB)
            await anext(events)
            positions = events.positions()
        for _ in range(19):
            await pub.publish("t", KB)
        await pub.flush()
        async with a_hub() as second:
            file.write_text(second.ticket)
            await running.__aexit__(None, None, None)
            await until(lambda: pub.connected and pub.hub_node_id == second.node_id)
            await pub.call("hub.topics")
            async with spokes(second.ticket, "sub") as (sub,), sub.subscribe("t", since=positions) as events:
                if budget:
                    assert await events.settle(TIMEOUT) == "lost([2, 17])"
                else:  # no later event shows the hub that these will not come; the subscriber gives up after 31 s
                    await until(lambda: any(one.missing for one in events.verdicts))
                    assert (events.verdict, events.verdicts[0].missing) == ("pending", ((2, 20),))


async def test_unacknowledged_events_have_one_bound_over_all_topics(monkeypatch):
    monkeypatch.setattr(send_buffer, "MAX_UNACKED_BYTES", 10_000)
    async with a_hub() as hub, spokes(hub.ticket, "pub") as (pub,):
        hub.router.endpoint.admit(open=False, allow=[], deny=[])
        await until(lambda: not pub.connected)
        for number in range(9):
            await pub.publish(f"t.{number}", KB)
        with pytest.raises(CallTimeout, match="9 events wait for the hub's acknowledgement"):
            await pub.publish("t.0", KB, timeout=0)
        waiting = asyncio.create_task(pub.publish("t.0", KB))
        hub.router.endpoint.admit(open=True, allow=[], deny=[])
        assert (await waiting).seq == 2
        await pub.flush()


async def test_flushes_that_give_up_behind_a_stuck_topic_keep_no_evicted_buffers():
    def publish(topic):
        box = boxes.get(topic) or boxes.add(Publication(topic, "author", "0" * 16))
        boxes.on_published(box, box.publication.next_seq, len(box.publication.publish(0)))
        return box

    boxes = send_buffer.SendBuffers()
    stuck = publish("stuck")
    for number in range(20):
        first = boxes.flushes.begin()
        box = publish(f"t.{number}")
        boxes.flushes.abandon(first)
        second = boxes.flushes.begin()
        box.publication.ack(1)
        boxes.refresh(box)
        boxes.remove(box.publication.topic)
        boxes.flushes.abandon(second)
    assert list(boxes.flushes.unclaimed) == [stuck]
