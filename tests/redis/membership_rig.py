"""Hubs that find each other through Redis, and what each knows of the others."""

import asyncio
import logging
import secrets
from contextlib import AsyncExitStack

import pytest

from broker import connect
from broker.hub.cluster.secret import ClusterSecret
from broker.protocol.ticket import Ticket
from tests.rig import FAST, TIMEOUT, a_hub, until

SECRET = secrets.token_hex(32)
DERIVED = ClusterSecret(bytes.fromhex(SECRET))
ADMIN = DERIVED.admin_key()


class Hubs:
    """Starts and stops hubs in this process. By default they have the same config and no data directory."""

    def __init__(self, server):
        self._server, self.running = server, {}

    async def start(self, **config):
        stack = AsyncExitStack()
        config = {"store": {"engine": self._server.url}, "cluster": {"secret": SECRET}} | config
        hub = await stack.enter_async_context(a_hub(**config))
        self.running[hub] = stack
        return hub

    async def cluster(self, count, **config):
        hubs = await asyncio.gather(*(self.start(**config) for _ in range(count)))
        await linked(*hubs)
        return hubs

    async def stop(self, *hubs):
        await asyncio.gather(*(self.running.pop(hub).aclose() for hub in hubs))


@pytest.fixture
async def hubs(server, caplog):
    caplog.set_level(logging.DEBUG, "broker")
    yield (hubs := Hubs(server))
    await hubs.stop(*hubs.running)
    records = caplog.get_records("call")
    assert not any(SECRET in one.getMessage() or one.exc_info for one in records)


def others(hub):
    return {one.node_id for one in Ticket.decode(hub.ticket).others}


def peer_series(hub):
    samples = (sample for family in hub.router.links.status.collect() for sample in family.samples)
    return [sample.value for sample in samples if sample.name == "broker_cluster_peer_up"]


async def linked(*hubs):
    ids = {hub.node_id for hub in hubs}
    await until(lambda: all(others(hub) == ids - {hub.node_id} and all(peer_series(hub)) for hub in hubs), 2 * TIMEOUT)


def at(hub, secret=None, invite=None, timeout=TIMEOUT):
    """Connect to exactly this hub."""
    ticket = Ticket(hub.node_id, Ticket.decode(hub.ticket).addrs, secret=invite)
    return connect(ticket.encode(), secret=secret, options=FAST, timeout=timeout)


async def ask(hub, operation, input=None, secret=ADMIN):
    async with at(hub, secret) as admin:
        return await admin.call(operation, input)
