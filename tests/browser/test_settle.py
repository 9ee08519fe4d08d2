"""A page asks the hub whether it has all events."""

from contextlib import asynccontextmanager

import pytest

from tests.browser.pages import IN_A_BROWSER, run, wait_for_value
from tests.browser.rig import READ, joined, publish
from tests.rig import cut, until
from tests.spoke.topics.rig import throttling

pytestmark = [*IN_A_BROWSER, pytest.mark.parametrize("carrier", [None, "log"])]

STALLING_SOCKET = """
window.stall = () => (window.held = []);
window.release = () => { for (const deliver of held.splice(0)) deliver(); held = null; };
window.WebSocket = class extends WebSocket {
  set onmessage(handle) {
    super.onmessage = handle && (event => (window.held ? held.push(() => handle(event)) : handle(event)));
  }
};
"""
SUBSCRIBE = f"window.events = hub.subscribe('t.*', {{ carrier: given }}); {READ}"
SETTLE = "return await events.settle({ timeout: 30e3 });"


@asynccontextmanager
async def three_events_held(page, site, tmp_path, carrier):
    """Yield a hub that has sent three events to a subscribed page, whose socket holds them back."""
    await page.add_init_script(STALLING_SOCKET)
    async with joined(page, site, data=tmp_path) as (hub, python):
        assert await run(page, SUBSCRIBE + SETTLE, carrier) == "complete"
        await run(page, "stall()")
        await publish(python, range(3))
        yield hub


async def test_settle_waits_for_events_that_are_still_on_their_way(page, site, tmp_path, carrier):
    async with three_events_held(page, site, tmp_path, carrier):
        assert await run(page, "return await events.settle({ timeout: 50 })") == "pending"
        assert await run(page, f"setTimeout(release); {SETTLE}") == "complete"
        await wait_for_value(page, "got", [0, 1, 2])


async def test_awaiting_a_subscription_waits_for_the_hub(page, site, tmp_path, carrier):
    await page.add_init_script(STALLING_SOCKET)
    async with joined(page, site, data=tmp_path):
        subscribe = "stall(); setTimeout(release, 50); const events = await hub.subscribe('t.*', { carrier: given });"
        assert await run(page, f"{subscribe} return events.verdict", carrier) == "complete"


async def test_settle_outlasts_a_reconnect_and_ends_with_the_subscription(page, site, tmp_path, carrier):
    async with three_events_held(page, site, tmp_path, carrier) as hub:
        await run(page, "window.settled = events.settle({ timeout: 30e3 })")
        await run(page, "hub.addEventListener('__state', () => (held = null), { once: true })")  # drops the events
        cut(hub, "page")
        assert await run(page, "return await settled") in ("complete", "repaired(3)")
        await wait_for_value(page, "got", [0, 1, 2])

        closing = "stall(); const settled = events.settle({ timeout: Infinity }); events.close(); return await settled;"
        assert await run(page, closing) == "pending"


async def test_settle_covers_the_events_of_the_page_itself(page, site, tmp_path, carrier):
    async with joined(page, site, data=tmp_path):
        assert await run(page, SUBSCRIBE + SETTLE, carrier) == "complete"
        burst = "for (let n = 0; n < 900; n++) hub.publish('t.a', n);"  # more than may be in flight
        count = "await events.settle({ timeout: 30e3 }); await new Promise(go => setTimeout(go)); return got.length;"
        assert await run(page, burst + count) == 900


async def test_settle_covers_what_the_hub_holds_back_also_after_a_reconnect(page, site, tmp_path, carrier):
    async with joined(page, site, data=tmp_path) as (hub, python):
        assert await run(page, SUBSCRIBE + SETTLE, carrier) == "complete"
        with throttling(hub, "t.a"):
            await python.publish("t.a", 0)
            await until(lambda: hub.router.throttle.bytes)
            cut(hub, "page")
            assert await run(page, "return await events.settle({ timeout: 700 })") == "pending"
        assert await run(page, SETTLE) in ("complete", "repaired(1)")
        await wait_for_value(page, "got", [0])
