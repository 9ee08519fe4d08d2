"""A page reads the hub's log, and resumes from saved positions."""

import asyncio
from contextlib import AsyncExitStack

from tests.browser.nginx import nginx, reserved_port, web_config
from tests.browser.pages import IN_A_BROWSER, run, wait_for_value
from tests.browser.rig import EXAMPLES, READ, hub_for, join, joined, publish
from tests.rig import a_hub, details, spokes, take

pytestmark = IN_A_BROWSER

OPEN = "window.events = hub.subscribe('t.*', { carrier: 'log', since: given });"
TAKE = "for await (const event of events) return [event.detail, events.positions()];"


async def publish_once(hub, values, topic="t.a"):
    """Publish from a new spoke, whose sequence numbers start at 1."""
    async with spokes(hub.ticket, "publisher") as (python,):
        await publish(python, values, topic)


async def test_behind_nginx_a_page_misses_nothing_across_a_reload_and_a_restart(browser, site, tmp_path):
    async def load():
        await page.goto(f"{origin}/app")
        await run(
            page, "window.show = detail => { sessionStorage.shown = `${sessionStorage.shown ?? ''} ${detail}`; };"
        )
        example = EXAMPLES[1].replace("for await", "window.orders = orders; for await")
        await page.add_script_tag(content=example, type="module")

    async def has_shown(count):
        shown = "".join(f" {n}" for n in range(count))
        await wait_for_value(page, "[sessionStorage.shown, window.orders?.verdict]", [shown, "complete"])

    with reserved_port() as port:
        config = {"data": tmp_path / "data", "web": web_config(port)}
        first = a_hub(http="127.0.0.1:0", **config)
        async with await browser.new_context(ignore_https_errors=True) as context, AsyncExitStack() as running:
            hub, page = await running.enter_async_context(first), await context.new_page()
            async with nginx(tmp_path, port, address := hub.http_address, site) as origin:
                await publish_once(hub, range(100), "orders.a")
                await load()
                await has_shown(100)

                async with spokes(hub.ticket, "publisher") as (python,):  # reloads while events arrive
                    for start in range(100, 400, 100):
                        await asyncio.gather(load(), publish(python, range(start, start + 100), "orders.b"))
                await has_shown(400)

                await running.aclose()  # a restart under an open page
                await wait_for_value(page, "orders.verdict", "pending")
                async with a_hub(http=address, **config) as hub:
                    await publish_once(hub, range(400, 500), "orders.a")
                    await has_shown(500)
                    await page.goto(f"{origin}/elsewhere")
                    await publish_once(hub, range(500, 600), "orders.b")
                async with a_hub(http=address, **config) as hub:  # and one while the page is away
                    await publish_once(hub, range(600, 700), "orders.a")
                    await load()
                    await has_shown(700)


async def test_positions_within_a_batch_are_those_of_python(page, site, tmp_path):
    async with joined(page, site, data=tmp_path) as (_, python):
        for topic in ("t.a", "t.b", "t.c"):
            await publish(python, [f"{topic} {n}" for n in range(2)], topic)
        for since, count in (("start", 6), ("last", 3)):
            async with python.subscribe("t.*", carrier="log", since=since) as events:
                wanted = details(await take(events, count))
            for detail in wanted:
                async with python.subscribe("t.*", carrier="log", since=since) as events:
                    assert details(await take(events, 1)) == [detail]
                found, since = await run(page, OPEN + TAKE, since)
                assert found == detail
            await run(page, OPEN + READ, since)
            await wait_for_value(page, "[got, events.verdict]", [[], "complete"])


async def test_an_unread_log_waits_at_the_hub(page, site, tmp_path):
    async with joined(page, site, data=tmp_path) as (_, python):
        await run(page, OPEN)
        await wait_for_value(page, "events.verdict", "complete")
        await publish(python, (f"{n:<900000}" if n else '"' * 400_000 for n in range(10)))  # the first comes in chunks
        await wait_for_value(page, "events.verdict", "pending")
        await run(page, READ)
        await wait_for_value(
            page, "[got.map(one => one.length), events.verdict]", [[400_000] + [900_000] * 9, "complete"]
        )


async def test_the_verdict_says_what_a_resumed_page_has_missed(page, site, tmp_path):
    async with hub_for(site, data=tmp_path) as hub, spokes(hub.ticket, "python") as (python,):
        await join(page, site, hub, invite=hub.router.admission.create_invite(("admin",), 60)[0])
        await publish(python, range(5))
        _, saved = await run(page, OPEN + TAKE, "start")
        await run(page, "await hub.call('hub.purge', { topic: 't.a' });")
        await publish(python, [5])
        await run(page, OPEN + READ, saved)
        await wait_for_value(page, "[got, events.verdict, errors]", [[5], "lost(4)", ["LOST"]])
    async with hub_for(site) as hub:
        await join(page, site, hub)
        await run(page, OPEN, saved)
        await wait_for_value(page, "[events.verdict, events.why.includes('another hub')]", ["unknown", True])
        assert await run(page, "events.settle(); return events.verdict") == "unknown"  # also while it is pending
        for code in (
            "hub.subscribe('t.*', { carrier: 'log', since: { log: given.log.replace('AAAA', 'AAAB') } })",
            "hub.subscribe('t.*', { carrier: 'log', since: 7 })",
            "hub.subscribe('t.*', { since: given })",
            "hub.subscribe('t.*').positions()",
        ):
            assert await run(page, f"try {{ {code}; }} catch (e) {{ return e.code; }}", saved) == "VALIDATION_ERROR"


async def test_a_refused_subscription_to_the_log_fails(page, site):
    async with hub_for(site, access={"default": ["none"], "scopes": {"none": {}}}) as hub:
        await join(page, site, hub)
        await run(page, OPEN + READ)
        await wait_for_value(page, "[window.end?.code, events.verdict]", ["ACCESS_DENIED", "unknown"])
