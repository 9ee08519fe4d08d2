"""``python -m scripts.console_pictures [FOLDER]`` takes the screenshots of the console in docs/images.

One shows a broadcast to a chain of shops on the emulated network, some of whose devices were killed, and needs root.
The other shows a small web shop whose mailer is a slow subscriber. With FOLDER, every page is saved there instead, in
light, dark and phone layout.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import AsyncExitStack
from itertools import count, product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Literal

from playwright.async_api import Browser, Page, expect

from broker import Hub, HubConfig, Spoke, SpokeOptions, connect
from broker.lab.wan import spoke_hosts
from scripts.chromium import chromium
from scripts.console_fleet import broadcast, emulated_hub, start_devices, wait_for_swarm

IMAGES = Path(__file__).resolve().parents[1] / "docs/images"
LAYOUTS = ("light", "dark", "phone")
PAGES = ("now", "spokes", "topics", "operations/stock.get", "tail/orders.*", "access")
WARM_UP = 70
"""The seconds to wait until the console shows charts and alerts."""
SHOPS, KIOSKS = 7, 18
PROCESSES = 2
KILLED = ("shop-5-", "shop-4-till-2", "kiosk-17", "kiosk-8")
"""The beginnings of the names of the devices that are killed before the broadcast."""


async def stock(sku: str, warehouse: Literal["north", "south"] = "north", reserved: bool = False) -> dict[str, object]:
    """Return how many units of an article are in stock."""
    return {"sku": sku, "warehouse": warehouse, "count": 42 + reserved}


async def sell(spoke: Spoke) -> None:
    rng = Random(1)
    for id in count(1_000):
        await spoke.publish("orders.created", {"id": id, "sku": f"a{id % 7}", "cents": rng.randrange(9_000)})
        if rng.random() < 0.4:
            await spoke.publish("stock.changed", await spoke.call("stock.get", {"sku": "a1"}))
            await spoke.publish("orders.paid", {"id": id})
        await asyncio.sleep(0.001 + id // 900 % 3 * 0.002)


async def read(spoke: Spoke, pattern: str, pause: float) -> None:
    async with spoke.subscribe(pattern, max_block=0) as events:
        async for _ in events:
            await asyncio.sleep(pause)


async def open_shop(hub: Hub, stack: AsyncExitStack) -> None:
    async def join(name: str, ticket: str = hub.ticket) -> Spoke:
        options = SpokeOptions(direct=False, subscription_events=256)
        return await stack.enter_async_context(connect(ticket, name=name, options=options))

    for name in ("stock-1", "stock-2"):
        (await join(name)).operation("stock.get", kind="query")(stock)
    await (await join("nightly-import")).close()
    for work in (
        read(await join("billing"), "orders.*", 0),
        read(await join("mailer"), "orders.created", 0.04),
        read(await join("storefront", str(hub.url)), "stock.changed", 0),
        sell(await join("checkout")),
    ):
        stack.callback(asyncio.create_task(work).cancel)


async def take_screenshot(page: Page, route: str, layout: str, path: Path) -> None:
    await page.emulate_media(color_scheme="dark" if layout == "dark" else "light")
    await page.set_viewport_size(
        {"width": 375, "height": 900}
        if layout == "phone"
        else {"width": 1200, "height": 914 if route == "spokes" else 740}
    )
    await page.evaluate("route => location.hash = route", route)
    if route.startswith("operations"):
        await page.get_by_label("sku").fill("a1")
        await page.keyboard.press("Enter")
    await asyncio.sleep(2)
    await page.screenshot(path=path)


async def show_broadcast(browser: Browser, folder: Path | None) -> None:
    lines = iter(spoke_hosts(SHOPS + KIOSKS))
    hosts = {f"kiosk-{number + 1}": next(lines) for number in range(KIOSKS)}
    for shop, line in enumerate(lines, 1):
        hosts |= {f"shop-{shop}-till-{till + 1}": line for till in range(4 + shop * 3 % 5)}
    doomed = {name: host for name, host in hosts.items() if name.startswith(KILLED)}
    with TemporaryDirectory() as directory:
        async with emulated_hub(Path(directory)) as (lab, url):
            living = [one for one in hosts.items() if one[0] not in doomed]
            for first in range(PROCESSES):
                start_devices(lab, dict(living[first::PROCESSES]))
            victims = start_devices(lab, doomed)
            await wait_for_swarm(lab, len(hosts))
            victims.kill()
            await wait_for_swarm(lab, len(living))
            await broadcast(lab)
            async with await browser.new_page(device_scale_factor=1.5) as page:
                await page.goto(f"{url}/#spokes")
                await expect(page.locator(".map .received")).to_have_count(len(living), timeout=60_000)
                for layout in LAYOUTS if folder else ["dark"]:
                    path = folder / f"{layout}-broadcast.png" if folder else IMAGES / "console-spokes.png"
                    await take_screenshot(page, "spokes", layout, path)


async def show_shop(browser: Browser, folder: Path | None) -> None:
    config = {"name": "shop", "open": True, "http": "127.0.0.1:0", "topics": {"ring_events": 256}}
    every = {f"{layout}-{PAGES.index(one)}": (one, layout) for layout, one in product(LAYOUTS, PAGES)}
    async with Hub(HubConfig.model_validate(config)) as hub, AsyncExitStack() as stack:
        await open_shop(hub, stack)
        page = await browser.new_page()
        await page.goto(str(hub.console_link()))
        await asyncio.sleep(WARM_UP)
        for name, (route, layout) in (every if folder else {"console-now": ("now", "light")}).items():
            await take_screenshot(page, route, layout, (folder or IMAGES) / f"{name}.png")


async def main(folder: Path | None) -> None:
    async with chromium() as browser:
        await show_broadcast(browser, folder)
        await show_shop(browser, folder)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(main(Path(sys.argv[1]) if sys.argv[1:] else None))
