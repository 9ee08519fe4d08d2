"""The console's Rollouts page, in Chromium."""

import os
import re
import sys
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
from playwright.async_api import expect

from broker import Postpone, connect, keys
from broker.admin import Admin
from broker.hub.console.watch import MAX_ROWS
from broker.hub.reports.coverage import MAX_NAMED
from broker.protocol.codec import encode
from broker.protocol.reports.files import FileReceipt
from broker.protocol.reports.message import REPORTS
from broker.runtime.tasks import in_background
from broker.version import VERSION
from tests.browser.crowd import CROWDED, crowd
from tests.browser.pages import IN_A_BROWSER
from tests.browser.rig import HTML, console, go, press, rows, shows
from tests.hub.access.rig import administer, enrol, identity
from tests.hub.cluster.rig import invite_ticket
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub, spokes

pytestmark = IN_A_BROWSER

TOPIC = "firmware"
TIME = r".*\d\d:\d\d:\d\d"


@asynccontextmanager
async def kiosk(hub, folder, name, on_second_version=lambda: None):
    def install(_file):
        if (folder / name).read_text() == "2":
            on_second_version()

    async with (
        connect(hub.ticket, name=name, secret=identity()[0], timeout=TIMEOUT) as spoke,
        in_background(spoke.follow_file(TOPIC, folder / name, install)),
    ):
        yield


def fail():
    raise OSError(f"secret {HTML} {'w' * 200}")


def postpone():
    raise Postpone(600, why=f"not before {HTML}")


async def send(hub, folder, content, label, topic=TOPIC):
    (folder / "release").write_text(content)
    async with spokes(hub.ticket, "office") as (office,):
        return await office.send_file(topic, folder / "release", label=label)


async def lists(page, table, *patterns):
    await expect(rows(page, table)).to_have_text([re.compile(f"^{one}$") for one in patterns])


async def test_each_device_of_a_cluster_has_its_step_version_and_error(page, browser, tmp_path):
    async with (
        console(page, **on_redis(tmp_path / "east")) as east,
        a_hub(**on_redis(tmp_path / "west"), join=invite_ticket(east, "realm").encode()) as west,
        kiosk(east, tmp_path, "lima"),
        kiosk(west, tmp_path, "oslo", fail),
        kiosk(east, tmp_path, "pune", lambda: sys.exit(75)),
        kiosk(west, tmp_path, "baku", postpone),
    ):
        await go(page, "rollouts")
        await shows(page, "No file has been sent")
        async with kiosk(west, tmp_path, "rome"):
            first = await send(east, tmp_path, "1", "1.0")
            await shows(page, "firmware: 5 of 5 have it")
        second = await send(east, tmp_path, "2", HTML)
        old = re.escape(f"1.0 ({first.sha256[:10]})") + TIME
        new = re.escape(f"{HTML} ({second.sha256[:10]})") + TIME
        await lists(
            page,
            "Devices",
            f"oslo.*behindfailed{TIME}100 %{old}OSError: secret {re.escape(HTML)} w+",
            f"rome.*offlinewaiting.*{old}",
            f"baku.*behindpostponed{TIME}100 %{old}not before {re.escape(HTML)}",
            f"pune.*behindrebooting{TIME}100 %{old}",
            f"lima.*receivedinstalled{TIME}100 %{new}",
        )
        await lists(page, "Versions", f"{new}1", f"{old}4")
        await shows(page, f"Newest file: {HTML}")
        await page.set_viewport_size({"width": 340, "height": 800})
        assert await page.locator("i, img[src=x]").count() == 0
        assert await page.evaluate("document.documentElement.scrollWidth") == 340

        async with await browser.new_page() as guest:
            frames = []
            guest.on("websocket", lambda socket: socket.on("framereceived", frames.append))
            await guest.goto(f"http://{east.http_address}/#spokes")
            await shows(guest, "has failed in its download, installer or handler")
            await go(guest, "now")
            await shows(guest, "have it, 1 failed")
            await rows(guest, "Missing devices").get_by_role("link", name="failed").click()
            await expect(rows(guest, "Devices").first).to_contain_text("Only administrators see the error")
            await shows(guest, "Only administrators see the reason")
            assert "OSError" not in str(frames)
            assert "not before" not in str(frames)

        await send(east, tmp_path, "3", None)
        await shows(page, "firmware: 4 of 5 have it")
        assert "OSError" not in await page.content()  # nor in a tooltip

        for hub, name in (east, "east"), (west, "west"):
            async with connect(hub.ticket, secret=keys.load(tmp_path / name / "admin.key")) as admin:
                await Admin(admin).purge(TOPIC)
        await shows(page, "because of a purge or retention")
        await expect(rows(page, "Devices").first).to_contain_text(re.compile(r"rome.*unavailable.*Send it again"))


