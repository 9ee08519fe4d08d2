"""Launches the installed Chromium for tests, screenshots and benchmarks, restricted to loopback addresses."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from playwright.async_api import Browser, async_playwright


@asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    if (path := shutil.which("chromium")) is None:
        raise RuntimeError("chromium is not installed; run `make system-packages`")
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(
            executable_path=path,
            args=["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"],
            ignore_default_args=["--disable-back-forward-cache"],
        ) as browser,
    ):
        yield browser
