"""Installers that postpone a file, and the ways in which a file is withdrawn meanwhile."""

import asyncio
import itertools
import logging
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from broker import Client, Postpone, connect
from broker import _gossip_ext as ext
from broker.admin import Admin, mark_restored
from broker.errors import FileError
from broker.protocol import files
from broker.protocol.exchange.peer import Peer
from broker.protocol.files import FileList
from broker.runtime.tasks import in_background
from broker.spoke.files import answer_age, failure, fetcher, receiving, status
from tests.hub.reports.rig import counts, devices, missing, series  # noqa: F401 - devices is a fixture
from tests.rig import FAST, TIMEOUT, MetricValues, cut, until
from tests.spoke.files.rig import (
    NIGHT,
    STEP,
    TOPIC,
    Window,
    administered,
    content,
    kept_offline,
    pieces,
    publish,
    reaches,
    use_events,
)

GOOD, BAD, NEXT = (content(seed, 5_000) for seed in range(3))
KEY = ext.generate_secret()


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(failure, "MIN_DELAY", 0.01)


@pytest.fixture(params=["exchange", "events"])
def either_way(request, monkeypatch):
    if request.param == "events":
        use_events(monkeypatch)


@asynccontextmanager
async def following(rig, window=None, **options):
    """Run the rig's device with an installer whose window is closed."""
    window = window or Window(rig.path)
    async with in_background(rig.device.follow_file(TOPIC, rig.path, window, **options)):
        yield window


@asynccontextmanager
async def postponed(rig, **options):
    """Run a device that has installed GOOD, and then postponed BAD."""
    async with following(rig, Window(rig.path, is_open=True), **options) as window:
        await rig.send(GOOD, label="good")
        await reaches(rig.admin, "installed", "device")
        window.is_open = False
        await rig.send(BAD)
        await reaches(rig.admin, "postponed", "device")
        yield window


async def outlast_retries(rig):
    """Return when a receiver of another topic has retried several times, as the device would have."""
    clock = Window(rig.directory / "clock")
    await rig.sender.send_file("clock", __file__)
    async with in_background(rig.other.follow_file("clock", clock.path, clock)):
        await clock.runs_again(4)


@pytest.mark.usefixtures("either_way")
async def test_a_postponed_file_is_installed_in_the_window_and_is_not_received_before(tmp_path):
    async with administered(tmp_path) as rig, postponed(rig) as window:
        await window.runs_again()
        receipt = await reaches(rig.admin, "postponed", "device")
        assert (receipt.status, receipt.error, receipt.downloaded) == ("behind", NIGHT, 1)
        assert receipt.installed.label == "good"
        assert (await reaches(rig.sender, "postponed", "device")).error is None
        window.is_open = True
        assert (await rig.sender.receipts(TOPIC, timeout=TIMEOUT, fail_fast=True)).complete
        assert window.flashed == [GOOD, BAD]
        assert all(one.changed for one in window.runs)  # or an installer could take the file for the running one


@pytest.mark.usefixtures("either_way")
async def test_the_installer_of_a_newer_file_runs_at_once(tmp_path):
    async with administered(tmp_path) as rig, following(rig, Window(rig.path, after=float("inf"))) as window:
        for data in BAD, BAD, NEXT:  # a repeat is a newer file too
            await rig.send(data)
            await reaches(rig.admin, "postponed", "device")
        assert (len(window.runs), rig.path.read_bytes()) == (3, NEXT)


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("is_sending", [False, True])
async def test_a_purged_file_is_never_installed(tmp_path, caplog, is_sending):
    async with administered(tmp_path, data=tmp_path / "data") as rig, postponed(rig) as window:
        await Admin(rig.admin).purge(TOPIC)
        await until(lambda: "no longer has a whole file" in caplog.text)
        assert "Send it again" in (await reaches(rig.admin, "unavailable", "device")).error
        if is_sending:
            await publish(rig.other, pieces(NEXT)[:-1])
        window.is_open = True
        await outlast_retries(rig)
        await rig.send(GOOD)
        await reaches(rig.admin, "installed", "device")
        assert window.flashed == [GOOD, GOOD]