@pytest.mark.extended
async def test_the_now_page_begins_with_a_failed_device_of_a_large_fleet_and_long_names_wrap(page, tmp_path):
    name = "kiosk-at-the-north-entrance-of-the-central-station-in-oslo"
    await page.set_viewport_size({"width": 1_280, "height": 800})
    async with console(page, **CROWDED) as hub, kiosk(hub, tmp_path, name, fail), kiosk(hub, tmp_path, "lima"):
        await send(hub, tmp_path, "2", "2.0")
        await shows(page, "have it, 1 failed")
        async with crowd(hub, MAX_NAMED + 20, REPORTS) as sockets:
            for socket in sockets:  # they come later, so the hub's ordinary list of names has only them
                await socket.send(encode("__subscribe", {"topics": [TOPIC]}), text=True)
            for route, table, more in ("rollouts", "Devices", 22), ("now", "Missing devices", 1):
                await go(page, route)
                await shows(page, f"100 of {MAX_NAMED + more}. Show more")
                await expect(rows(page, table).first).to_contain_text(re.compile(f"{name}.*failed"))
                cell = rows(page, table).first.get_by_role("cell").first
                assert await cell.evaluate("cell => cell.scrollWidth <= cell.clientWidth")


@pytest.mark.extended
async def test_a_single_device_that_is_off_keeps_its_version_through_a_restart(page, tmp_path):
    async with console(page, data=tmp_path / "hub") as hub, kiosk(hub, tmp_path, "lima"):
        await send(hub, tmp_path, "1", None, topic="catalogue")
        await send(hub, tmp_path, "1", "1.0")
        await go(page, "rollouts/firmware")
        await shows(page, "1 of 1 have it")
    async with console(page, data=tmp_path / "hub"):
        await go(page, "rollouts")
        await page.get_by_label("Topic").select_option(TOPIC)
        await lists(page, "Devices", rf"lima.*installed{TIME}100 %1\.0 {TIME}")


@pytest.mark.extended
async def test_a_download_shows_its_share(page, tmp_path):
    async with console(page) as hub, spokes(hub.ticket, "slow") as (slow,):
        await send(hub, tmp_path, os.urandom(1_000_000).hex(), None)
        await go(page, "rollouts")
        async with in_background(slow.follow_file(TOPIC, tmp_path / "slow", limit_rate="50kB")):
            await lists(page, "Devices", rf"slow.*behinddownloading{TIME}[1-9]\d? %unknown")


async def test_a_device_is_banned_by_its_name_and_a_browser_has_a_release(page, tmp_path):
    async with console(page, data=tmp_path) as hub:
        await enrol((await administer(hub, "invite", uses=2))["ticket"], "kiosk-in-lima")
        await go(page, "spokes")
        await lists(page, "Spokes", f"console.*{VERSION}.*")
        await go(page, "access/kiosk-in-lima")
        page.on("dialog", lambda dialog: dialog.accept() if "kiosk-in-lima?" in dialog.message else dialog.dismiss())
        await press(page, "Ban")
        await expect(rows(page, "Admissions").filter(has_text="banned")).to_contain_text("kiosk-in-lima")


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_a_fleet_beyond_the_limit_of_the_live_lists_is_listed_whole(page, tmp_path):
    size = MAX_ROWS + 200
    async with a_hub(**CROWDED) as hub, spokes(hub.ticket, "office") as (office,):
        await send(hub, tmp_path, "1", "1.0")
        newest = (await office.call("hub.receipts", {"topic": TOPIC}))["newest"]
        receipt = FileReceipt(TOPIC, "path", True, *(newest[key] for key in ("author", "epoch", "first", "last")))
        installed = replace(receipt, is_installed=True, step="installed")
        failed = replace(receipt, step="failed", error="wrong board")
        async with crowd(hub, size) as sockets:
            for socket in sockets:
                await socket.send(encode("__subscribe", {"topics": [TOPIC]}), text=True)
                await socket.send(encode(receipt.TYPE, failed if socket is sockets[-1] else installed), text=True)
        await page.goto(hub.console_link())
        await go(page, "rollouts")
        await shows(page, f"{size - 1:,} of {size:,} have it")
        await lists(page, "Versions", rf"1\.0 {TIME}{size - 1:,}", "unknown1")
        await expect(rows(page, "Devices").first).to_contain_text("wrong board")
        await page.get_by_role("searchbox").fill("worker-5123")
        await lists(page, "Devices", rf"worker-5123.*installed{TIME}100 %1\.0 {TIME}")
