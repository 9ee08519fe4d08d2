"""End-to-end tests of the web console in Chromium."""

import os
import pty
import re
import subprocess
from contextlib import contextmanager
from typing import Literal
from urllib.parse import quote

import orjson
import pytest
from playwright.async_api import expect

from tests.browser.crowd import CROWDED, crowd
from tests.browser.pages import IN_A_BROWSER, run
from tests.browser.rig import HTML, console, go, press, rows, shows
from tests.cli.processes import COMMAND, environment
from tests.hub.cluster.rig import invite_ticket, keep_stopped_hubs
from tests.redis.in_memory_rig import on_redis
from tests.rig import MetricValues, a_hub, a_peer, serving, spokes, until

pytestmark = IN_A_BROWSER

PAGES = ["Now", "Spokes", "Topics", "Operations", "Tail", "Access", "Rollouts"]


async def test_a_page_offers_what_the_console_and_a_spoke_over_iroh_call(page):
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    async with console(page) as hub, spokes(hub.ticket, "python") as (python,):
        await run(page, """
            const hub = await (await import("/broker.js")).connect(undefined, { name: "a tab" });
            hub.operation("page.greet", name => `hello, ${name}`);""")  # fmt: skip
        await go(page, "operations")
        await page.get_by_role("link", name="page.greet").click()
        assert await python.call("page.greet", "iroh") == "hello, iroh"
        for typed, expected in [("console", "input is not JSON"), ('"console"', "hello, console")]:
            await page.get_by_label("input").fill(typed)
            await press(page, "Call")
            await shows(page, expected)
        assert {url.split("/")[2] for url in asked} == {hub.http_address}


async def test_a_stranger_is_invited_and_banned(page, browser):
    async with console(page, open=False) as hub, await browser.new_page() as other:
        assert "invite" not in page.url
        await page.reload()
        await other.goto(f"http://{hub.http_address}/#access")
        await shows(other, "This browser needs an invite")
        await page.get_by_role("link", name="Access").click()
        await press(page, "full")
        await press(page, "Invite")
        await other.get_by_label("Invite link").fill(await page.get_by_label("Link for another browser").input_value())
        await press(other, "Connect")
        await shows(other, "This browser is not an administrator")
        await go(page, "spokes")
        await rows(page, "Spokes").get_by_text(list(hub.router.sessions.by_node)[-1][:10]).click()
        page.on("dialog", lambda dialog: dialog.accept())
        await press(page, "Ban")
        await shows(other, "The hub refused this browser")
        await expect(rows(page, "Admissions").first).to_contain_text("banned")
        await press(page, "Unban")
        await shows(page, "The ban is lifted")
        await press(other, "Connect")
        await expect(other.locator("#state")).to_have_text("live")


async def test_keyboard_navigation_and_the_back_button(page):
    async def order(sku: str, count: int, size: Literal["s", "m"], gift: bool, tags: list[str], note: str = "none"):
        return [sku, count, size, gift, tags, note]

    async with console(page) as hub, serving(hub.ticket, "shop", order=order):
        for key, name in enumerate(PAGES, 1):
            await page.keyboard.press(str(key))
            await expect(page.locator("h1")).to_have_text(name)
        for name in ("Access", "Tail", "Operations"):
            await page.go_back()
            await expect(page.locator("[aria-current=page]")).to_have_text(name)
        await page.keyboard.type("/shop")
        await expect(rows(page, "Operations")).to_have_count(1)
        for key in ["Tab"] * 5 + ["Enter"]:
            await page.keyboard.press(key)
        await expect(page.get_by_label("sku")).to_be_focused()
        for typed in ("a/1", "3", "m", "f", '["x"]', ""):
            await page.keyboard.type(typed)
            await page.keyboard.press("Tab")
        await page.keyboard.press("Enter")
        await shows(page, "Answered in")
        assert orjson.loads(await page.locator("pre").inner_text()) == ["a/1", 3, "m", False, ["x"], "none"]


