"""A hub older than 0.3.0 cannot answer queries, so listings, kicks and receipts name it."""

from __future__ import annotations

import asyncio

import pytest

from tests import releases
from tests.compatibility.rig import first_row
from tests.faults.gossip_rig import START_TIMEOUT, ProcessLauncher
from tests.hub.cluster.administration_rig import admin_of, reasons
from tests.hub.cluster.rig import invite_ticket
from tests.rig import MetricValues, a_hub, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]  # the first run on a machine builds the release


@pytest.mark.parametrize("commit", releases.peers(["b985b8f"]))
async def test_a_released_hub_is_named_as_unanswered(commit, tmp_path):
    old = await asyncio.to_thread(releases.environment, commit)
    async with a_hub(data=tmp_path / "new", name="new") as hub, admin_of(hub, tmp_path) as admin:
        with ProcessLauncher(tmp_path) as processes:
            joining = "--name", "old", "--data", str(tmp_path / "old"), "--join", invite_ticket(hub, "realm").encode()
            await first_row(processes.start("old", "hub", "--open", "--json", "--http", "off", *joining, **old))
            # The connection that only asks to join counts as up too, and then ends. The name comes with the next one.
            await until(lambda: MetricValues(hub)("cluster_peer_up", peer="old"), START_TIMEOUT)
            event = await admin.publish("news", 1)
            for operation, input in [
                ("hub.spokes", {}),
                ("hub.watch", {"list": "broadcasts"}),
                ("hub.watch", {"list": "broadcast", "topic": "news"}),
                ("hub.kick", {"node_id": "0" * 64}),
                ("hub.receipts", {"topic": "news", "epoch": event.epoch, "seq": event.seq}),
            ]:
                assert list(reasons(await admin.call(operation, input)).values()) == ["unsupported"]
