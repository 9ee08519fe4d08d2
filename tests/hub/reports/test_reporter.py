"""The timing and content of a spoke's reports. The test plays the hub and controls the clock."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import orjson
import pytest

from broker import Spoke, SpokeOptions
from broker.hub.spokes.registrations import CAPABILITIES
from broker.protocol.codec import encode
from broker.protocol.reports.message import MAX_ROWS, SubscriberReport
from broker.protocol.reports.tally import MAX_CHECK_INTERVAL, MAX_REPORT_BURST, QUIET_DELAY
from broker.protocol.ticket import Ticket
from broker.spoke.link.network import BoundTransport
from broker.spoke.reports import reporter
from broker.version import VERSION
from tests.clock import ManualClock
from tests.rig import until
from tests.spoke.link.link_rig import FakeEndpoint

HUB, AUTHOR, EPOCH = "1" * 64, "a" * 64, "0" * 16


class ScriptedHub:
    def __init__(self):
        self.endpoint, self.clock = FakeEndpoint(), ManualClock()
        self.spoke = Spoke(options=SpokeOptions(gossip=False), network=self._bind, clock=self.clock)

    def _bind(self, _secret, _options, _ticket, handler, _swarms):
        self.handler = handler
        return BoundTransport(self.endpoint, lambda: None, self.endpoint.close)

    def send(self, *frames):
        self.handler.frames(1, list(frames))
        self.handler.batch_done(1)

    def events(self, *seqs, topic="t"):
        self.send(*(encode(topic, seq, {"author": AUTHOR, "epoch": EPOCH, "seq": seq}) for seq in seqs))

    def heard(self, type):
        return [message["detail"] for message in map(orjson.loads, self.endpoint.sent) if message["type"] == type]

    def reports(self):
        return [report for report in map(SubscriberReport.read, self.heard("topic.report")) if report.sequences]

    def run(self, seconds):
        for _ in range(round(seconds / 0.01)):
            self.clock.advance(0.01)


@asynccontextmanager
async def a_subscriber(**registration):
    hub = ScriptedHub()
    hub.spoke.start(Ticket(HUB))
    await until(lambda: hub.endpoint.dialled)
    hub.handler.opened(1, HUB, False, hub.endpoint.dialled[0])
    hub.send(encode("hub.register", {"capabilities": CAPABILITIES, "release": VERSION, **registration}))

    def answer():
        hub.send(encode("topic.begin", {"tag": hub.heard("__subscribe")[0]["tag"], "at": [], "mark": ["life", 1]}))

    try:
        asyncio.get_running_loop().call_soon(answer)
        async with hub.spoke.subscribe(">"):
            yield hub
    finally:
        hub.handler.closed(1, 0, "", False)
        await hub.spoke.close(0)


async def test_a_report_follows_a_quiet_moment_and_nothing_follows_without_a_change():
    async with a_subscriber() as hub:
        hub.events(1, 2, 3)
        hub.run(2 * QUIET_DELAY)
        ((row,),) = [report.sequences for report in hub.reports()]
        assert (row.first, row.last, row.lost, row.counts.stream_events) == (1, 3, (), 3)
        sent = len(hub.endpoint.sent)
        hub.events(3)
        hub.run(200)
        assert len(hub.endpoint.sent) == sent


@pytest.mark.parametrize("gap", [0.01, 1.0])
async def test_under_steady_load_there_is_a_report_every_few_seconds(gap):
    async with a_subscriber() as hub:
        for seq in range(1, round(60 / gap) + 1):
            hub.events(seq)
            hub.run(gap)
        assert 60 / max(reporter.INTERVAL) - 2 <= len(hub.reports()) <= 60 / min(reporter.INTERVAL) + MAX_REPORT_BURST
        hub.run(max(reporter.INTERVAL))
        assert sum(row.counts.stream_events for report in hub.reports() for row in report.sequences) == seq


@pytest.mark.parametrize("events", [30, 90, 170])
async def test_a_report_soon_follows_a_long_burst(events):
    async with a_subscriber() as hub:
        for seq in range(1, events + 1):
            hub.events(seq)
            hub.run(0.01)
        hub.run(QUIET_DELAY + MAX_CHECK_INTERVAL)
        assert [row.last for report in hub.reports() for row in report.sequences] == [events]


async def test_while_events_flow_a_large_report_is_sent_in_parts():
    async with a_subscriber() as hub:
        for number in range(200):
            hub.events(1, topic=f"t{number}")
        for seq in range(1, 350):
            hub.events(seq)
            hub.run(0.01)
        assert max(len(report.sequences) for report in hub.reports()) == reporter.PART_SEQUENCES
        assert len({row.topic for report in hub.reports() for row in report.sequences}) == 201


async def test_nothing_beyond_a_gap_is_claimed_until_the_gap_is_repaired_or_lost():
    async with a_subscriber() as hub:
        hub.events(1, 4, 5)
        hub.run(0.5)
        assert hub.reports()[-1].sequences[0].last == 1
        hub.events(2)
        hub.send(encode("topic.lost", {"topic": "t", "author": AUTHOR, "epoch": EPOCH, "from": 3, "to": 3}))
        hub.run(0.5)
        row = hub.reports()[-1].sequences[0]
        assert (row.last, row.lost, row.counts.repaired, row.counts.lost) == (5, ((3, 3),), 1, 1)


async def test_many_sequences_are_spread_over_reports_that_fit_a_frame():
    async with a_subscriber(maxFrameBytes=4096) as hub:
        for number in range(3 * MAX_ROWS):
            hub.events(1, topic=f"t{number}")
        hub.run(10)
        assert len({row.topic for report in hub.reports() for row in report.sequences}) == 3 * MAX_ROWS
        assert max(map(len, hub.endpoint.sent)) <= 4096


async def test_the_backlog_is_bounded_and_the_hub_is_told(monkeypatch):
    monkeypatch.setattr(reporter, "MAX_PENDING", 3)
    async with a_subscriber() as hub:
        for number in range(5):
            hub.events(1, topic=f"t{number}")
        hub.run(1)
        assert [(len(report.sequences), report.skipped) for report in hub.reports()] == [(3, 2)]
