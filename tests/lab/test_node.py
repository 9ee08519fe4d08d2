"""Testbed nodes that publish on given topics, read them, and share them in a consumer group."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from broker import Spoke
from broker.lab.node import Workload, generate_load
from broker.lab.observer import Progress
from tests.cli.processes import cli
from tests.rig import a_hub, spokes, until


@asynccontextmanager
async def _working(spoke: Spoke, load: Workload) -> AsyncIterator[None]:
    task = asyncio.create_task(generate_load(spoke, load, Progress("node")))
    try:
        yield
        assert not task.done(), task.exception()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_nodes_read_a_broadcast_and_work_through_jobs() -> None:
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "publisher", "reader", "worker") as (publisher, reader, worker),
        _working(publisher, Workload(events=50, calls=0, topics=("lab.broadcast", "lab.jobs"))),
        _working(reader, Workload(events=0, calls=0, subscribe=("lab.broadcast",))),
        _working(worker, Workload(events=0, calls=0, consume=("lab.jobs",))),
    ):
        acknowledged = "broker_name_acknowledged_total"
        await until(lambda: reader.counts()["received"] >= 3)
        await until(lambda: (hub.router.metrics.registry.get_sample_value(acknowledged, {"name": "workers"}) or 0) >= 3)


@pytest.mark.parametrize(("option", "value"), [("--topic", "lab.*"), ("--consume", "lab.>.jobs")])
def test_a_bad_topic_is_refused_before_the_node_waits_for_its_ticket(option: str, value: str) -> None:
    done = cli("lab", "node", "@no-such-file", option, value)
    assert done.returncode == 2
    assert value in done.stderr
