"""``python -m scripts.console_pictures [FOLDER]``: the console's pictures in docs/images, of a small shop that runs
meanwhile and whose mailer is too slow. Into another folder go all pages: light, dark and on a phone."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import AsyncExitStack
from itertools import count, product
from pathlib import Path
from random import Random
from typing import Literal

from playwright.async_api import Page

from broker import Hub, HubConfig, Spoke, SpokeOptions, connect
from scripts.chromium import chromium

IMAGES = Path(__file__).resolve().parents[1] / "docs/images"
SHOWN = {"console-now": ("now", "light"), "console-spokes": ("spokes", "dark")}
PAGES = ("now", "spokes", "topics", "operations/stock.get", "tail/orders.*", "access")
WARM_UP = 70
"""Seconds until there are curves and alerts."""


async def stock(sku: str, warehouse: Literal["north", "south"] = "north", reserved: bool = False) -> dict[str, object]:
    """How many of an article are on the shelves."""
    return {"sku": sku, "warehouse": warehouse, "count": 42 + reserved}


async def sell(spoke: Spoke) -> None:
    chance = Random(1)
    for id in count(1_000):
        await spoke.publish("orders.created", {"id": id, "sku": f"a{id % 7}", "cents": chance.randrange(9_000)})
        if chance.random() < 0.4:
            await spoke.publish("stock.changed", await spoke.call("stock.get", {"sku": "a1"}))
            await spoke.publish("orders.paid", {"id": id})
        await asyncio.sleep(0.001 + id // 900 % 3 * 0.002)


async def read(spoke: Spoke, pattern: str, pause: float) -> None:
    async with spoke.subscribe(pattern, patience=0) as events:
        async for _ in events:
            await asyncio.sleep(pause)


async def open_shop(hub: Hub, stack: AsyncExitStack) -> None:
    async def join(name: str, where: str = hub.ticket) -> Spoke:
        options = SpokeOptions(direct=False, subscription_events=256)
        return await stack.enter_async_context(connect(where, name=name, options=options))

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


async def picture(page: Page, place: str, look: str, path: Path) -> None:
    await page.emulate_media(color_scheme="dark" if look == "dark" else "light")
    await page.set_viewport_size({"width": 375, "height": 900} if look == "phone" else {"width": 1200, "height": 740})
    await page.evaluate("place => location.hash = place", place)
    if place.startswith("operations"):
        await page.get_by_label("sku").fill("a1")
        await page.keyboard.press("Enter")
    await asyncio.sleep(2)
    await page.screenshot(path=path)


async def main(folder: Path | None) -> None:
    config = {"name": "shop", "open": True, "http": "127.0.0.1:0", "topics": {"ring_events": 256}}
    every = {f"{look}-{PAGES.index(one)}": (one, look) for look, one in product(("light", "dark", "phone"), PAGES)}
    async with Hub(HubConfig.model_validate(config)) as hub, AsyncExitStack() as stack, chromium() as browser:
        await open_shop(hub, stack)
        page = await browser.new_page()
        await page.goto(str(hub.console_link()))
        await asyncio.sleep(WARM_UP)
        for name, (place, look) in (every if folder else SHOWN).items():
            await picture(page, place, look, (folder or IMAGES) / f"{name}.png")


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(main(Path(sys.argv[1]) if sys.argv[1:] else None))
