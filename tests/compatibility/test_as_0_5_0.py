"""The code that serves only peers of 0.5.0. CI does not build that release, so current peers hide what it lacks."""

from contextlib import AsyncExitStack, contextmanager
from unittest.mock import patch

import pytest

from broker import connect
from broker.admin import Admin
from broker.errors import OperationNotFound, Refused
from broker.hub.cluster import rebalancing
from broker.hub.cluster_queries import ClusterQueries
from broker.hub.exchange import makers
from broker.hub.spokes import registrations
from broker.protocol.exchange.segments import MAX_SEGMENT_BYTES
from tests.hub.access.rig import admin_of, closed_hub
from tests.hub.cluster.rig import cluster_invite
from tests.hub.scrape_rig import device
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, until
from tests.spoke.files.exchange_rig import (
    CHANGED,
    DATA,
    a_fleet,
    always_paced,  # noqa: F401
)
from tests.spoke.files.patches_rig import segmented  # noqa: F401
from tests.spoke.files.rig import TOPIC, a_rig, content, pieces, reaches

SINCE_0_6_0 = ("devices/2", "file.exchange/2", "file.progress/1", "scrape/1", "topic.looked", "upload.zstd/1")
"""The capabilities that a hub of 0.5.0 lacks."""


@contextmanager
def as_0_5_0():
    """Have hubs announce only the capabilities of 0.5.0. A receiver that connects meanwhile acts like that release."""
    earlier = {
        name: tuple(one for one in getattr(registrations, name) if one not in SINCE_0_6_0)
        for name in ("CAPABILITIES", "CLUSTER_CAPABILITIES")
    }
    with patch.multiple(registrations, **earlier):
        yield


async def add_older(fleet, has=None):
    with as_0_5_0():
        return await fleet.add(has)


@pytest.mark.slow
@pytest.mark.parametrize("is_older_first", [False, True])
@pytest.mark.usefixtures("always_paced")
async def test_a_receiver_of_single_pieces_is_a_neighbour(tmp_path, is_older_first):
    data = content(1, 5 * len(DATA))
    async with a_fleet(tmp_path, topics={"uplink_bytes": len(data) // 20}) as fleet:
        await fleet.send(data)
        first = await (add_older(fleet, data) if is_older_first else fleet.add(data))
        await reaches(fleet.sender, "installed", first.path.name)
        await (fleet.add() if is_older_first else add_older(fleet))
        await fleet.until_installed(data)
        assert first.pieces("sent")
        assert fleet.sent() < len(pieces(data))
        assert MetricValues(fleet.hub)("file_wrong_pieces_total") == 0


@pytest.mark.slow
@pytest.mark.usefixtures("segmented")
async def test_a_receiver_gets_a_whole_patch_beside_one_that_gets_segments(tmp_path):
    async with a_fleet(tmp_path) as fleet:
        await fleet.send(DATA)
        await fleet.send(CHANGED)
        await fleet.add(DATA)
        await fleet.until_installed(CHANGED)
        with patch.object(makers, "FrameMaker", wraps=makers.FrameMaker) as whole:
            await add_older(fleet, DATA)
            await fleet.until_installed(CHANGED)
        assert (whole.call_count, fleet.sent()) == (1, 0)


@pytest.mark.slow
async def test_a_whole_patch_may_be_for_a_file_that_is_larger_than_a_segment(tmp_path):
    old = content(1, MAX_SEGMENT_BYTES + 1)
    new = b"new" + old
    async with a_fleet(tmp_path) as fleet:
        for data in old, new:
            (tmp_path / "sent").write_bytes(data)
            await fleet.sender.send_file(TOPIC, tmp_path / "sent")
        older = await add_older(fleet, old)
        await until(lambda: older.path.stat().st_size == len(new))
        assert older.has(new)
        assert fleet.sent() == 0


async def test_a_receipt_without_a_version_stands_for_that_of_its_send(tmp_path):
    async with a_rig(tmp_path) as rig, a_peer(rig.hub.ticket) as peer:
        sent = await rig.send(DATA, label="one")
        send = {"author": rig.sender.node_id, "epoch": sent.last.epoch, "first": 1, "last": sent.last.seq}
        peer.send("hub.register", {"name": "older", "capabilities": ["file.receipts/1"]})
        peer.send("topic.file.follow", {"topic": TOPIC, "is_on": True})
        peer.send("topic.file", {"topic": TOPIC, "receiver": "a", "is_installed": True, **send})
        await reaches(rig.sender, "installed", "older")
        await rig.send(CHANGED, label="two")
        assert (await reaches(rig.sender, "waiting", "older")).installed.label == "one"


async def test_a_spoke_is_recognised_by_its_capabilities():
    capabilities = ["topic.ack", "topic.acks", "topic.repair", "call.credit", "hub.storing", "file.receipts/1"]
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("hub.register", {"name": "older", "capabilities": capabilities})
        peer.send("call.requested", {"requestId": "1", "operationId": "hub.spokes"})
        (row,) = (await peer.receive("call.responded"))["output"]
    assert row["release"] == "0.5.0"


async def test_the_earlier_limit_of_admissions_holds_until_the_other_hub_is_upgraded(tmp_path, monkeypatch):
    async def enrol():
        async with connect((await admin.call("hub.invite"))["ticket"], timeout=TIMEOUT):
            pass

    async with closed_hub(tmp_path / "a") as hub, admin_of(hub) as admin:
        with as_0_5_0():
            async with closed_hub(tmp_path / "b", join=cluster_invite(hub)):
                await until(hub.router.sessions.hubs)
                monkeypatch.setattr("broker.hub.access.admission.EARLIER_MAX_ADMITTED", 0)
                with pytest.raises(Refused, match=r"has connected with 0\.6\.0"):
                    await enrol()
        await until(lambda: not hub.router.sessions.hubs())
        async with closed_hub(tmp_path / "b"):
            await until(hub.router.sessions.hubs)
            await enrol()


async def test_a_rebalance_leaves_the_hub_out_and_cannot_start_there(tmp_path):
    serve = ClusterQueries.serve

    def serve_earlier_kinds(queries, kind, source):
        if kind not in ("balance", "shed"):
            serve(queries, kind, source)

    async with closed_hub(tmp_path / "a") as hub, admin_of(hub) as admin, AsyncExitStack() as stack:
        with (
            patch.object(ClusterQueries, "serve", serve_earlier_kinds),
            patch.object(rebalancing, "REBALANCE", "hub.x"),
        ):
            older = await stack.enter_async_context(closed_hub(tmp_path / "b", join=cluster_invite(hub)))
        await until(hub.router.sessions.hubs)
        result = await Admin(admin).rebalance(force=True)
        assert [one["reason"] for one in result["unanswered"]] == ["unsupported"]
        async with admin_of(older) as its_admin:
            with pytest.raises(OperationNotFound, match="too old"):
                await Admin(its_admin).rebalance()


async def test_a_device_says_why_it_is_not_scraped(caplog):
    with as_0_5_0():
        async with a_hub() as hub, device(hub.ticket) as app:
            await app.publish("news", 1, confirm=True)
            assert (app.ready, caplog.text.count("upgrade the hub")) == (True, 1)
