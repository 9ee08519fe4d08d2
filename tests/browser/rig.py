"""Opens the console and pages with broker.js in a browser, and acts on them."""

from contextlib import asynccontextmanager
from pathlib import Path

from playwright.async_api import expect

from tests.browser.nginx import nginx, reserved_port, web_config
from tests.browser.pages import run, wait_for_value
from tests.docs.blocks import parse
from tests.rig import a_hub, spokes

HTML = """"'><img src=x onerror=alert(1)><i>&amp;"""
ID = 1234567890123456789
MANUAL = (Path(__file__).parents[2] / "docs/programs/browser.md").read_text()
READ = (
    "window.got = []; (async () => { for await (const e of events) got.push(e.detail); })().catch(e => window.end = e);"
)


@asynccontextmanager
async def console(page, **config):
    async with a_hub(**{"http": "127.0.0.1:0", **config}) as hub:
        await page.goto(hub.console_link())
        await shows(page, "Healthy: the hub is ready")
        yield hub


async def shows(page, text):
    await expect(page.get_by_text(text).first).to_be_visible()


async def go(page, place):
    await run(page, "location.hash = given; await new Promise(done => addEventListener('hashchange', done));", place)


async def press(page, name):
    await page.get_by_role("button", name=name, exact=True).click()


def rows(page, table):
    return page.locator(f"[aria-label='{table}'] [role=rowgroup] > *")


@asynccontextmanager
async def proxied(folder, site, *, without=None, **config):
    """Yield a hub and the origin of nginx. ``without`` is a key of ``[web]``, or text in a line of nginx's config."""
    with reserved_port() as port:
        web = {key: value for key, value in web_config(port).items() if key != without}
        async with (
            a_hub(http="127.0.0.1:0", web=web, **config) as hub,
            nginx(folder, port, hub.http_address, site, without=without) as origin,
        ):
            yield hub, origin


EXAMPLES = [block.text for block in parse("browser.md", MANUAL) if block.tag == "js"]


def hub_for(site, **config):
    return a_hub(**{"http": "127.0.0.1:0", "web": {"origins": [site]}, **config})


async def join(page, site, hub, **options):
    await page.goto(f"{site}/app")
    code = """const { connect } = await import(given.script);
        window.hub = await connect(undefined, { name: "page", ...given });
        window.errors = [];
        hub.addEventListener("__error", e => errors.push(e.detail.code));
        return hub.nodeId;"""
    return await run(page, code, {"script": f"http://{hub.http_address}/broker.js", **options})


@asynccontextmanager
async def joined(page, site, **config):
    async with hub_for(site, **config) as hub, spokes(hub.ticket, "python") as (python,):
        await join(page, site, hub)
        yield hub, python


async def subscribe(page, then=READ):
    await run(page, f"window.events = hub.subscribe('t.*'); {then}")
    await wait_for_value(page, "events.verdict", "complete")


async def publish(spoke, values, topic="t.a"):
    for value in values:
        await spoke.publish(topic, value)
    await spoke.flush()