async def test_a_send_by_the_author_of_a_purged_file_does_not_hide_the_newest_file(tmp_path):
    async with administered(tmp_path, data=tmp_path / "data") as rig:
        await publish(rig.other, pieces(BAD))
        await Admin(rig.admin).purge(TOPIC)
        sent = await rig.send(GOOD)
        await publish(rig.other, pieces(NEXT)[:-1])
        found = FileList.read(await rig.sender.call("hub.files", {"topic": TOPIC}))
        assert [one.state for one in found.transfers] == ["finished", "sending"]
        assert found.newest.sha256 == sent.sha256


async def test_a_file_that_was_purged_during_its_send_is_not_installed(tmp_path, monkeypatch, caplog):
    use_events(monkeypatch)
    async with (
        administered(tmp_path, data=tmp_path / "data") as rig,
        following(rig, Window(rig.path, is_open=True)) as window,
    ):
        *most, last = pieces(BAD)
        await publish(rig.sender, most)
        await until(lambda: rig.part_bytes() == last["offset"])
        await Admin(rig.admin).purge(TOPIC)
        await publish(rig.sender, [last])
        await until(lambda: window.runs or (rig.path.read_bytes() == BAD and "whole file" in caplog.text))
        await outlast_retries(rig)
        assert not window.runs


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("rollback", [GOOD, NEXT], ids=["running", "other"])
async def test_a_device_that_is_offline_during_a_rollback_never_installs_the_withdrawn_file(tmp_path, rollback):
    async with administered(tmp_path) as rig, postponed(rig) as window:
        async with kept_offline(rig.hub, rig.device, "device"):
            await rig.send(rollback)
            await outlast_retries(rig)  # a run that had its answer before the cut has ended
            window.is_open = True
            await outlast_retries(rig)
        await reaches(rig.admin, "installed", "device")
        assert window.flashed == [GOOD, rollback]


async def test_an_answer_that_an_outage_has_held_back_lets_no_installer_run(tmp_path, monkeypatch):
    is_cut, is_mended = asyncio.Event(), asyncio.Event()

    async def list_files(*arguments, real=fetcher.list_files, **query):
        answer = await real(*arguments, **query)
        is_cut.set()
        await is_mended.wait()
        return answer

    async with administered(tmp_path) as rig, postponed(rig) as window:
        monkeypatch.setattr(answer_age, "PROMPT_AGE", 0.5)
        monkeypatch.setattr(fetcher, "list_files", list_files)
        await is_cut.wait()
        await rig.send(NEXT)
        window.is_open = True
        await asyncio.sleep(answer_age.PROMPT_AGE)
        is_mended.set()
        await reaches(rig.admin, "installed", "device")
        assert window.flashed == [GOOD, NEXT]


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("restarts", [False, True])
async def test_the_installer_waits_for_a_rollback_that_is_being_sent(tmp_path, restarts):
    *most, last = pieces(GOOD)
    async with administered(tmp_path) as rig, AsyncExitStack() as running:
        window = await running.enter_async_context(postponed(rig))
        await publish(rig.other, most)
        await outlast_retries(rig)
        if restarts:
            await running.aclose()
            await running.enter_async_context(following(rig, window))
        window.is_open = True
        await outlast_retries(rig)
        await publish(rig.other, [last])
        await reaches(rig.admin, "installed", "device")
        assert window.flashed == [GOOD, GOOD]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures("either_way")
async def test_a_send_that_has_stalled_holds_the_installer_no_longer(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "STALL_TIMEOUT", 0.5)
    monkeypatch.setattr(fetcher, "STALL_TIMEOUT", 0.0)
    async with administered(tmp_path) as rig, postponed(rig) as window:
        await publish(rig.other, pieces(NEXT)[:-1])
        window.is_open = True
        await until(lambda: window.flashed == [GOOD, BAD])


