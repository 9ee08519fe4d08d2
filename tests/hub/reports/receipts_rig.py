"""Subscribers, and the receipts that a hub has for them."""

from __future__ import annotations

from broker.protocol.reports.message import REPORTS

TOPIC = "fleet.config"


def statuses(receipts):
    return {one.name: one.status for one in receipts.subscribers}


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
