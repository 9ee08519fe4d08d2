"""A hub with a large enrolled fleet: its limits, and what invites, links and receipts cost beside that fleet."""

# ruff: noqa: F811 - fixtures of a rig
import shutil
from functools import partial
from unittest.mock import Mock, patch

import pytest

from benchmarks.enrolled import write_fleet
from benchmarks.old.history import device_name, device_secret
from broker import _gossip_ext as ext
from broker import connect
from broker.errors import Refused
from broker.hub.access import admission as admission_module
from broker.hub.access.admissions_file import AdmissionsFile
from broker.hub.reports import snapshots
from broker.protocol.access.admissions import AdmissionState
from broker.protocol.reports import summaries
from broker.relay import RelayConfig, RelayServer
from tests.hub.access.rig import ALL, admin_of, identity
from tests.hub.access.rig import closed_hub as any_closed_hub
from tests.hub.large_fleet_rig import (
    DEVICES,
    TOPIC,
    built_rows,  # noqa: F401 - a fixture
)
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, until

SCOPES = "kiosk", "spent", "single", "kept", "fleet"
closed_hub = partial(any_closed_hub, access={"scopes": dict.fromkeys(SCOPES, ALL), "default": ["full"]})

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]


def unspent(state):
    return sorted(one.scopes[0] for one in state.invites)


async def test_invites_are_made_and_spent_without_the_fleet_and_survive_a_kill(tmp_path, monkeypatch):
    write_fleet(data := tmp_path / "data", DEVICES)
    file, (_, node_id) = data / "admissions.json", identity()
    before = file.read_bytes()
    async with closed_hub(data, http="127.0.0.1:0") as hub:
        admission, transport = hub.router.admission, hub.router.transport
        monkeypatch.setattr(transport, "admit", admit := Mock(wraps=transport.admit))
        assert admission.redeem(node_id, admission.create_invite(("spent",), 600, 1)[0], "new")
        with pytest.raises(Refused):
            await connect(hub.ticket, timeout=TIMEOUT)
        secret, _ = admission.create_invite(("kept",), 600)
        assert file.read_bytes() == before
        assert not any(call.kwargs["allow"] for call in admit.call_args_list)
        admission.ban(identity()[1])
        for path in data.glob("admissions.*"):
            shutil.copy(path, tmp_path)
        monkeypatch.setattr(admission_module, "ALLOW_LIST_DELAY", 0)
        assert admission.redeem(identity()[1], secret)
        await until(lambda: node_id in admit.call_args.kwargs["allow"])
    state = AdmissionsFile(tmp_path).load()
    assert (unspent(state), state.holder_of("new")) == (["kept"], node_id)


async def test_relays_learn_of_invites_without_the_fleet(tmp_path):
    config = RelayConfig.model_validate({"bind": "127.0.0.1:0", "http": "", "data": tmp_path / "relay"})
    async with RelayServer(config) as relay, closed_hub(tmp_path / "hub", relays=[relay.ticket]) as hub:
        admission = hub.router.admission
        _, node_id = identity()
        with patch.object(admission, "membership", wraps=admission.membership) as whole_lists:
            secret, _ = admission.create_invite((), 600)
            assert admission.redeem(node_id, secret)
            whole_lists.assert_not_called()
            admission.ban(node_id)
            whole_lists.assert_called_once()


async def test_an_invite_in_the_file_stays_spent_after_a_kill(tmp_path):
    write_fleet(data := tmp_path / "data", DEVICES)
    async with closed_hub(data) as hub:
        secret, _ = hub.router.admission.create_invite(("single",), 600)
        hub.router.admission.create_invite(("fleet",), 600, 50_000)
    async with closed_hub(data) as hub:
        assert hub.router.admission.redeem(identity()[1], secret)
        for path in data.glob("admissions.*"):
            shutil.copy(path, tmp_path)
    assert [(one.scopes, one.uses) for one in AdmissionsFile(tmp_path).load().invites] == [(("fleet",), 50_000)]


