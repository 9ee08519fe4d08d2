"""A fleet whose receivers exchange the pieces of a file."""

from contextlib import AsyncExitStack, asynccontextmanager
from itertools import groupby

import pytest
from prometheus_client import CollectorRegistry

from broker import connect
from broker.protocol.exchange.machine import Exchange
from broker.protocol.exchange.messages import Kind, Packet
from broker.protocol.exchange.peer import Peer
from broker.runtime.tasks import in_background
from tests.rig import FAST, MetricValues, a_hub, until
from tests.spoke.files.rig import STEP, TOPIC, content, pieces, publish

COUNT = 100
DATA = content(1, COUNT * STEP)
CHANGED = DATA[:40_000] + content(2, 10_000) + DATA[45_000:]
NARROW = {"uplink_bytes": 2 * len(DATA)}
"""Keeps the hub from serving everybody before they have connected to each other."""


class Device:
    def __init__(self, spoke, path):
        self.spoke, self.path, self.done, self._registry = spoke, path, 0, CollectorRegistry()
        spoke.export_metrics(self._registry)

    async def follow(self):
        await self.spoke.follow_file(TOPIC, self.path, progress=lambda done, _: setattr(self, "done", done))

    def pieces(self, kind):
        return self._registry.get_sample_value("broker_spoke_file_pieces_total", {"kind": kind})

    def has(self, data):
        return self.path.exists() and self.path.read_bytes() == data

    @property
    def neighbours(self):
        return len(self.spoke.endpoint.overview([]).paths) - self.spoke.connected


class Fleet:
    def __init__(self, hub, directory, stack, sender):
        self.hub, self.directory, self.stack, self.sender, self.devices = hub, directory, stack, sender, []

    async def add(self, has=None, *, ticket=None, secret=None, options=FAST):
        path = self.directory / f"device-{len(self.devices)}"
        if has is not None:
            path.write_bytes(has)
        connecting = connect(ticket or self.hub.ticket, name=path.name, secret=secret, options=options)
        self.devices.append(device := Device(await self.stack.enter_async_context(connecting), path))
        await self.start(device)
        return device

    async def start(self, device):
        device.task = await self.stack.enter_async_context(in_background(device.follow()))

    async def send(self, data, part=slice(None)):
        await publish(self.sender, pieces(data)[part])

    async def until_installed(self, data):
        await until(lambda: all(one.has(data) for one in self.devices))

    async def send_once_linked(self, *linked):
        await self.send(DATA, slice(1))
        await until(lambda: all(one.neighbours for one in linked) and all(one.done for one in self.devices))
        await self.send(DATA, slice(1, None))
        await self.until_installed(DATA)

    def sent(self, kind="file"):
        return MetricValues(self.hub)("file_pieces_total", kind=kind)


@asynccontextmanager
async def a_fleet(directory, **config):
    config = {"data": directory / "data", "topics": NARROW} | config
    async with a_hub(**config) as hub, connect(hub.ticket, options=FAST) as sender, AsyncExitStack() as stack:
        yield Fleet(hub, directory, stack, sender)


@pytest.fixture
def always_paced(monkeypatch):
    """Keep the hub from serving a whole file in the moment before a receiver has its neighbours."""
    monkeypatch.setattr(Peer, "is_starved", False)


def without(runs, held):
    """Return the runs that are left of an offer when some pieces are taken out."""
    parts = [list(part) for run in runs for is_held, part in groupby(run, held.__contains__) if not is_held]
    return tuple(range(part[0], part[-1] + 1) for part in parts)


@pytest.fixture
def withheld(monkeypatch):
    """Return a set of pieces that no receiver gets, while the others go on."""
    held, receive = set(), Exchange.receive

    def filtered(exchange, peer, data, now):
        if (packet := Packet.decode(data)).kind == Kind.OFFER:
            data = packet._replace(runs=without(packet.runs, held)).encode()
        receive(exchange, peer, data, now)

    monkeypatch.setattr(Exchange, "receive", filtered)
    return held
