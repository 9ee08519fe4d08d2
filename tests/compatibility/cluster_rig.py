"""A cluster of the last release, and clients that use one of its hubs."""

import signal
from dataclasses import replace

from broker import connect, keys
from broker.protocol.ticket import Ticket
from tests.faults.hub_process import hub_process
from tests.rig import TIMEOUT, details, take


def only(ticket):
    return replace(Ticket.decode(ticket), others=()).encode()


async def invite(ready, data):
    async with connect(ready["ticket"], secret=keys.load(keys.admin_key_path(data))) as admin:
        return (await admin.call("hub.invite", {"scopes": ["realm"]}))["ticket"]


async def publish(ticket, value):
    async with connect(only(ticket)) as spoke:
        await spoke.publish("t", value, confirm=True)


async def read(ticket, count, since="start"):
    """Return the events, the verdict and the positions of a subscription."""
    async with connect(only(ticket)) as spoke, spoke.subscribe("t", since=since) as events:
        got = details(await take(events, count))
        verdict = await events.settle(TIMEOUT)
        assert not events.queued
        return got, verdict, events.positions()


async def stop(process):
    process.send_signal(signal.SIGTERM)
    await process.wait()


async def run_old_members(release, tmp_path):
    """Run and stop a cluster without Redis, in which only b has the third event. Return what its users have kept."""
    async with hub_process(tmp_path / "a", env=release) as (a, first):
        join = await invite(first, tmp_path / "a")
        async with hub_process(tmp_path / "b", env=release, join=join) as (b, second):
            await publish(first["ticket"], 1)
            await read(second["ticket"], 1)
            await publish(second["ticket"], 2)
            *_, positions = await read(first["ticket"], 2)
            await stop(a)
            await publish(second["ticket"], "only at b")
            await stop(b)
    return first, second, join, positions