@pytest.mark.usefixtures("either_way")
async def test_a_rollback_that_cannot_be_stored_does_not_release_the_withdrawn_file(tmp_path, monkeypatch):
    async with administered(tmp_path) as rig:
        async with postponed(rig) as window:
            pass
        usage = shutil.disk_usage(tmp_path)._replace(free=9)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
        await rig.send(NEXT)
        window.is_open = True
        with pytest.raises(FileError):
            await rig.device.follow_file(TOPIC, rig.path, window)
        assert window.flashed == [GOOD]


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures("either_way")
async def test_a_slow_device_installs_no_file_that_was_replaced_during_its_download(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.spoke.files.paced.POLL_INTERVAL", 0.05)
    withdrawn = content(5, 500_000)
    shares = []
    options = {"limit_rate": "100kB", "progress": lambda *share: shares.append(share)}
    async with administered(tmp_path) as rig, postponed(rig, **options) as window:
        await rig.send(withdrawn)
        await rig.until_begun(withdrawn)
        await rig.send(NEXT)
        window.is_open = True
        await reaches(rig.admin, "installed", "device")
        assert window.flashed == [GOOD, NEXT]
        assert (len(withdrawn), len(withdrawn)) not in shares  # nor does it finish that download


async def test_the_hub_is_asked_again_after_the_path_was_replaced(tmp_path, monkeypatch):
    """Checking a large file takes minutes."""
    loop = asyncio.get_running_loop()
    move = receiving.Target.replace
    rollbacks = [GOOD]

    def move_slowly(target, sha256):
        while rollbacks:
            asyncio.run_coroutine_threadsafe(rig.send(rollbacks.pop()), loop).result()
        return move(target, sha256)

    monkeypatch.setattr(receiving.Target, "replace", move_slowly)
    async with administered(tmp_path) as rig:
        await rig.send(BAD)
        async with following(rig, Window(rig.path, is_open=True)) as window:
            await until(lambda: GOOD in window.flashed)
        assert window.flashed == [GOOD]


async def test_a_hub_that_may_lack_the_rollback_releases_nothing(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "broker.spoke")
    async with administered(tmp_path) as rig, postponed(rig, limit_rate="10kB") as window:
        stale = FileList.read(await rig.sender.call("hub.files", {"topic": TOPIC}))
        await rig.send(content(4))
        await reaches(rig.admin, "downloading", "device")
        monkeypatch.setattr(fetcher, "list_files", AsyncMock(return_value=stale))
        cut(rig.hub, "device")
        await until(lambda: "has only an older one" in caplog.text)
        window.is_open = True
        asked = fetcher.list_files.await_count
        await until(lambda: "device" in {one.name for one in rig.hub.router.sessions.values()})
        cut(rig.hub, "device")
        await until(lambda: fetcher.list_files.await_count > asked)
        assert window.flashed == [GOOD]


@pytest.mark.slow
@pytest.mark.usefixtures("no_wait_for_witnesses")
async def test_the_step_outlasts_a_restart_and_a_restored_file_waits_for_the_operator(tmp_path, monkeypatch):
    monkeypatch.setattr(receiving, "RESTORED_INTERVAL", 0.05)
    data = tmp_path / "data"
    window = Window(tmp_path / "copy", after=600)

    @asynccontextmanager
    async def booted():
        async with (
            connect(rig.hub.ticket, name="lima", secret=KEY, options=FAST) as spoke,
            in_background(spoke.follow_file(TOPIC, window.path, window)),
        ):
            yield

    async with administered(tmp_path, data=data) as rig, booted():
        await rig.send(BAD)
        await reaches(rig.admin, "postponed")
    async with administered(tmp_path, data=data) as rig:
        receipt = await reaches(rig.admin, "postponed")
        assert (receipt.status, receipt.error) == ("offline", NIGHT)
    mark_restored(data)
    window.is_open = True
    async with administered(tmp_path, data=data) as rig, booted():
        await reaches(rig.admin, "kept")
        assert not window.flashed
        await Admin(rig.admin).accept_loss()
        await reaches(rig.admin, "installed")


async def test_postponing_at_a_start_withdraws_the_receipt(tmp_path):
    async with administered(tmp_path) as rig:
        await rig.send(GOOD)
        async with following(rig, Window(rig.path, is_open=True)):
            await reaches(rig.admin, "installed", "device")
        async with following(rig) as window:
            receipt = await reaches(rig.admin, "postponed", "device")
            assert (receipt.status, receipt.installed) == ("behind", None)
            window.is_open = True
            await reaches(rig.admin, "installed", "device")


async def test_a_retry_gets_the_sent_file_even_if_the_path_was_edited(tmp_path):
    async with administered(tmp_path) as rig, postponed(rig) as window:
        async with kept_offline(rig.hub, rig.device, "device"):
            await outlast_retries(rig)
            rig.path.write_bytes(b"edited")
            window.is_open = True
        await reaches(rig.admin, "installed", "device")
        assert window.flashed == [GOOD, BAD]


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize("reasons", [itertools.repeat(NIGHT), map(str, itertools.count())], ids=["same", "changing"])
async def test_a_retry_costs_the_hub_one_query_and_no_receipt(tmp_path, monkeypatch, caplog, reasons):
    caplog.set_level(logging.INFO, "broker.spoke")
    async with administered(tmp_path) as rig, following(rig, Window(rig.path, reasons=reasons)) as window:
        await rig.send(BAD)
        await window.runs_again(3)
        await reaches(rig.admin, "postponed", "device")
        saves = []
        monkeypatch.setattr(rig.hub.router.receipts, "schedule_save", saves.append)
        caplog.clear()
        calls, runs = MetricValues(rig.hub)("calls_total"), len(window.runs)
        await window.runs_again(10)
        assert MetricValues(rig.hub)("calls_total") - calls <= len(window.runs) - runs + 1
        assert (saves, caplog.messages) == ([], [])


async def test_a_new_reason_is_shown_and_a_long_retry_is_installing(tmp_path, monkeypatch):
    monkeypatch.setattr(status, "MAX_QUIET_RETRY", 0.05)
    outcomes = asyncio.Queue()

    async def install(_):
        raise await outcomes.get()

    async with administered(tmp_path) as rig, following(rig, install):
        await rig.send(BAD)
        outcomes.put_nowait(Postpone(0))
        await until(outcomes.empty)
        await reaches(rig.admin, "installing", "device")
        outcomes.put_nowait(Postpone(0))
        outcomes.put_nowait(Postpone(600, why="on\nbattery"))
        await reaches(rig.admin, "postponed", "device", lambda one: one.error == "on battery")


def test_a_delay_is_bounded_and_spread(monkeypatch):
    monkeypatch.undo()

    def delays(after):
        return [failure.Postponement.of(Postpone(after), 0, 0, Random(seed)).retry_at for seed in range(20)]

    for after, least, most in (0, 1, 1.1), (60, 60, 66), (36_000, 36_000, 36_030):
        assert least <= min(delays(after)) < max(delays(after)) <= most


@pytest.mark.slow
async def test_a_postponed_device_offers_its_file_to_a_neighbour(tmp_path, monkeypatch):
    monkeypatch.setattr(Peer, "is_starved", False)  # or the hub serves all before the neighbours have connected
    async with administered(tmp_path, topics={"uplink_bytes": 50 * STEP}) as rig:
        rig.path.write_bytes(content(1))
        rig.device.export_metrics(registry := CollectorRegistry())
        await publish(rig.sender, pieces(content(1)))
        async with following(rig) as window:
            await window.runs_again(3)
            await rig.other.receive_file(TOPIC, tmp_path / "late", timeout=TIMEOUT)
        assert registry.get_sample_value("broker_spoke_file_pieces_total", {"kind": "sent"})


@pytest.mark.usefixtures("devices")
async def test_a_postponed_device_is_not_stalled_and_may_shut_down(tmp_path, monkeypatch):
    """The alerts of a fleet count the devices that are stalled or offline."""

    def values(name, label):
        return {one.labels[label]: one.value for one in series(name, rig.hub) if one.value}

    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0)
    monkeypatch.setattr("broker.protocol.reports.coverage.STALL_SECONDS", 0.01)
    monkeypatch.setattr("broker.hub.reports.coverage.MAX_NAMED", 1)
    async with administered(tmp_path) as rig, AsyncExitStack() as running:
        await running.enter_async_context(in_background(rig.other.follow_file(TOPIC, rig.path, lambda _: 1 / 0)))
        await running.enter_async_context(in_background(rig.device.follow_file(TOPIC, tmp_path / "copy")))
        await rig.send(BAD)
        await until(lambda: values("steps", "step") == {"installed": 1, "failed": 1})
        async with AsyncExitStack() as postponing:
            for name, secret in ("lima", KEY), ("keyless", None):
                window = Window(tmp_path / name, after=600)
                spoke = await postponing.enter_async_context(connect(rig.hub.ticket, name=name, secret=secret))
                await postponing.enter_async_context(in_background(spoke.follow_file(TOPIC, window.path, window)))
            await until(lambda: values("steps", "step") == {"installed": 1, "postponed": 2, "failed": 1})
            await until(lambda: values("postponed_seconds", "topic"))
            assert values("states", "state") == {"stalled": 1}
            assert list(missing(rig.hub)) == ["other"]
        await until(lambda: values("states", "state") == {"stalled": 1, "shut_down": 1})
        await until(lambda: counts(rig.hub, topic=TOPIC) == {"received": 1, "behind": 1, "offline": 1})
        assert not values("postponed_seconds", "topic")
        assert {one.name for one in (await rig.sender.receipts(TOPIC)).missing} == {"other", "lima", "keyless"}


