"""The metrics and the log of the testbed's observer."""

from __future__ import annotations

import asyncio

from prometheus_client import CollectorRegistry

from broker.lab.observer import VerdictCollector, log_incomplete
from tests.hub.gossip.rig import EPOCH, event
from tests.lab.rig import limit_tracked_sequences
from tests.rig import a_hub, a_peer, spokes, take, until


async def test_totals_do_not_decrease_when_sequences_are_evicted() -> None:
    """Prometheus would treat a decrease as a counter reset, and count the remainder twice."""
    async with a_hub() as hub, spokes(hub.ticket, "observer", "node") as (observer, node):
        events = observer.subscribe("lab.>")
        limit_tracked_sequences(events, 2)
        registry = CollectorRegistry()
        registry.register(VerdictCollector(events))
        async with events:
            await observer.call("hub.topics")
            for number in range(6):
                await node.publish(f"lab.{number}", number)
            await take(events, 6)
            assert len(events.verdicts) <= 2
            assert registry.get_sample_value("broker_observer_events_received_total") == 6


async def test_the_log_names_each_incomplete_sequence_once(caplog) -> None:
    def lines() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name == "broker.lab"]

    async with a_hub() as hub, spokes(hub.ticket, "observer") as (observer,), a_peer(hub.ticket) as node:
        async with observer.subscribe("lab.>") as events:
            logger = asyncio.create_task(log_incomplete(events, interval=0.01))
            await events.settle()
            node.send_frames(event(publisher := node.endpoint.node_id, 1, topic="lab.whole"))
            for count, topic in enumerate(("lab.first", "lab.second"), 1):
                node.send_frames(*(event(publisher, seq, topic=topic) for seq in (1, 3)))
                await until(lambda count=count: sum("lost" in line for line in lines()) >= count)
            logger.cancel()
        assert [line for line in lines() if "pending" not in line] == [
            f"{topic} from {publisher} (epoch {EPOCH}) is lost([2,2])" for topic in ("lab.first", "lab.second")
        ]
