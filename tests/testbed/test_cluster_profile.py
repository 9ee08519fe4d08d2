"""The Compose profile `cluster` grows, shrinks and loses a hub while clients work through nginx."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest

from broker import Spoke, connect
from grafana.boards import BOARDS, fill
from tests import rig
from tests.ports import free_port
from tests.testbed.testbed import BUILD_TIMEOUT, TIMEOUT, Testbed, built_images, run, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(BUILD_TIMEOUT), pytest.mark.extended]

PROFILE = "--profile", "cluster"
HUBS = 'job="cluster-hub"'
MAX_DIALS = 60
"""Connections through nginx after which one of three hubs is missed with a probability of 1e-10."""


@pytest.fixture
def testbed() -> Iterator[Testbed]:
    images = built_images()
    bed = Testbed(f"brokercluster{os.getpid()}")
    bed.env |= {**images, "CLUSTER_PORT": str(free_port()), "CLUSTER_HUBS": "2", "CLUSTER_SPOKES": "2"}
    try:
        bed.compose(*PROFILE, "up", "-d", "--no-build", "cluster-spoke", "cluster-observer", "prometheus")
        yield bed
    finally:
        bed.compose(*PROFILE, "down", "--volumes", "--remove-orphans", "--timeout", "0")


def describe(bed: Testbed) -> str:
    members = [(one["instance"], one["state"], count) for one, count in bed.query("broker_cluster_members > 0")]
    logs = bed.compose(*PROFILE, "logs", "--no-color", "--tail", "10", "cluster-hub", "prometheus")
    return f"{members}\n{bed.diagnose()}\n{logs}"


def scale(bed: Testbed, hubs: int) -> None:
    """Change the number of hubs, and wait until Prometheus scrapes exactly those and each is connected to all."""
    bed.compose(*PROFILE, "up", "-d", "--no-deps", "--scale", f"cluster-hub={hubs}", "cluster-hub")
    whole = f'count(broker_cluster_members{{state="connected"}} == {hubs}) == count(up{{{HUBS}}})'
    until(lambda: bed.value(whole) == hubs, lambda: f"a cluster of {hubs}: {describe(bed)}")


def wait_for_traffic(bed: Testbed) -> None:
    """Wait until new events of the nodes reach the observer, and new calls succeed."""
    for counter in ("broker_observer_events_received_total", 'broker_calls_total{code="OK"}'):
        until(lambda one=counter: bed.value(f"sum(increase({one}[6s]))") > 2, counter)
    until(lambda: bed.value("sum(broker_spoke_connected)") == 3, "the nodes and the observer are connected")


def alerts(bed: Testbed, state: str = "firing") -> dict[str, set[str]]:
    """Return the instances for which each alert about the cluster's members has ever had this state."""
    names = "HubDown|PeerHub.*|HubWithoutLease"
    found: dict[str, set[str]] = {}
    for labels, _ in bed.query(f'max_over_time(ALERTS{{{HUBS},alertname=~"{names}",alertstate="{state}"}}[1h])'):
        found.setdefault(labels["alertname"], set()).add(labels["instance"])
    return found


def shrink(bed: Testbed) -> None:
    until(lambda: bed.value(f"min(broker:target:expected{{{HUBS}}})") == 3, "the rules expect three hubs")
    scale(bed, 2)
    until(lambda: bed.value(f"count(broker:target:down{{{HUBS}}})") == 2, "the rules have forgotten the stopped hub")
    assert bed.value('min(broker_cluster_departures_total{reason="stopped"})') == 1
    wait_for_traffic(bed)
    assert alerts(bed) == {}


def kill(bed: Testbed) -> None:
    instance = f"{bed.address('cluster-hub')}:9464"
    (survivor,) = {labels["instance"] for labels, _ in bed.query(f"up{{{HUBS}}}")} - {instance}
    run("docker", "kill", bed.container("cluster-hub"))
    until(lambda: alerts(bed).keys() >= {"HubDown", "PeerHubLost"}, "the alerts fire")
    assert alerts(bed) == {"HubDown": {instance}, "PeerHubLost": {survivor}}
    assert bed.value('broker_cluster_members{state="lost"}') == 1
    assert bed.query('ALERTS{alertname="PeerHubUnreachable"}'), "it fires if this lasts"
    wait_for_traffic(bed)


def wait_for_panels(bed: Testbed) -> None:
    panels = [one for board in BOARDS for one in board.panels if one.profile == "cluster"]
    assert panels
    for query in (query for panel in panels for query in panel.queries.values()):
        until(lambda one=query: bed.query(fill(one)), query)


class Ledger:
    """One client at each hub. All publish numbered events, and all must receive every one of them."""

    def __init__(self) -> None:
        self.clients: dict[str, Spoke] = {}
        self.published = 0
        self.received: list[list[int]] = []

    async def connect(self, stack: AsyncExitStack, url: str, hubs: int) -> None:
        for _ in range(MAX_DIALS):
            client = await stack.enter_async_context(connect(url, timeout=TIMEOUT))
            if self.clients.setdefault(client.hub_node_id, client) is not client:
                await client.close()
            elif len(self.clients) == hubs:
                break
        assert len(self.clients) == hubs, "nginx must reach every hub"
        for client in self.clients.values():
            events = await stack.enter_async_context(client.subscribe("ledger"))
            stack.callback(asyncio.create_task(self._read(events)).cancel)

    async def _read(self, events) -> None:
        self.received.append(numbers := [])
        async for event in events:
            numbers.append(event.detail)  # noqa: PERF401 - the list is read while it grows

    async def during(self, step, *arguments) -> None:
        """Publish while a blocking step runs. Then check that everything has arrived, and that calls work."""
        running = asyncio.create_task(asyncio.to_thread(step, *arguments))
        while not running.done():
            for client in self.clients.values():
                await client.publish("ledger", self.published)
                self.published += 1
            await asyncio.wait([running], timeout=0.2)
        running.result()
        await rig.until(lambda: all(len(one) >= self.published for one in self.received), TIMEOUT)
        assert all(sorted(one) == list(range(self.published)) for one in self.received)
        for client in self.clients.values():
            await client.flush(TIMEOUT)
            assert await client.call("host.load", timeout=TIMEOUT)


async def test_the_cluster_grows_shrinks_and_survives_a_killed_hub(testbed: Testbed) -> None:
    await asyncio.to_thread(scale, testbed, 3)
    async with AsyncExitStack() as stack:
        await (ledger := Ledger()).connect(stack, f"ws://127.0.0.1:{testbed.env['CLUSTER_PORT']}/ws", 3)
        for step in (wait_for_panels, shrink, kill):
            await ledger.during(step, testbed)
    assert testbed.value("broker_observer_events_lost_total") == 0
