"""A spoke's responses to repair requests, and its handling of valid and invalid repair batches."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from typing import Any

import orjson
import pytest

from broker import Spoke
from broker import _gossip_ext as ext
from broker.spoke.gossip import repairs as repairs_module
from tests.rig import TIMEOUT, until
from tests.spoke.gossip.rig import (
    TOPIC,
    capture_repair_responses,
    exhaust_repair_rate,
    link_of,
    publish,
    reading,
    responder_of,
    swarm_of,
    swarms_of,
    until_gossiped,
)

pytestmark = pytest.mark.timeout(60)

NODE = "a" * 64


class Said:
    """Captures the repair responses that a spoke would send to its hub."""

    def __init__(self, spoke: Spoke) -> None:
        self.frames: list[bytes] = []
        self.lost: list[tuple[int, int]] = []
        capture_repair_responses(spoke, self._send, self._control)

    def _send(self, frames: list[bytes]) -> bool:
        self.frames += frames
        return True

    def _control(self, type: str, detail: Any) -> None:
        assert type == "topic.lost"
        self.lost.append((detail["from"], detail["to"]))

    def messages(self) -> list[dict[str, Any]]:
        return [orjson.loads(frame) for frame in self.frames]


def ask(author: str, epoch: str, a: int, b: int) -> dict[str, Any]:
    return {"topic": TOPIC, "author": author, "epoch": epoch, "from": a, "to": b}


async def test_a_publisher_responds_with_its_events_and_reports_unknown_ones_as_lost() -> None:
    async with swarm_of(2) as (_, (a, b)), reading(b) as rb:
        await publish(a, range(50))
        await rb.expect(range(50))
        epoch, said = rb.events.verdicts[0].epoch, Said(a)
        responder_of(a).on_hub_request(ask(a.node_id, epoch, 10, 14))
        assert [message["meta"]["seq"] for message in said.messages()] == [10, 11, 12, 13, 14]
        assert said.lost == []
        responder_of(a).on_hub_request(ask(a.node_id, epoch, 49, 60))
        assert [message["meta"]["seq"] for message in said.messages()][5:] == [49, 50]
        assert said.lost == [], "what is not published yet is not lost"
        responder_of(a).on_hub_request(ask(a.node_id, "0" * 16, 1, 3))
        assert said.lost == [(1, 3)], "of an epoch that this process knows nothing of"


async def test_a_member_responds_with_valid_signed_batches_and_reports_the_rest_as_lost() -> None:
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c) as rc:
        await publish(a, [*range(30), "x" * 40_000, *range(31, 40)])
        await until(lambda: len(rb.details) == len(rc.details) == 40)
        await until_gossiped(a, b, 40)
        epoch, said = rb.events.verdicts[0].epoch, Said(b)
        responder_of(b).on_hub_request(ask(a.node_id, epoch, 5, 45))
        have: set[int] = set()
        for message in said.messages():
            assert message["type"] == "topic.batch"
            topic, data = message["detail"]["topic"], message["detail"]["data"]
            author, of_epoch, first, frames = ext.open_batch(topic, b64decode(data), swarms_of(b).hubs(TOPIC))
            assert (author, of_epoch) == (a.node_id, epoch)
            have |= {seq for seq, frame in enumerate(frames, first) if isinstance(frame, bytes)}
        assert set(range(5, 41)) - {31} <= have
        assert said.lost == [(31, 31), (41, 45)], "a reference is not the event"


async def test_a_batch_is_chunked_for_a_hub_with_small_frames() -> None:
    async with swarm_of(3) as (_, (a, b, c)), reading(b) as rb, reading(c) as rc:
        await publish(a, [f"{number} {'x' * 300}" for number in range(60)])
        await until(lambda: len(rb.details) == len(rc.details) == 60)
        await until_gossiped(a, b, 60)
        said = Said(b)
        link_of(b).max_frame_bytes = 4_096
        responder_of(b).on_hub_request(ask(a.node_id, rb.events.verdicts[0].epoch, 1, 60))
        assert max(map(len, said.frames)) <= 4_096
        details = [message["detail"] for message in said.messages()]
        assert any(detail.get("more") for detail in details), "else nothing was cut"
        have: set[int] = set()
        whole = ""
        for detail in details:
            whole += detail["data"]
            if not detail.get("more"):
                _, _, first, frames = ext.open_batch(TOPIC, b64decode(whole), swarms_of(b).hubs(TOPIC))
                have |= set(range(first, first + len(frames)))
                whole = ""
        assert have == set(range(1, 61))
        assert not whole


async def test_a_batch_for_a_repair_is_checked_like_one_of_the_swarm() -> None:
    async with swarm_of(2) as (_, (a, b)), reading(b) as rb:
        await publish(a, range(20))
        await rb.expect(range(20))
        await until_gossiped(a, b, 20)
        epoch = rb.events.verdicts[0].epoch
        (batch, *_) = swarms_of(b).batches(TOPIC, a.node_id, epoch, 1, 20, 100_000)
        responder_of(b).on_batch({"topic": TOPIC, "data": b64encode(batch).decode()})
        assert rb.events.verdicts[0].duplicates > 0, "it went the way of all events"
        forged = bytearray(batch)
        forged[-1] ^= 1
        before = rb.events.verdicts[0].duplicates
        for data in (b64encode(forged).decode(), "no base64 !", ""):
            responder_of(b).on_batch({"topic": TOPIC, "data": data})
        assert b.gossip_counts()["bad_batches"] == 3
        assert rb.events.verdicts[0].duplicates == before


async def test_responses_are_bounded_in_size_and_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    async with swarm_of(2) as (_, (a, b)), reading(b) as rb:
        await publish(a, ["x" * 1_000] * 600)
        await until(lambda: len(rb.details) == 600)
        epoch, said = rb.events.verdicts[0].epoch, Said(a)
        responder_of(a).on_hub_request(ask(a.node_id, epoch, 1, 600))
        assert 0 < sum(map(len, said.frames)) <= repairs_module.MAX_RESPONSE_BYTES
        assert said.lost == [], "what did not fit is asked again"
        answered = len(said.frames)
        monkeypatch.setattr(repairs_module, "MAX_BYTES_PER_SECOND", 1)
        exhaust_repair_rate(a)
        responder_of(a).on_hub_request(ask(a.node_id, epoch, 1, 600))
        assert len(said.frames) == answered
        assert a.gossip_counts()["repairs_refused"] == 1


async def test_the_gossip_counters_of_a_spoke_in_a_swarm() -> None:
    from prometheus_client import CollectorRegistry

    async with swarm_of(2) as (_, (a, b)), reading(b) as rb:
        await publish(a, range(25))
        await rb.expect(range(25))
        await until_gossiped(a, b, 25)
        registry = CollectorRegistry()
        b.export_metrics(registry)
        assert registry.get_sample_value("broker_swarms") == 1
        assert registry.get_sample_value("broker_swarm_events_total", {"direction": "in"}) == 25
        assert (registry.get_sample_value("broker_swarm_neighbours") or 0) >= 1
        assert registry.get_sample_value("broker_swarm_bad_batches_total", {"reason": "unreadable"}) == 0
        words = ("complete", "repaired", "lost", "pending", "unknown")
        counts = [registry.get_sample_value("broker_subscription_sequences", {"verdict": word}) for word in words]
        assert sum(count or 0 for count in counts) == 1
        b.subscribe(TOPIC, carrier="stream")
        await until(lambda: b.gossip_counts()["swarms"] == 0)
        assert registry.get_sample_value("broker_swarm_events_total", {"direction": "in"}) == 25, "totals stay"
        await publish(a, range(25, 50))
        await rb.expect(range(50))
        async with asyncio.timeout(TIMEOUT):
            await a.flush()
