"""Subscribers, and the receipts that a hub has for them."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

from broker.protocol.reports.message import REPORTS
from broker.protocol.ticket import Ticket
from tests.rig import TIMEOUT

TOPIC = "fleet.config"


def statuses(receipts):
    return {one.name: one.status for one in receipts.subscribers}


async def until_statuses(spoke, topic, **wanted):
    """Wait until the receipts of a topic's newest file or event list exactly these subscribers."""
    deadline = time.monotonic() + TIMEOUT
    while (found := statuses(await spoke.receipts(topic))) != wanted:
        assert time.monotonic() < deadline, found
        await asyncio.sleep(0.01)


def has_stopped_receiving(spoke):
    return all(one._ended for one in spoke._runtime.subscriptions.matching(TOPIC))


def pinned(hub):
    """Return a ticket that names no other hub of the cluster."""
    return replace(Ticket.decode(hub.ticket), others=()).encode()


async def subscribed(stack, spoke, pattern=TOPIC, **options):
    events = await stack.enter_async_context(spoke.subscribe(pattern, **options))
    await events.settle()
    return events


async def raw_subscriber(peer, pattern=TOPIC, capabilities=(REPORTS,)):
    peer.send("hub.register", {"name": "raw", "capabilities": list(capabilities)})
    peer.send("__subscribe", {"topics": [pattern]})
    await barrier(peer)


async def barrier(peer):
    peer.send("hub.ping", {})
    await peer.receive("hub.pong")


def row(author, event, topic=TOPIC, counts=(0,) * 7, latency=()):
    return [topic, author, event.epoch, 1, event.seq, [], counts, latency]
