"""``display.py URL ADDRESS`` opens a page in Chromium, with all host names at one address, and prints its texts."""

# ruff: noqa: T201

import asyncio
import sys

from scripts.chromium import chromium


async def main(url, address):
    async with chromium(f"--host-resolver-rules=MAP *.example.org {address}, MAP * ~NOTFOUND") as browser:
        page, text = await browser.new_page(ignore_https_errors=True), ""
        page.on("pageerror", print)
        await page.goto(url)
        while True:
            await page.wait_for_function("text => document.body.innerText !== text", arg=text, polling=200, timeout=0)
            print("shows", text := await page.inner_text("body"))


asyncio.run(main(*sys.argv[1:]))
