"""A hub on SQLite learns from returning spokes that it was put back from a plain copy."""

import asyncio
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode

import pytest

from broker.admin import mark_restored
from broker.hub import files
from broker.hub.history import witnesses
from broker.hub.store.log_history import RESTORE_RECORD
from broker.protocol.log.stamp import Stamp
from tests.hub.history.restore_rig import BAD, GOOD, RestoreContract, Site, stamps_of, version_of
from tests.rig import TIMEOUT, a_peer, details, take, until
from tests.spoke.files.rig import TOPIC, booted, status, until_status

pytestmark = pytest.mark.slow


@pytest.fixture
async def site(tmp_path):
    async with Site(tmp_path) as site:
        yield site


class TestSqlite(RestoreContract):
    pass


async def test_no_stamp_counts_that_the_hub_has_not_sealed(site):
    await site.publish("config.a", "a1")
    (genuine,) = stamps_of(await site.witness())
    raised = bytearray(urlsafe_b64decode(genuine))
    raised[8] += 1
    forged = [urlsafe_b64encode(raised).decode(), Stamp(1, 2**60, time.time()).seal(b""), "é" * 48, genuine[:20]]
    for stamps in (forged, [7], "text", [genuine + "A"], ["=" + genuine[1:]]):
        async with a_peer(site.hub.ticket, hello=False) as peer:
            peer.send("hub.register", {"operations": [], "stamps": stamps})
            peer.send("hub.ping", {"n": 1})
            await peer.receive("hub.pong")
    assert await site.last() == (["a1"], "complete")


async def test_a_hub_that_is_killed_after_it_has_noticed_records_no_second_loss(site):
    await site.with_lost_value()
    await site.restore()
    await site.accept()
    state = (site.data / "state.json").read_bytes()
    await site.restart(lambda: (site.data / "state.json").write_bytes(state))
    assert await site.last() == (["a1", "b1"], "complete")


async def test_positions_from_the_lost_history_skip_no_new_event(site):
    """Both histories have restarted once since the copy, so they issue the same watermarks."""
    await site.publish("config.a", "a1")
    site.copy()
    await site.restart()
    for _ in range(4):
        await site.publish("config.a", "lost")
        await site.last()  # which advances the watermark
    async with site.connect() as spoke, spoke.subscribe("config.*") as events:
        await events.settle(TIMEOUT)
        positions = events.positions()
    await site.witness()
    await site.restore()
    for number in range(5):
        await site.publish("config.b", number)
        await site.last()
    await site.accept()
    async with site.connect() as spoke, spoke.subscribe("config.*", since=positions) as events:
        assert await events.settle(TIMEOUT) == "unknown"
        assert details(await take(events, events.queued)) == list(range(5))


async def test_a_marked_restore_withholds_without_a_witness(site):
    await site.publish("config.a", "a1")
    await site.restart(lambda: mark_restored(site.data))
    assert site.is_restored
    assert await site.last() == ([], "unknown")


async def test_a_loss_that_an_earlier_release_has_recorded_withholds_nothing(site):
    await site.publish("config.a", "a1")
    await site.restart(lambda: mark_restored(site.data))
    site.hub.router.store.put(*RESTORE_RECORD, None)  # the one record that those did not write
    await site.restart()
    assert not site.is_restored
    assert await site.last() == (["a1"], "unknown")


async def test_a_restart_delays_only_installers_of_older_files(site, monkeypatch):
    monkeypatch.setattr(files, "WITNESS_WAIT", 3 * TIMEOUT)
    await site.send(BAD)
    await site.restart()
    async with booted(site.hub, path := site.folder / "firmware") as installer:
        spoke = await site.device("plain")
        await spoke.receive_file(TOPIC, site.folder / "plain", timeout=TIMEOUT)
        await site.send(GOOD)
        await asyncio.wait_for(installer.started.get(), TIMEOUT)
        assert path.read_bytes() == GOOD
        installer.finish()


async def test_an_installer_runs_when_no_witness_has_come(site, monkeypatch):
    monkeypatch.setattr(files, "WITNESS_WAIT", 0.5)
    await site.send(GOOD)
    await site.restart()
    async with booted(site.hub, site.folder / "firmware") as installer:
        await asyncio.wait_for(installer.started.get(), TIMEOUT)
        installer.finish()


async def test_the_copy_does_not_confirm_a_file_for_a_device_that_is_off(site):
    await site.send(BAD)
    async with booted(site.hub, site.folder / "firmware") as installer, site.connect() as spoke:
        installer.finish()
        await until_status(spoke, "received")
    await site.restart(site.copy)
    await site.send(GOOD)
    await site.witness()
    await site.restore()
    await site.accept()
    assert await status(await site.device("operator")) == "offline"


async def test_a_commit_sends_few_stamps_and_none_to_idle_spokes_at_once(site, monkeypatch):
    monkeypatch.setattr(witnesses, "SPOKES_PER_ROUND", 2)
    monkeypatch.setattr(witnesses, "ROUND_INTERVAL", 0)
    idle = await site.witness("idle")
    fleet = [await site.witness(f"kiosk{number}") for number in range(4)]
    for spoke in fleet:
        spoke.on("config.a")(lambda event: None)
    await until(lambda: site.hub.router.count_subscribers("config.a") == 4)
    head = site.hub.router.store.head
    for informed in (2, 4):
        await site.publish("config.a", informed)
        for spoke in (idle, *fleet):
            await spoke.call("hub.topics")
        assert sum(version_of(spoke) > head for spoke in fleet) == informed
    assert version_of(idle) <= head


async def test_an_idle_spoke_gets_a_stamp_in_the_end(tmp_path, monkeypatch):
    monkeypatch.setattr(witnesses, "BYSTANDER_INTERVAL", 0.05)
    async with Site(tmp_path) as site:
        idle = await site.witness()
        before = version_of(idle)
        await site.publish("config.a", "a1")
        await until(lambda: version_of(idle) > before)