@pytest.mark.parametrize("width", [1280, 340])
async def test_html_in_every_string_stays_text_and_within_the_screen(page, width):
    async def harmless(times):
        await expect(page.locator("main")).to_contain_text(re.compile(f"({re.escape(HTML)}.*){{{times}}}", re.S))
        assert await page.locator("i, img[src=x]").count() == 0
        assert await page.evaluate("document.documentElement.scrollWidth") == width

    await page.set_viewport_size({"width": width, "height": 800})
    async with console(page, name=HTML) as hub, a_peer(hub.ticket) as peer:
        await expect(page.locator("#name")).to_have_text(HTML)
        odd = {"a": None, "b": {"enum": 1, "description": {"innerHTML": HTML}}, "c": {"enum": [{"innerHTML": 1}]}}
        odd |= {"d": {"$ref": "#/properties/d"}, "e": {"$ref": "#"}, "f": {"anyOf": [None, 1]}, "g": {"$ref": "#/x/y"}}
        schema = {"properties": {HTML: {"enum": [HTML], "description": HTML}, **odd}, "required": 7}
        offer = {"id": "odd", "kind": "subscription", "description": HTML, "inputSchema": schema}
        peer.send("hub.register", {"name": HTML + "w" * 80, "operations": [offer]})
        await go(page, "spokes")
        await harmless(1)
        await go(page, "operations/odd")
        await press(page, "Call")
        call = {"requestId": (await peer.receive("call.requested"))["requestId"]}
        peer.send("call.responded", {**call, "output": HTML})
        peer.send("call.error", {**call, "code": HTML, "message": HTML})
        await harmless(8)
        await go(page, "tail/t")
        await shows(page, "complete")
        peer.send("__subscribe", {"topics": ["t"]})
        peer.send("topic.pause", {"topics": ["t"]})
        peer.send("t", {HTML: HTML + "w" * 500}, meta={"id": HTML})
        await page.locator("summary").click()
        await harmless(5)
        for place in ("topics", f"operations/{quote(HTML)}%", f"tail/{quote(HTML)}"):
            await go(page, place)
            await harmless(1)
        await go(page, f"access/{quote(HTML)}")
        await page.get_by_label("Scopes “full”").fill("<i>")
        await press(page, "Invite")
        await shows(page, "VALIDATION_ERROR")
        await harmless(0)
        peer.endpoint.close_connection(peer.conn, 0, HTML)
        await go(page, "constructor")
        await harmless(2)


async def test_the_browser_itself_refuses_html(browser):
    async with await browser.new_page() as page, console(page):
        assert await run(page, "try { document.body.innerHTML = '<i>'; } catch (e) { return e.name; }") == "TypeError"


async def test_a_loss_alert_links_to_the_affected_spoke(page):
    async with console(page, topics={"ring_events": 16}) as hub, a_peer(hub.ticket, name="sleepy") as peer:
        peer.send("__subscribe", {"topics": ["t"], "policy": "drop_oldest"})
        peer.send("topic.pause", {"topics": ["t"]})
        for number in range(56):
            peer.send("t", number)
        peer.send("topic.resume", {"topics": ["t"]})
        await shows(page, "Urgent: 40 events lost")
        await expect(page.get_by_text("Healthy: the hub is ready")).to_be_hidden()
        await page.get_by_role("link", name="See spokes").click()
        await expect(rows(page, "Spokes").first).to_have_text(re.compile("^sleepy.*40$"))


async def test_the_tail_counts_a_flood_and_filters(page):
    async with console(page) as hub, spokes(hub.ticket, "author") as (author,):
        await go(page, "tail/>")
        await shows(page, "complete")
        for number in range(3_000):
            await author.publish("t", number)
        await shows(page, re.compile(r"3,000 events, [\d,]{3,} not shown"))
        await expect(page.locator("summary").first).to_contain_text("#3000")
        await page.get_by_role("searchbox").fill("NEEDLE")
        for word in ("hay", "needle", "hay"):
            await author.publish("t", word)
        await shows(page, "3,003 events")
        await expect(page.locator("summary")).to_have_text([re.compile("needle")])
        await go(page, "now")
        await until(lambda: not MetricValues(hub)("patterns"))


async def test_the_console_shows_a_disconnect_and_reconnects(page, tmp_path):
    async with console(page, data=tmp_path) as hub, spokes(hub.ticket, "before"):
        await go(page, "spokes")
        await expect(rows(page, "Spokes").first).to_contain_text("before")
    await shows(page, "The data shown is out of date")
    async with a_hub(data=tmp_path, http=hub.http_address) as hub, spokes(hub.ticket, "after"):
        await expect(rows(page, "Spokes")).to_have_text([re.compile("^after"), re.compile("^console")])
        await expect(page.get_by_role("alert")).to_be_hidden()