async def test_a_hub_joins_a_full_fleet_and_later_gets_only_what_it_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr(admission_module, "MAX_ADMITTED", DEVICES)
    write_fleet(tmp_path / "a", DEVICES)
    async with closed_hub(**on_redis(tmp_path / "a")) as a, admin_of(a) as admin:
        state = a.router.admission.state
        with pytest.raises(Refused, match="which is its limit"):
            await connect((await admin.call("hub.invite"))["ticket"], timeout=TIMEOUT)
        join = (await admin.call("hub.invite", {"scopes": ["realm"]}))["ticket"]
        async with closed_hub(**on_redis(tmp_path / "b"), join=join) as b:
            await until(lambda: b.router.admission.state.devices == state.devices)
        a.router.admission.assign("renamed", state.holder_of(device_name(0)))
        with patch.object(AdmissionState, "merged", autospec=True, side_effect=AdmissionState.merged) as merged:
            async with closed_hub(**on_redis(tmp_path / "b")) as b:
                await until(lambda: b.router.admission.holder_of("renamed") and b.router.sessions.hubs())
        over_links = [call.args[1] for call in merged.call_args_list if call.args[1]["hubs"]]  # Redis lists none
        assert sum(len(state["admitted"]) for state in over_links) < DEVICES / 5


async def test_pages_of_receipts_come_from_one_list_within_a_bound(tmp_path, built_rows, monkeypatch):
    write_fleet(tmp_path, DEVICES)
    async with closed_hub(tmp_path, limits={"max_frame_bytes": 16_384}) as hub, admin_of(hub) as admin:
        event = await admin.publish(TOPIC, 1, confirm=True)
        assert len((await admin.receipts(TOPIC, event, timeout=0)).subscribers) == built_rows.total() == DEVICES
        await admin.call("hub.receipts", {"topic": TOPIC, "epoch": event.epoch, "seq": 1})  # its list stays
        await admin.call("hub.forget", {"node_id": max(built_rows)})
        monkeypatch.setattr(snapshots, "MAX_SNAPSHOT_ROWS", DEVICES // 2)
        assert len((await admin.receipts(TOPIC, event, timeout=0)).subscribers) == DEVICES - 1
        assert built_rows.total() > 4 * DEVICES


async def test_a_poll_visits_a_sample_and_is_final_as_soon_as_the_last_device_confirms(
    tmp_path, built_rows, monkeypatch
):
    monkeypatch.setattr(summaries, "MIN_ROWS", 1)
    monkeypatch.setattr(summaries, "SAMPLE_SIZE", 1)
    monkeypatch.setattr(summaries, "ROWS_PER_SECOND", 0.001)
    write_fleet(tmp_path, 3)
    async with closed_hub(tmp_path) as hub, admin_of(hub) as admin:
        event = await admin.publish(TOPIC, 1, confirm=True)
        poll = {"topic": TOPIC, "epoch": event.epoch, "seq": 1, "summary": True}
        for _ in range(5):
            assert await admin.call("hub.receipts", poll) == {"counts": {"offline": 3}, "partial": None}
        assert sorted(built_rows.values()) == [1, 1, 5]
        for key in sorted((device_secret(device_name(number)) for number in range(3)), key=ext.node_id):
            assert "offline" in (await admin.call("hub.receipts", poll))["counts"]
            async with connect(hub.ticket, secret=key) as device, device.subscribe(TOPIC, since="last") as events:
                await anext(events)
        await until(lambda: len(hub.router.sessions) == 1)
        assert (await admin.call("hub.receipts", poll))["counts"] == {"received": 3}


@pytest.mark.extended
async def test_receipts_list_50_000_devices_with_three_subscriptions_after_a_restart(tmp_path):
    write_fleet(tmp_path, 50_000)
    for _ in range(2):
        async with closed_hub(tmp_path) as hub, admin_of(hub) as admin:
            found = await admin.receipts(TOPIC, await admin.publish(TOPIC, 1, confirm=True), timeout=0)
            assert (len(found.subscribers), found.partial) == (50_000, None)
