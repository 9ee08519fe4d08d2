"""Browser fixtures: one Chromium per module and a fresh profile per test. An error that a page logs fails the test."""

import re

import pytest_asyncio
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import expect

from broker.hub.console.files import routes
from scripts.chromium import chromium
from tests.rig import TIMEOUT

expect.set_options(timeout=TIMEOUT * 1000)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    async with chromium() as one:
        yield one


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser):
    errors = []

    def logged(message):
        # Chromium logs each failed attempt to reach a hub, and scripts cannot prevent that.
        is_attempt = re.match("WebSocket connection to|Access to fetch at|Failed to load resource: net::", message.text)
        if message.type == "error" and not is_attempt:
            errors.append(message.text)

    async with await browser.new_context(ignore_https_errors=True) as context:
        context.on("console", logged)
        context.on("weberror", lambda error: errors.append(error.error.stack))
        yield await context.new_page()
    assert errors == []


@pytest_asyncio.fixture(loop_scope="module")
async def site():
    """Serve a web application on its own origin: empty pages, and a copy of broker.js."""

    async def empty(_):
        return web.Response(
            text='<!doctype html><link rel="icon" href="data:,"><title>app</title>', content_type="text/html"
        )

    app = web.Application()
    app.add_routes([web.get("/app", empty), web.get("/elsewhere", empty), *routes(str)])
    async with TestServer(app) as server:
        yield f"http://127.0.0.1:{server.port}"
