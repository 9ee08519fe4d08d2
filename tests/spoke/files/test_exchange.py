"""Receivers exchange the pieces of files and patches, over real sockets."""

# ruff: noqa: F811 - fixtures of a rig
import asyncio
import hashlib
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest

from broker import _gossip_ext as ext
from broker import connect, keys
from broker.admin import Admin
from broker.errors import AccessDenied
from broker.protocol.ticket import Ticket
from broker.runtime.tasks import cancel_and_wait, in_background
from broker.spoke.files.share import Share
from broker.spoke.files.target import Target
from tests.hub.access.rig import NODE, SECRET, access, reload
from tests.hub.cluster.rig import cluster_invite
from tests.redis.in_memory_rig import on_redis
from tests.rig import FAST, TIMEOUT, MetricValues, a_hub, a_peer, take, until
from tests.spoke.files.exchange_rig import (
    CHANGED,
    COUNT,
    DATA,
    NARROW,
    Device,
    a_fleet,
    always_paced,  # noqa: F401 - a fixture
    withheld,  # noqa: F401 - a fixture
)
from tests.spoke.files.rig import STEP, TOPIC, content, pieces


@pytest.fixture
async def fleet(tmp_path):
    async with a_fleet(tmp_path, access=access()) as fleet:
        yield fleet


@pytest.mark.slow
async def test_neighbours_carry_the_file_beside_a_subscription_and_a_direct_connection(fleet):
    first, second, *_ = devices = [await fleet.add() for _ in range(4)]
    second.spoke.offer("echo", lambda input, call: input)
    await second.spoke.call("hub.topics")
    await first.spoke.direct("device-1")
    async with first.spoke.subscribe(TOPIC) as events:
        await events.settle(TIMEOUT)
        await fleet.send_once_linked(*devices)
        assert [one.detail for one in await take(events, COUNT)] == pieces(DATA)
    assert [one.pieces("received") for one in devices] == [COUNT] * 4
    assert [one.spoke.counts()["received"] for one in devices] == [COUNT, 0, 0, 0]
    assert sum(one.pieces("sent") for one in devices) >= 4 * COUNT - fleet.sent() > 0
    assert len((await fleet.sender.receipts(TOPIC, timeout=TIMEOUT)).received) == 4
    assert [one["subscribers"] for one in await fleet.sender.call("hub.topics")] == [4]
    await until(lambda: [one.neighbours for one in devices] == [1, 1, 0, 0])


@pytest.mark.slow
@pytest.mark.parametrize("fault", [None, "false", "edited"])
@pytest.mark.usefixtures("always_paced")
async def test_a_late_receiver_gets_only_right_pieces_from_one_that_has_the_file(tmp_path, monkeypatch, fault, caplog):
    async with a_fleet(tmp_path, topics={"uplink_bytes": 50 * STEP}) as fleet:
        await fleet.send(DATA)
        early = await fleet.add(DATA)
        await until(lambda: MetricValues(fleet.hub)("topic_subscribers"))
        assert await fleet.sender.receipts(TOPIC, timeout=TIMEOUT)
        if fault == "false":
            false = Mock(wraps=ext, pack_pieces=lambda pieces: ext.pack_pieces([b"?"] * len(pieces)))
            monkeypatch.setattr("broker.spoke.files.share.ext", false)
        if fault == "edited":
            early.path.write_bytes(b"private" * len(DATA))
        late = await fleet.add()
        await until(lambda: late.has(DATA))
        assert late.pieces("wrong") == MetricValues(fleet.hub)("file_wrong_pieces_total") == (fault == "false")
        assert ("reports a wrong piece from device-0" in caplog.text) == (fault == "false")
        assert fault or early.pieces("sent")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["hub.ban", "hub.kick", "scope"])
async def test_neighbours_disconnect_from_a_spoke_that_loses_its_access(fleet, monkeypatch, how):
    good, bad = await fleet.add(), await fleet.add(secret=SECRET)
    await fleet.send(DATA, slice(50))
    await until(lambda: good.neighbours and good.done == bad.done == 50 * STEP)
    with monkeypatch.context() as deaf:  # it does not leave by itself
        deaf.setattr("broker.spoke.files.follower.Follower.stop", lambda _: None)
        if how == "scope":
            reload(fleet.hub, access=access(subscribe=[]))
        else:
            async with connect(fleet.hub.ticket, secret=keys.load(fleet.directory / "data/admin.key")) as admin:
                await admin.call(how, {"node_id": NODE})
        await until(lambda: not good.neighbours)
        await fleet.send(DATA, slice(50, None))
        await until(lambda: good.has(DATA))
        assert bad.pieces("received") == 50


async def test_a_follower_that_loses_its_scope_fails(fleet):
    device = await fleet.add(secret=SECRET)
    await fleet.send_once_linked()
    reload(fleet.hub, access=access(subscribe=[]))
    with pytest.raises(AccessDenied):
        await asyncio.wait_for(device.task, TIMEOUT)


