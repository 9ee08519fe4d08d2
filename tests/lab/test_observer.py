"""The metrics of the testbed's observer."""

from __future__ import annotations

from prometheus_client import CollectorRegistry

from broker.lab.observer import VerdictCollector
from tests.lab.rig import limit_tracked_sequences
from tests.rig import a_hub, spokes, take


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