@pytest.mark.usefixtures("devices")
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_device_that_stops_while_it_installs_a_postponed_file_is_missed(tmp_path, restarts):
    """Its installer may have rebooted it into an image that never comes back."""
    runs = []

    async def install(file):
        runs.append(file)
        if len(runs) == 1:
            raise Postpone(600 if restarts else 0)
        await asyncio.Event().wait()

    async with administered(tmp_path) as rig, in_background(rig.other.follow_file(TOPIC, tmp_path / "other")):
        await rig.send(BAD)
        for count in (1, 2) if restarts else (2,):
            async with (
                connect(rig.hub.ticket, name="lima", secret=KEY) as spoke,
                in_background(spoke.follow_file(TOPIC, rig.path, install)),
            ):
                await until(lambda count=count: len(runs) == count)
                await reaches(rig.admin, "installing" if restarts and count == 2 else "postponed")
        await reaches(rig.admin, "installing")
        await until(lambda: counts(rig.hub, topic=TOPIC) == {"received": 1, "offline": 1})


async def test_an_installer_that_may_not_postpone_fails_if_it_does(tmp_path, monkeypatch):
    monkeypatch.setattr(failure, "SHUTDOWN_SECONDS", 0)
    async with administered(tmp_path) as rig, following(rig, may_postpone=False) as window:
        await rig.send(GOOD)
        assert (await reaches(rig.admin, "failed", "device")).error == f"Postpone: {NIGHT}"
        assert len(window.runs) == 1


async def test_the_blocking_client_postpones(tmp_path):
    window = Window(tmp_path / "copy")
    async with administered(tmp_path) as rig:
        await rig.send(GOOD)
        client = Client(rig.hub.ticket, name="lima")
        thread = asyncio.to_thread(client.follow_file, TOPIC, window.path, window)
        follower = asyncio.create_task(thread)
        try:
            await reaches(rig.admin, "postponed")
            window.is_open = True
            await reaches(rig.admin, "installed")
        finally:
            await asyncio.to_thread(client.close)
        await follower