async def test_the_hub_lets_only_a_subscriber_join(tmp_path):
    rules = {"scopes": {"send": {"publish": [TOPIC]}}, "default": ["send"]}
    async with a_fleet(tmp_path, access=rules) as fleet, a_peer(fleet.hub.ticket) as peer:
        await fleet.send(DATA)
        (transfer,) = (await fleet.sender.call("hub.files", {"topic": TOPIC}))["transfers"]
        peer.send("topic.file.follow", {"topic": TOPIC, "is_on": True})
        peer.send("topic.file.join", {"number": 1, "topic": TOPIC, "transfer": transfer})
        assert not (await peer.receive("topic.file.follow"))["is_on"]
        assert (await peer.receive("topic.file.content"))["state"] == "refused"


async def test_a_receiver_serves_only_its_assigned_neighbours(fleet):
    await fleet.send(DATA)
    device = await fleet.add(options=replace(FAST, accept=True))
    await fleet.until_installed(DATA)
    async with a_peer(Ticket(device.spoke.node_id, tuple(device.spoke.endpoint.addrs())).encode(), hello=False) as peer:
        peer.send("hub.register", {"operations": [], "file": [TOPIC, hashlib.sha256(DATA).hexdigest()]})
        assert "not a neighbour" in str(await peer.wait_closed())


@pytest.mark.slow
async def test_metered_websocket_and_gossipless_receivers_upload_nothing(tmp_path):
    async with a_fleet(tmp_path, http="127.0.0.1:0") as fleet:
        quiet = [await fleet.add(options=replace(FAST, **one)) for one in ({"metered": True}, {"gossip": False})]
        quiet.append(await fleet.add(ticket=fleet.hub.url))
        await fleet.send_once_linked(await fleet.add(), await fleet.add())
        assert [(one.pieces("received"), one.pieces("sent")) for one in quiet] == [(COUNT, 0)] * 3


@pytest.mark.parametrize("config", [{"topics": NARROW | {"carrier": "stream"}}, {"gossip": {"enabled": False}}])
async def test_a_topic_on_streams_has_no_neighbours(tmp_path, config, monkeypatch):
    monkeypatch.setattr("broker.spoke.files.share.Neighbour", neighbour := Mock())
    async with a_fleet(tmp_path, **config) as fleet:
        await fleet.add(), await fleet.add()
        await fleet.send_once_linked()
        assert (fleet.sent(), neighbour.call_count) == (2 * COUNT, 0)


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_receiver_resumes_with_the_pieces_after_a_hole(fleet, withheld, is_damaged):
    withheld.add(10)
    await fleet.send(DATA)
    device = await fleet.add()
    await until(lambda: device.done == len(DATA) - STEP)
    await cancel_and_wait(device.task)
    part, ahead = sorted((fleet.directory / ".device-0.parts").iterdir())
    assert part.read_bytes() == DATA[: 10 * STEP]  # a receiver of events can continue it
    if is_damaged:
        ahead.write_bytes(ahead.read_bytes()[:-3] + b"cut")
    withheld.clear()
    await device.spoke.receive_file(TOPIC, device.path, timeout=TIMEOUT)
    assert (device.has(DATA), fleet.sent(), part.parent.exists()) == (True, COUNT + is_damaged, False)


async def test_a_disk_without_room_for_early_pieces_gets_events(fleet, monkeypatch):
    await fleet.send(DATA)
    monkeypatch.setattr("broker.spoke.files.target.shutil", Mock(disk_usage=lambda _: Mock(free=len(DATA))))
    device = await fleet.add()
    await fleet.until_installed(DATA)
    assert device.spoke.counts()["received"] == COUNT


def delay_refusals_of_patches(monkeypatch):
    """Deliver the refusal of a patch just after the receiver has noticed a change at its path."""
    held = []
    on_message = Share.on_message
    run = Target.run

    def hold(share, message):
        deliver = partial(on_message, share, message)
        if share.join.base and getattr(message, "state", None) == "refused":
            held.append(deliver)
        else:
            deliver()

    async def release(target, *arguments):
        before = target.sha256
        result = await run(target, *arguments)
        if target.sha256 != before:
            await until(lambda: held)
            monkeypatch.setattr(Share, "on_message", on_message)
            monkeypatch.setattr(Target, "run", run)
            for deliver in held:
                deliver()
        return result

    monkeypatch.setattr(Share, "on_message", hold)
    monkeypatch.setattr(Target, "run", release)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_follower_whose_file_was_changed_does_not_fetch_it_again_before_the_next(
    fleet, monkeypatch, is_deleted
):
    device = await fleet.add()
    await fleet.send_once_linked()
    await fleet.send(content(2, 5 * STEP), slice(1))
    await until(lambda: device.done == STEP)
    delay_refusals_of_patches(monkeypatch)
    if is_deleted:
        device.path.unlink()
    else:
        device.path.write_bytes(b"edited")
    await fleet.send(new := content(3, 5 * STEP))
    await fleet.until_installed(new)
    assert device.pieces("received") == COUNT + 1 + 5