async def test_a_table_of_a_thousand_spokes_updates_only_changed_rows(page):
    async with console(page, **CROWDED) as hub, crowd(hub, 1_000) as sockets:
        await go(page, "spokes")
        await press(page, "100 of 1,001. Show more")
        await press(page, "1,000 of 1,001. Show more")
        await expect(rows(page, "Spokes")).to_have_count(1_001)
        await run(page, """
            window.moves = 0;
            new MutationObserver(all => moves += all.length)
                .observe(document.querySelector("[aria-label=Spokes] [role=rowgroup]"),
                    { childList: true });""")  # fmt: skip
        await sockets[500].close()
        await expect(rows(page, "Spokes")).to_have_count(1_000)
        await expect(rows(page, "Departures")).to_contain_text("worker-500")
        assert await page.evaluate("moves") == 1
        await page.keyboard.type("/worker-99")
        await expect(rows(page, "Spokes")).to_have_count(11)
        await page.get_by_role("button", name="Name").first.dblclick()
        await expect(rows(page, "Spokes").first).to_contain_text("worker-999")


@contextmanager
def in_a_terminal(*args):
    """Run `broker hub` in a pseudo-terminal and yield the console link that it prints. Kill it afterwards."""
    ours, its = pty.openpty()
    with open(ours) as shown, subprocess.Popen([*COMMAND, "hub", *args], stdout=its, env=environment()) as process:
        os.close(its)
        try:
            yield next(found[0] for line in shown if (found := re.search(r"http\S+#invite=\w+", line)))
        finally:
            process.kill()


async def test_a_newcomer_follows_the_link_and_the_hub_is_killed(page, tmp_path):
    with in_a_terminal("--http", "127.0.0.1:0", "--data", tmp_path) as link:
        await page.goto(link)
        await page.get_by_role("link", name="Access").click()
        await expect(rows(page, "Admissions").filter(has_text="(you)")).to_contain_text("admin")
        await go(page, "tail/t")
        await shows(page, "complete")
        await run(page, """
            const keyPair = await (await import("/key.js")).consoleKeyPair();
            window.author = await (await import("/broker.js")).connect(undefined, { keyPair });
            await author.publish("t", 1);""")  # fmt: skip
    await shows(page, "pending")
    with in_a_terminal("--http", link.split("/")[2], "--data", tmp_path):
        await run(page, "await author.publish('t', 2);")
        await expect(page.locator("summary")).to_have_count(2)
        await shows(page, re.compile("complete|repaired"))


async def test_durable_topics_and_consumer_groups(page, tmp_path):
    async with console(page, data=tmp_path) as hub, spokes(hub.ticket, HTML) as (worker,):
        await go(page, "topics")
        async with worker.subscribe("jobs", group="mail"):
            await expect(rows(page, "Groups")).to_contain_text(HTML)
        await expect(rows(page, "Groups")).to_contain_text("none")
        for number in range(3):
            await worker.publish("jobs", number)
        await expect(page.locator("[data-title=Waiting]")).to_have_text("3")
        await expect(rows(page, "Topics").filter(has_text="jobs").locator("[data-title=Stored]")).to_have_text("3")


async def test_changing_the_page_while_the_hub_is_unreachable_logs_no_error(page):
    """Chromium loads the icon again at each change, at a moment of its own: possibly after the hub has stopped."""
    async with console(page):
        await page.wait_for_load_state("load")
    await go(page, "spokes")
    assert await run(page, "const image = new Image(); image.src = 'icon.svg'; await image.decode(); return true;")
    await shows(page, "The data shown is out of date")


async def test_a_cluster_shows_the_spokes_of_other_hubs_and_names_a_hub_that_is_down(page, tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    async with console(page, **on_redis(tmp_path / "east"), name="east") as east:
        invite = invite_ticket(east, "realm").encode()
        async with a_hub(**on_redis(tmp_path / "west"), name="west", join=invite) as west, a_peer(west.ticket):
            await go(page, "spokes")
            await shows(page, "raw at west")
        await shows(page, "This list lacks the hubs that did not answer: west (unreachable).")
