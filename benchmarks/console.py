"""Measures the console in Chromium with many spokes: the time until it is usable, and its longest frame in
an update."""

from __future__ import annotations

import asyncio
import os
import resource
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from statistics import median
from typing import Any

import orjson
from playwright.async_api import Page
from websockets import Subprotocol
from websockets.asyncio.client import ClientConnection, connect

from benchmarks.table import SummaryRow
from broker import Hub, HubConfig
from scripts.chromium import chromium

CROWDED = {"open": True, "http": "127.0.0.1:0", "web": {"connections_per_address": 10_000}}

PAINTED = """selector => new Promise(function look(done) {
    const painted = () => done(performance.now());
    requestAnimationFrame(() => document.querySelector(selector) ? setTimeout(painted) : look(done));
})"""
LONGEST_FRAME = """async () => {
    const frame = () => new Promise(done => requestAnimationFrame(() => done(performance.now())));
    let longest = 0;
    for (let last = await frame(), end = last + 3000; last < end; scrollBy(0, 30)) {
        const now = await frame();
        [longest, last] = [Math.max(longest, now - last), now];
    }
    return longest;
}"""


@asynccontextmanager
async def crowd(hub: Hub, count: int) -> AsyncIterator[list[ClientConnection]]:
    """Connect ``count`` idle spokes over WebSocket, each with its own NodeId, and yield their connections."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    async with AsyncExitStack() as stack:
        sockets = []
        for number in range(count):
            dial = connect(str(hub.url), subprotocols=[Subprotocol("alkhub.1")], proxy=None, ping_interval=None)
            sockets.append(socket := await stack.enter_async_context(dial))
            detail = {"name": f"worker-{number}", "operations": [], "login": {"token": f"tok_{secrets.token_hex(32)}"}}
            await socket.send(orjson.dumps({"type": "hub.register", "detail": detail}), text=True)
            while orjson.loads(await socket.recv())["type"] != "hub.register":
                pass
        yield sockets


async def measure(spokes: int, rounds: int, emit: Callable[[dict[str, Any]], None]) -> None:
    """Measure the Now and Spokes pages. Every visit is a first visit, with no cache and no stored key."""
    samples = defaultdict[str, list[float]](list)

    async def visit(page: Page, name: str, ready: str) -> None:
        await asyncio.sleep(2)  # Chromium is still busy with its new window
        await page.goto(f"http://{hub.http_address}/#{name}", wait_until="commit")
        samples[f"{name}_ms"].append(await page.evaluate(PAINTED, ready))

    async def change_every_row(page: Page, key: str) -> None:
        await asyncio.sleep(1)
        for session in hub.router.sessions.values():
            session.dropped += 1
        began = time.process_time()
        samples[key].append(await page.evaluate(LONGEST_FRAME))
        samples["hub_share"].append((time.process_time() - began) / 3)

    async with Hub(HubConfig.model_validate(CROWDED)) as hub, crowd(hub, spokes), chromium() as browser:
        for _ in range(rounds):
            async with await browser.new_page() as page:
                await visit(page, "now", "canvas[title]")
            async with await browser.new_page() as page:
                await visit(page, "spokes", "[role=cell]")
                await change_every_row(page, "frame_ms")
                await page.evaluate("document.querySelector('[aria-label=Spokes] + .more').click()")
                await change_every_row(page, "unfolded_frame_ms")
    medians = {key: round(median(all), 3) for key, all in samples.items()}
    emit(
        {
            "figure": "console",
            "system": "threaded",
            "spokes": spokes,
            **medians,
            "load": [round(one, 2) for one in os.getloadavg()],
        }
    )


def summary_rows(figures: Iterable[dict[str, Any]]) -> Iterator[SummaryRow]:
    """Yield the console's rows of the summary table."""
    for one in figures:
        if one["figure"] == "console":
            for page in ("now", "spokes"):
                yield SummaryRow(
                    f"console, {page}, {one['spokes']} spokes: usable after", f"{one[f'{page}_ms']:.0f} ms"
                )
            frames = f"{one['frame_ms']:.0f} ms; with all rows shown {one['unfolded_frame_ms']:.0f} ms"
            yield SummaryRow("console: longest frame, scrolling while every row changes", frames)