async def test_early_pieces_do_not_count_twice_against_the_free_space(fleet, withheld, monkeypatch):
    withheld.add(0)
    await fleet.send(DATA)
    device = await fleet.add()
    await until(lambda: device.done == len(DATA) - STEP)
    monkeypatch.setattr("broker.spoke.files.target.shutil", Mock(disk_usage=lambda _: Mock(free=len(DATA))))
    withheld.clear()
    await fleet.until_installed(DATA)
    assert device.spoke.counts()["received"] == 0


async def test_a_purge_stops_a_rollout(fleet, withheld, caplog):
    withheld.add(10)
    await fleet.send(DATA)
    device = await fleet.add(b"old")
    await until(lambda: device.done == len(DATA) - STEP)
    async with connect(fleet.hub.ticket, secret=keys.load(fleet.directory / "data/admin.key")) as admin:
        await Admin(admin).purge(TOPIC)
    await until(lambda: "was purged" in caplog.text)
    assert device.has(b"old")
    await fleet.send(b"good")
    await fleet.until_installed(b"good")


async def test_a_slow_receiver_finishes_its_file_and_then_skips_to_the_newest(fleet, withheld):
    withheld.add(COUNT - 1)
    await fleet.send(DATA)
    device = await fleet.add()
    await until(lambda: device.done)
    for seed in 2, 3:
        await fleet.send(content(seed, 5 * STEP))
    withheld.clear()
    await fleet.until_installed(content(3, 5 * STEP))
    assert device.pieces("received") == COUNT + 5


@pytest.mark.slow
async def test_an_exchange_goes_on_after_a_restart_of_the_hub(tmp_path, withheld):
    withheld.add(10)
    async with AsyncExitStack() as stack:
        async with a_fleet(tmp_path) as fleet:
            fleet.stack = stack
            devices = [await fleet.add(), await fleet.add()]
            await fleet.send(DATA)
            await until(lambda: all(one.neighbours and one.done == len(DATA) - STEP for one in devices))
        await until(lambda: not any(one.neighbours for one in devices))
        async with a_fleet(tmp_path):
            await until(lambda: all(one.neighbours for one in devices))
            withheld.clear()
            await fleet.until_installed(DATA)
        assert [one.pieces("received") for one in devices] == [COUNT] * 2


@pytest.mark.slow
async def test_each_hub_of_a_cluster_serves_its_own_receivers(tmp_path):
    async with (
        a_fleet(tmp_path, **on_redis(tmp_path / "data")) as fleet,
        a_hub(**on_redis(), join=cluster_invite(fleet.hub), topics=NARROW) as other,
    ):
        await fleet.add()
        await fleet.send_once_linked(await fleet.add(ticket=other.ticket), await fleet.add(ticket=other.ticket))
        await fleet.send(CHANGED)
        await fleet.until_installed(CHANGED)
        assert all(COUNT < one.pieces("received") < 1.2 * COUNT for one in fleet.devices)
        assert len((await fleet.sender.receipts(TOPIC, timeout=TIMEOUT)).received) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("max_frame_bytes", "size"), [(4_096, 400_000), (1_048_576, 5_000_000)])
@pytest.mark.parametrize("by_websocket", [False, True])
async def test_runs_wait_for_room_in_a_small_send_queue(tmp_path, max_frame_bytes, size, by_websocket):
    limits = {"max_frame_bytes": max_frame_bytes, "topics_queue_bytes": 65_536}
    (sent := tmp_path / "sent").write_bytes(data := content(1, size))
    async with a_fleet(tmp_path, http="127.0.0.1:0", limits=limits) as fleet:
        await fleet.sender.send_file(TOPIC, sent)
        device = await fleet.add(ticket=fleet.hub.url if by_websocket else None)
        await fleet.until_installed(data)
        assert device.pieces("received") == fleet.sent() > 0
        assert device.spoke.counts()["received"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_given_up", [False, True])
async def test_the_receipt_of_a_spoke_waits_for_each_of_its_paths(fleet, withheld, is_given_up):
    withheld.add(10)
    await fleet.send(DATA)
    slow = await fleet.add()
    await until(lambda: slow.done)
    by_events = Device(slow.spoke, fleet.directory / "second")
    async with in_background(by_events.follow()):
        await until(lambda: by_events.has(DATA))
        assert not (await fleet.sender.receipts(TOPIC, timeout=0.5)).received
        if is_given_up:
            await cancel_and_wait(slow.task)
        withheld.clear()
        assert len((await fleet.sender.receipts(TOPIC, timeout=TIMEOUT)).received) == 1
        assert slow.has(DATA) != is_given_up
