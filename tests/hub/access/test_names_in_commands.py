"""Administrators give a recorded name in place of a NodeId."""

import pytest

from broker.errors import AccessDenied, ValidationFailed
from broker.protocol.access.admissions import AdmissionState, Device
from tests.hub.access.rig import ACCESS, admin_of, administer, closed_hub, device, enrol, fleet_invite, identity
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub, until

OPERATIONS = "ban", "unban", "kick", "forget", "assign", "dial", "undial"


async def test_a_claimed_name_selects_nobody(tmp_path):
    async with closed_hub(tmp_path, open=True, access=ACCESS) as hub, admin_of(hub) as admin:
        holder = await enrol(await fleet_invite(hub), "k1")
        async with device(hub.ticket, "k1") as impostor, device(hub.ticket, "k2"):
            for operation in OPERATIONS:
                with pytest.raises(ValidationFailed, match="no device has the recorded name 'k2'"):
                    await admin.call(f"hub.{operation}", {"node_id": "k2", "name": "k3"})
            await admin.call("hub.ban", {"node_id": "k1"})
            with pytest.raises(AccessDenied):  # and so it does not learn which names exist
                await impostor.call("hub.ban", {"node_id": "k2"})
        assert (await admin.call("hub.admissions"))["banned"] == [{"node_id": holder, "by": "command", "name": "k1"}]


async def test_a_name_that_two_hubs_gave_away_is_ambiguous_until_one_device_is_renamed(tmp_path):
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        first = await enrol(await fleet_invite(hub), "k1")
        _, second = identity()
        other_hub = AdmissionState(devices={second: Device(1, "k1")})
        hub.router.admission.merge(other_hub.to_message(0, with_invites=False))
        with pytest.raises(ValidationFailed, match="ambiguous.*" + ", ".join(sorted([first, second]))):
            await administer(hub, "ban", node_id="k1")
        await administer(hub, "assign", name="k2", node_id=first)
        assert (await administer(hub, "ban", node_id="k1"))["node_id"] == second


@pytest.mark.slow
async def test_a_name_works_at_another_hub_and_while_the_device_is_off(tmp_path):
    secret, node_id = identity()
    async with closed_hub(**on_redis(tmp_path / "a"), access=ACCESS) as one:
        ticket = await fleet_invite(one)
        async with device(ticket, "k1", secret) as spoke, spoke.subscribe("config.k1.a") as events:
            await events.settle(TIMEOUT)
        join = (await administer(one, "invite", scopes=["realm"]))["ticket"]
        async with a_hub(open=False, **on_redis(tmp_path / "b"), access=ACCESS, join=join) as two:
            await until(lambda: two.router.admission.holder_of("k1") and node_id not in one.router.sessions.by_node)
            assert (await administer(two, "forget", node_id="k1"))["subscriptions"] == 1
            async with device(ticket, "k1", secret) as spoke:
                assert (await administer(two, "ban", node_id="k1"))["connections"] == 1
                await until(lambda: "banned" in (spoke.trouble() or ""))
