"""Invites that admit a fleet and record names, the scopes that use those names, and the replacement of a device."""

import asyncio

import orjson
import pytest

from broker import HubConfig
from broker.errors import AccessDenied, CallError, Refused, ValidationFailed
from broker.protocol.ticket import Ticket
from broker.protocol.wire import CloseCode
from tests.hub.access.rig import (
    ACCESS,
    admin_of,
    administer,
    closed_hub,
    device,
    enrol,
    fleet_invite,
    identity,
    listed,
)
from tests.rig import TIMEOUT, details, take, until


async def may_publish(spoke, topic):
    try:
        await spoke.publish(topic, 1, confirm=True)
    except AccessDenied:
        return False
    return True


async def test_a_device_may_use_only_what_has_its_recorded_name(tmp_path, caplog):
    secret, _ = identity()
    async with closed_hub(tmp_path, access=ACCESS) as hub, admin_of(hub) as admin:
        ticket = await fleet_invite(hub)
        await enrol(ticket, "k1", secret)
        async with device(ticket, "k2"), device(ticket, "k2", secret) as liar:
            assert [await may_publish(liar, f"sales.{name}") for name in ("k1", "k2")] == [True, False]
            async with liar.subscribe("config.k1.>") as own:
                assert await own.settle(TIMEOUT) == "complete"
            for pattern in "config.k2.>", "config.*.a":
                with pytest.raises(AccessDenied, match="k1's scopes"):
                    async with liar.subscribe(pattern) as events:
                        await take(events, 1)
            for operation in "kiosk.k1", "kiosk.k2":
                liar.offer(operation, lambda input, call: asyncio.sleep(0))
            await until(lambda: liar.denied)
            assert await admin.call("kiosk.k1") is None
            with pytest.raises(CallError, match=r"kiosk\.k2"):
                await admin.call("kiosk.k2")
            names = {row["node_id"]: row["name"] for row in await admin.call("hub.spokes")}
            assert names[liar.node_id] == "k1"
    assert [text[:30] for text in caplog.messages if "calls itself" in text] == ["the device k1 calls itself k2."]


async def test_uses_and_names_survive_restarts_and_a_device_spends_one_use(tmp_path):
    secret, node_id = identity()
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        invite = Ticket.decode(await fleet_invite(hub, 2)).secret

    def ticket():
        return Ticket(hub.node_id, Ticket.decode(hub.ticket).addrs, secret=invite).encode()

    for _ in range(2):
        async with closed_hub(tmp_path, access=ACCESS) as hub:
            await enrol(ticket(), "k1", secret)
            assert await listed(hub) == ({"k1": node_id}, [1])
    stored = orjson.loads((tmp_path / "admissions.json").read_bytes())
    assert stored["invites"] == [], "a naming invite has its own field"
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        await enrol(ticket(), "k2")
        with pytest.raises(Refused, match="invite may be spent"):
            await enrol(ticket(), "k3")
        await enrol(ticket(), "k1", secret)


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_bad_name_is_refused_with_the_reason_and_spends_no_use(tmp_path, is_open):
    async with closed_hub(tmp_path, access=ACCESS, open=is_open) as hub:
        ticket = await fleet_invite(hub, 3)
        names = {"k1": await enrol(ticket, "k1"), "banned": await enrol(ticket, "banned")}
        await administer(hub, "ban", node_id=names["banned"])
        for name in "k1", "banned", "a.b", "*", ">", "a b", "{name}", "kiosk-é", "é" * 128, names["k1"], None:
            reason = "is taken" if name in names else "must be 1 to 63 letters"
            with pytest.raises(Refused, match=reason) as refusal:
                await enrol(ticket, name)
            assert (refusal.value.close_code, "spent" in str(refusal.value)) == (CloseCode.NOT_ADMITTED, False)
        assert await listed(hub) == (names, [1])


async def test_only_an_invite_with_uses_or_a_placeholder_records_a_name(tmp_path):
    async with closed_hub(tmp_path, access={**ACCESS, "default": ["kiosk"]}) as hub:
        named = await enrol((await administer(hub, "invite", scopes=["kiosk"]))["ticket"], "k1")
        await enrol((await administer(hub, "invite", scopes=["reader"]))["ticket"], "any name")
        async with device((await administer(hub, "invite"))["ticket"], "k1") as nameless:
            assert await may_publish(nameless, "news")
            for topic in "sales.k1", "sales.name":
                with pytest.raises(AccessDenied, match="has no recorded name"):
                    await nameless.publish(topic, 1, confirm=True)
        assert await listed(hub) == ({"k1": named}, [])


async def test_another_invite_changes_scopes_but_no_name_and_the_images_invite_does_not_undo_that(tmp_path):
    secret, node_id = identity()
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        image = await fleet_invite(hub, 5)
        await enrol(image, "k1", secret)
        await enrol((await administer(hub, "invite", uses=2, scopes=["reader"]))["ticket"], "other", secret)
        async with device(image, "k1", secret) as spoke:
            assert not await may_publish(spoke, "sales.k1")
        assert await listed(hub) == ({"k1": node_id}, [4, 1])


async def test_an_administrator_connects_with_the_invite_without_enrolling(tmp_path):
    secret, node_id = identity()
    async with closed_hub(tmp_path, access=ACCESS, admission={"admins": [node_id]}) as hub:
        await enrol(await fleet_invite(hub, 2), "broker ls", secret)
        assert await listed(hub) == ({}, [2])


