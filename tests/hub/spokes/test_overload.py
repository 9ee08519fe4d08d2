"""A hub starts handshakes when it has time for them, and does not blame spokes for its overload."""

import asyncio
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.config import split_address
from broker.hub import hub as hub_module
from broker.protocol.liveness import Liveness
from broker.protocol.overload import Load
from broker.protocol.ticket import Ticket
from broker.runtime.tasks import cancel_and_wait
from tests.groups.rig import stored
from tests.hub.spokes.rig import announce
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, conn_of, details, take, until


@pytest.fixture(autouse=True)
def quick_readings(monkeypatch):
    monkeypatch.setattr("broker.hub.spokes.overload.READING_INTERVAL", 0.05)


@asynccontextmanager
async def never_idle(work):
    async def repeat():
        while True:
            work()
            await asyncio.sleep(0)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        await cancel_and_wait(task)


class Growing:
    """Makes one field of the hubs' load grow by ``step`` at each reading."""

    def __init__(self, monkeypatch, field):
        self.field, self.count, self.step = field, 0, 1
        monkeypatch.setattr(hub_module, "_read_load", self.read)

    def read(self, *_):
        self.count += self.step
        return Load(**{self.field: self.count})


def dial_all(stack, hub, count):
    """Dial a hub from endpoints that send nothing after the handshake."""
    ticket = Ticket.decode(hub.ticket)
    endpoints = [ext.Endpoint.bind(ext.generate_secret(), bind="127.0.0.1:0") for _ in range(count)]
    for one in endpoints:
        stack.callback(one.start_close, 0.1)
        one.dial(1, ticket.node_id, ticket.addrs, timeout=TIMEOUT, hub_link=True)
    return lambda: sum(one.counters()["dialled"] for one in endpoints)


async def a_hub_that_is_never_idle_still_lets_newcomers_in():
    async with a_hub() as hub, never_idle(lambda: None):
        with ExitStack() as stack:
            connected = dial_all(stack, hub, 20)
            await until(lambda: connected() == 20)


async def dials_wait_while_the_hub_has_no_time_and_get_in_afterwards():
    async with a_hub() as hub:
        with ExitStack() as stack:
            async with never_idle(lambda: time.sleep(0.02)):  # as if other processes had the core
                connected = dial_all(stack, hub, 60)
                await until(lambda: MetricValues(hub)("dials_turned_away_total") > 0)
                assert connected() < 60
            await until(lambda: connected() == 60)
        assert MetricValues(hub)("overload_seconds_total") > 0


async def a_full_socket_is_an_overload():
    async with a_hub() as hub:
        assert MetricValues(hub)("overload_seconds_total") == 0
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            for _ in range(30_000):  # the hub shares this thread, and reads nothing meanwhile
                sender.sendto(bytes(1_000), split_address(Ticket.decode(hub.ticket).addrs[0]))
        await until(lambda: MetricValues(hub)("overload_seconds_total") > 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [
        a_hub_that_is_never_idle_still_lets_newcomers_in,
        dials_wait_while_the_hub_has_no_time_and_get_in_afterwards,
        a_full_socket_is_an_overload,
    ],
)
def test_with_the_network_on_the_hubs_thread(check):
    """As in `broker hub`. In this process the network has a thread of its own."""
    program = f"import broker, {__name__} as checks; broker.run(checks.{check.__name__}())"
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[3], timeout=2 * TIMEOUT)


@pytest.mark.slow
async def test_a_silence_counts_only_once_the_overload_is_over(monkeypatch):
    load, silences = Growing(monkeypatch, "dropped"), {}
    monkeypatch.setattr(ext.Endpoint, "silences", lambda _: list(silences.items()))
    monkeypatch.setattr("broker.protocol.overload.MAX_RECOVERY_TIME", 0.3)
    async with a_hub() as hub, a_peer(hub.ticket, name="live"), a_peer(hub.ticket, name="long dead"):
        live, dead = (hub.router.sessions[conn_of(hub, name)] for name in ("live", "long dead"))
        await until(lambda: MetricValues(hub)("overload_seconds_total") > 1)
        silences |= {live.peer: 3.5, dead.peer: 100}
        await until(lambda: dead.liveness is Liveness.ABSENT)
        assert live.liveness is Liveness.RESPONSIVE
        load.step = 0
        await until(lambda: live.liveness is Liveness.SILENT)


@pytest.mark.slow
async def test_no_will_is_published_until_the_spokes_that_were_turned_away_can_be_back(monkeypatch):
    load = Growing(monkeypatch, "turned_away")
    monkeypatch.setattr("broker.protocol.overload.RECONNECT_TIME", 1)
    async with a_hub() as hub, connect(hub.ticket) as spoke, spoke.subscribe("state") as wills:
        await until(lambda: MetricValues(hub)("overload_seconds_total") > 0)
        async with a_peer(hub.ticket, name="door") as door:
            await announce(door, 0)
        await until(lambda: len(hub.router.sessions) == 1)
        readings = load.count
        await until(lambda: load.count > readings + 5)
        assert await stored(hub, "state", "start") == []
        load.step = 0
        assert details(await take(wills, 1)) == ["gone"]
