"""Receipts and coverage of a topic's newest file or event, and whom they list."""

import asyncio
import errno
import os
from contextlib import AsyncExitStack, nullcontext

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.errors import AccessDenied, FileError
from broker.protocol import files
from broker.runtime.tasks import in_background
from tests.hub.cluster.rig import two_hubs
from tests.hub.reports.receipts_rig import statuses, subscribed
from tests.hub.reports.rig import TOPIC, counts, devices, reaches  # noqa: F401 - devices is a fixture
from tests.rig import TIMEOUT, MetricValues, a_hub, spokes, until
from tests.spoke.files.rig import TOPIC as FILES
from tests.spoke.files.rig import (
    Installer,
    content,
    pieces,
    publish,
    rig,  # noqa: F401 - rig is a fixture
)

# ruff: noqa: F811


async def visit(hub, **identity):
    """Subscribe, and close normally."""
    async with connect(hub.ticket, **identity) as spoke, spoke.subscribe(TOPIC) as events:
        await events.settle()
        node_id = spoke.node_id
    await until(lambda: node_id not in hub.router.sessions.by_node)


async def test_anybody_who_may_publish_asks_for_the_newest_event():
    key = ext.generate_secret()
    scopes = {"writer": {"publish": [TOPIC]}, "reader": {"subscribe": [">"]}}
    access = {"scopes": scopes, "nodes": {ext.node_id(key): ["reader"]}, "default": ["writer"]}
    async with (
        a_hub(access=access) as hub,
        spokes(hub.ticket, "pub", "asks") as (pub, asks),
        connect(hub.ticket, name="a", secret=key) as a,
        a.subscribe(TOPIC) as events,
    ):
        await events.settle()
        empty = await asks.receipts(TOPIC)
        assert (empty.newest, empty.complete) == (None, False)
        waiting = asyncio.create_task(asks.receipts(TOPIC, timeout=TIMEOUT))
        event = await pub.publish(TOPIC, 1)
        assert (await waiting).complete
        assert (await waiting).newest == files.Newest(pub.node_id, event.epoch, 1, 1)
        with pytest.raises(AccessDenied):
            await a.receipts(TOPIC)


@pytest.mark.slow
async def test_a_subscriber_that_is_off_keeps_its_receipt_over_a_restart(tmp_path, devices):
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as pub:
        await devices.start(hub, "has", "lacks")
        await devices.kill(hub, "lacks")
        await pub.publish(TOPIC, 1)
        await reaches(hub, received=1, offline=1)
        await devices.stop()
    async with a_hub(data=tmp_path) as hub, connect(hub.ticket) as asks:
        assert statuses(await asks.receipts(TOPIC)) == {"has": "received", "lacks": "offline"}


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_subscribers_that_cannot_return_are_left_out_and_counted(is_cluster, devices, tmp_path):
    async with AsyncExitStack() as stack:
        hubs = await stack.enter_async_context(two_hubs(tmp_path) if is_cluster else a_hub())
        hub, other = hubs if is_cluster else (hubs, hubs)
        await devices.start(other, "twin", has_key=False)
        for name in (None, "broker sub", "worker", "twin", "named"):
            await visit(hub, name=name)
        await visit(hub, name="broker sub", secret=ext.generate_secret())
        await devices.start(hub, "broker receive", has_key=False)
        await devices.kill(hub, "broker receive")
        await devices.start(other, "worker", has_key=False)
        pub = await stack.enter_async_context(connect(other.ticket))
        event = await pub.publish(TOPIC, 1)
        connected = await pub.receipts(TOPIC, event, timeout=TIMEOUT, max_offline=0)
        assert (connected.complete, connected.left_out) == (True, {"closed": 3, "offline": 4})
        asks = await stack.enter_async_context(connect(hub.ticket))
        everybody = await asks.receipts(TOPIC)
        assert sorted(one.name for one in everybody.missing) == ["broker receive", "broker sub", "named", "twin"]
        await devices.stop()


async def test_a_receiver_that_has_failed_stays_listed_and_one_that_has_finished_does_not(rig, devices, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    await rig.send(content(1))
    await rig.receive()
    for fails in (False, True):
        async with connect(rig.hub.ticket) as unnamed:
            name = unnamed.node_id[:10]
            with monkeypatch.context() as patch, pytest.raises(FileError) if fails else nullcontext():
                patch.setattr(os, "fsync", no_space if fails else os.fsync)
                await unnamed.receive_file(FILES, rig.directory / f"copy{fails}")
    await until(lambda: len(rig.hub.router.sessions) == 3)
    sent = await rig.send(content(2))
    receipts = await rig.other.receipts(FILES)
    assert statuses(receipts) == {name: "offline"}
    assert (receipts.newest.sha256, receipts.left_out) == (sent.sha256, {"closed": 1, "observer": 1})
    await until(lambda: counts(rig.hub, topic=FILES) == {"offline": 1})


async def test_an_abandoned_transfer_is_not_judged(rig, devices):
    sent = await rig.send(content(1))
    installers = {"a": Installer(), "b": Installer()}
    async with (
        in_background(rig.device.follow_file(FILES, rig.path, installers["a"])),
        in_background(rig.other.follow_file(FILES, rig.directory / "copy", installers["b"])),
    ):
        for installer in installers.values():
            installer.finish()
        await until(lambda: counts(rig.hub, topic=FILES) == {"received": 2})
        await publish(rig.sender, pieces(content(2))[:50])
        receipts = await rig.sender.receipts(FILES, timeout=TIMEOUT)
        assert (receipts.complete, receipts.newest.sha256) == (True, sent.sha256)
        rig.hub.router.coverage.update()
        assert counts(rig.hub, topic=FILES) == {"received": 2}
        await publish(rig.sender, pieces(content(3)))
        await until(lambda: counts(rig.hub, topic=FILES) == {"behind": 2})


@pytest.mark.parametrize("overlap", [0, 50])
@pytest.mark.parametrize(("stall_timeout", "winner"), [(0.1, "other"), (3600, "sender")])
async def test_a_stalled_transfer_does_not_replace_a_later_file(rig, monkeypatch, overlap, stall_timeout, winner):
    monkeypatch.setattr(files, "STALL_TIMEOUT", stall_timeout)
    old, fix = pieces(content(1)), pieces(content(2))
    await publish(rig.sender, old[:30])
    await asyncio.sleep(0.11)  # the stall itself
    await publish(rig.other, fix[:50])
    await publish(rig.sender, old[30 : 30 + overlap])
    await publish(rig.other, fix[50:])
    await publish(rig.sender, old[30 + overlap :])
    assert (await rig.receive()).author == getattr(rig, winner).node_id


@pytest.mark.slow
async def test_a_full_table_of_positions_keeps_those_of_the_newest_events(monkeypatch):
    monkeypatch.setattr("broker.hub.reports.receipts.MAX_POSITIONS", 6)
    async with a_hub() as hub, spokes(hub.ticket, "a", "b") as (a, b), AsyncExitStack() as stack:
        await subscribed(stack, a, "fleet.*")
        await subscribed(stack, b, "fleet.*")
        for topic in ("fleet.rare", TOPIC, TOPIC, TOPIC):
            async with connect(hub.ticket) as pub:
                assert await pub.receipts(topic, await pub.publish(topic, 1), timeout=TIMEOUT)
        assert MetricValues(hub)("limited_total", limit="receipt_positions") == 2
        assert statuses(await a.receipts("fleet.rare")) == {"a": "received", "b": "received"}