async def test_an_invite_that_would_spoil_an_image_comes_with_a_warning(tmp_path):
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        assert "only on the hub's machine" in (await administer(hub, "invite", uses=2, scopes=["kiosk"]))["warning"]
        assert "warning" not in await administer(hub, "invite", scopes=["kiosk"])


async def test_a_withdrawn_invite_admits_nobody_else(tmp_path):
    secret, _ = identity()
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        invite = await administer(hub, "invite", uses=3, scopes=["kiosk"])
        await enrol(invite["ticket"], "k1", secret)
        await administer(hub, "invite", scopes=["kiosk"])  # so that strangers get as far as presenting theirs
        assert (await administer(hub, "withdraw", id=invite["id"]))["uses_left"] == 2
        with pytest.raises(Refused, match="withdrawn"):
            await enrol(invite["ticket"], "k2")
        await enrol(invite["ticket"], "k1", secret)
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        with pytest.raises(ValidationFailed, match="no unspent invite"):
            await administer(hub, "withdraw", id=invite["id"])


async def test_a_replacement_takes_the_name_and_the_old_device_loses_everything_at_once(tmp_path):
    (old_key, old_id), (new_key, new_id) = identity(), identity()
    async with closed_hub(tmp_path, access=ACCESS) as hub, admin_of(hub) as admin:
        ticket = await fleet_invite(hub, 2)
        async with device(ticket, "k1", old_key) as old, old.subscribe("config.k1.a") as events:
            await events.settle(TIMEOUT)
            assert (await admin.call("hub.assign", {"name": "k1", "node_id": new_id}))["replaced"] == old_id
            event = await admin.publish("config.k1.a", "for the new one", confirm=True)
            await until(lambda: "banned" in (old.trouble() or ""))
            async with device(ticket, "k1", new_key) as new, new.subscribe("config.k1.a", since="last") as events:
                assert details(await take(events, 1)) == ["for the new one"]
                receipts = await admin.receipts("config.k1.a", event, timeout=TIMEOUT)
                assert (receipts.complete, [one.node_id for one in receipts.subscribers]) == (True, [new_id])
    async with closed_hub(tmp_path, access=ACCESS) as hub:
        assert await listed(hub) == ({"k1": new_id}, [1])
        await administer(hub, "unban", node_id=old_id)
        async with device(hub.ticket, "k1", old_key) as old:
            assert not await may_publish(old, "sales.k1")


async def test_a_connected_device_can_be_given_a_new_name(tmp_path):
    async with closed_hub(tmp_path, access=ACCESS) as hub, device(ticket := await fleet_invite(hub), "typo") as spoke:
        assert (await administer(hub, "assign", name="k1", node_id=spoke.node_id))["replaced"] is None
        assert [await may_publish(spoke, f"sales.{name}") for name in ("k1", "typo")] == [True, False]
        assert "k1" in [row["name"] for row in await administer(hub, "spokes")]
        await enrol(ticket, "typo")


async def test_direct_never_takes_a_claim_for_a_recorded_name(tmp_path):
    async with closed_hub(tmp_path, open=True) as hub, admin_of(hub) as admin:
        holder = await enrol((await administer(hub, "invite", uses=2))["ticket"], "k1")
        await until(lambda: holder not in hub.router.sessions.by_node)
        async with device(hub.ticket, "k1"), device(hub.ticket, holder):
            with pytest.raises(CallError, match="no spoke 'k1' is connected"):
                await admin.direct("k1")


async def test_bad_requests_are_refused_and_change_nothing(tmp_path):
    async with closed_hub(tmp_path, access=ACCESS) as hub, admin_of(hub) as admin:
        ticket, banned = await fleet_invite(hub, 2), identity()[1]
        known, other = await enrol(ticket, "k1"), await enrol(ticket, "k2")
        await admin.call("hub.ban", {"node_id": banned})
        for operation, input, reason in [
            *(("invite", {"uses": 2, "scopes": [scope]}, "works only once") for scope in ("admin", "realm")),
            *(("invite", {"uses": uses}, "whole number") for uses in (0, -1, 1.5, True, "3", 60_001)),
            ("withdraw", {"id": ""}, "hex digits"),
            ("assign", {"name": "a.b", "node_id": known}, "must be 1 to 63"),
            ("assign", {"name": "k9", "node_id": identity()[1]}, "no device has the name"),
            ("assign", {"name": "k1", "node_id": banned}, "banned"),
            ("assign", {"name": "k1", "node_id": hub.node_id}, "a hub or an administrator"),
            ("assign", {"name": "k1", "node_id": admin.node_id}, "a hub or an administrator"),
            ("assign", {"name": "k1", "node_id": other}, "is the device 'k2'"),
            ("assign", {"name": "k1", "node_id": "02" + "0" * 62}, "not a NodeId"),
        ]:
            with pytest.raises(ValidationFailed, match=reason):
                await admin.call(f"hub.{operation}", input)
        assert await listed(hub) == ({"k1": known, "k2": other}, [])


@pytest.mark.parametrize("action", ["publish", "offer"])
@pytest.mark.parametrize(
    ("pattern", "reason"), [("{name}.>", "any prefix"), ("a.k-{name}", "whole token"), ("a.{id}", "only placeholder")]
)
def test_a_misplaced_placeholder_is_refused(action, pattern, reason):
    with pytest.raises(ValueError, match=reason):
        HubConfig(access={"scopes": {"kiosk": {action: [pattern]}}})
