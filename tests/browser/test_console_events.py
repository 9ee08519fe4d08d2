"""The console shows a topic's earlier events, an event's receipts, and a consumer group's dead letters."""

import re

from playwright.async_api import expect

from broker import Spoke
from tests.browser.pages import IN_A_BROWSER
from tests.browser.rig import HTML, ID, console, go, press, rows, shows
from tests.hub.cluster.rig import invite_ticket, keep_stopped_hubs
from tests.redis.in_memory_rig import on_redis
from tests.rig import a_hub, a_peer, spokes, take, until

pytestmark = IN_A_BROWSER


def earlier(page):
    return page.get_by_label("Earlier events").locator("summary:visible")


def letters(page):
    return page.get_by_role("listitem")


async def reject(spoke, *details):
    """Publish jobs, and make each a dead letter of the group "mail"."""
    async with spoke.subscribe("jobs", group="mail", since="start") as jobs:
        for detail in details:
            await spoke.publish("jobs", detail)
            (await anext(jobs)).reject(f"no recipient {HTML}")


async def test_a_topic_shows_its_stored_events_page_by_page_and_new_ones(page, tmp_path):
    async with console(page, data=tmp_path) as hub, spokes(hub.ticket, "shop") as (shop,):
        for detail in [{"order": ID, "note": HTML}, *range(59)]:
            await shop.publish("orders", detail)
        await shop.flush()
        await go(page, "topics")
        await page.get_by_role("link", name="orders").click()
        await expect(earlier(page)).to_have_count(50)
        await expect(earlier(page).first).to_contain_text("#60")
        await shop.publish("orders", "live")
        await expect(page.locator(".lines summary")).to_have_text([re.compile("live")])
        await press(page, "Show older")
        await expect(earlier(page)).to_have_count(60)
        await expect(page.get_by_role("button", name="Show older")).to_be_hidden()
        await page.get_by_role("searchbox").fill(str(ID))
        await earlier(page).click()
        await expect(page.locator("pre")).to_contain_text(f'"order": {ID}')
        await expect(page.locator("pre")).to_contain_text(HTML[1:])
        assert await page.locator("i, img[src=x]").count() == 0


async def test_an_event_shows_who_has_it_and_which_hub_did_not_answer(page, tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    async with (
        console(page, **on_redis(tmp_path / "east"), name="east") as east,
        spokes(east.ticket, "operator", HTML) as (operator, device),
        device.subscribe("config") as configs,
    ):
        await configs.settle()
        async with a_peer(east.ticket, name="gone") as gone:
            gone.send("__subscribe", {"topics": ["config"]})
            gone.send("call.requested", {"requestId": "r", "operationId": "hub.topics"})
            await gone.receive("call.responded")
        await go(page, "tail/config")
        await shows(page, "The hub has no earlier event")
        event = await operator.publish("config", 1)
        await take(configs, 1)
        receipts = await operator.receipts("config", event, timeout=10, max_offline=0)
        assert receipts.complete, "publishers must not wait for the console"
        await page.locator("summary").click()
        await press(page, "Who has received it?")
        await shows(page, "1 of 2 subscribers have confirmed it.")
        await expect(rows(page, "Receipts")).to_have_text(
            [re.compile("^gone.*offline"), re.compile(f"^{re.escape(HTML)}.*received")]
        )
        async with a_hub(**on_redis(tmp_path / "west"), name="west", join=invite_ticket(east, "realm").encode()):
            await until(lambda: east.router.sessions.hubs())
        await press(page, "Ask again")
        await shows(page, "This list lacks the hubs that did not answer: west (unreachable).")


async def test_a_handlers_failure_is_shown_with_its_event(page):
    kiosk = Spoke("kiosk")

    @kiosk.on("config")
    async def configure(event):
        raise OSError(HTML)

    async with console(page) as hub, kiosk.running(hub.ticket), spokes(hub.ticket, "operator") as (operator,):
        await until(lambda: kiosk.ready)
        await go(page, "tail/config")
        await shows(page, "The hub has no earlier event")
        await operator.receipts("config", await operator.publish("config", 1), timeout=10)
        await page.locator("summary").click()
        await press(page, "Who has received it?")
        await expect(rows(page, "Receipts")).to_have_text([re.compile(f"^kiosk.*missed.*{re.escape(HTML)}")])


async def test_dead_letters_outlast_a_restart_and_are_retried_or_discarded(page, tmp_path):
    async with console(page, data=tmp_path) as hub, spokes(hub.ticket, "worker") as (worker,):
        await reject(worker, {"order": ID}, "second", "third", "fourth")
        await shows(page, "consumer group mail has 4 dead letters")
    async with a_hub(data=tmp_path, http=hub.http_address) as hub, spokes(hub.ticket, "worker") as (worker,):
        await page.reload()
        await shows(page, "consumer group mail has 4 dead letters")
        await expect(page.get_by_text("Healthy: the hub is ready")).to_be_hidden()
        await page.get_by_role("link", name="See topics").click()
        await expect(page.locator("[data-title='Dead letters']")).to_have_text("4")
        await page.get_by_role("link", name="mail", exact=True).click()
        await expect(letters(page)).to_have_count(4)
        for text in (f"no recipient {HTML}", "jobs · 1 attempt", f'{{"order":{ID}}}'):
            await expect(letters(page).first).to_contain_text(text)
        assert await page.locator("i, img[src=x]").count() == 0

        for answer in ("dismiss", "accept"):
            page.once("dialog", lambda dialog, answer=answer: getattr(dialog, answer)())
            await letters(page).nth(1).get_by_role("button", name="Discard").click()
        await shows(page, "1 dead letter discarded.")
        await expect(letters(page)).to_contain_text(["order", "third", "fourth"])

        async with worker.subscribe("jobs", group="mail") as jobs:
            await letters(page).first.get_by_role("button", name="Retry").click()
            await expect(letters(page)).to_have_count(2)
            await page.mouse.down(click_count=2)  # the end of a double click, now on the next letter's button
            await page.mouse.up(click_count=2)
            job = await anext(jobs)
            assert job.detail == {"order": ID}
            await job.ack()
        await expect(letters(page)).to_contain_text(["third", "fourth"])
        await reject(worker, "fifth")
        await expect(letters(page)).to_have_count(3)
        page.once("dialog", lambda dialog: dialog.accept())
        await press(page, "Discard all")
        await shows(page, "No dead letter waits")
        await expect(page.locator("[data-title='Dead letters']")).to_have_text("0")
        await page.get_by_role("link", name="Including retried and discarded").click()
        await expect(earlier(page)).to_have_count(5)


async def test_many_dead_letters_come_in_pages(page, tmp_path):
    config = {"data": tmp_path, "limits": {"max_frame_bytes": 16_384}}
    async with console(page, **config) as hub, spokes(hub.ticket, "worker") as (worker,):
        await reject(worker, "a" * 9_000, "b" * 9_000)
        await go(page, "group/mail")
        await expect(letters(page)).to_have_count(1)
        await press(page, "Show more")
        await expect(letters(page)).to_have_count(2)
        await press(page, "Retry all")
        await shows(page, "2 dead letters sent to the group again.")
        await expect(letters(page)).to_have_count(0)


async def test_what_a_scope_does_not_allow_is_shown_as_an_error(page):
    scope = {"call": ["hub.*"], "subscribe": ["news"]}
    access = {"default": ["look"], "scopes": {"look": scope, "news": {"publish": ["news"]}}}
    async with a_hub(http="127.0.0.1:0", access=access) as hub:
        async with spokes(invite_ticket(hub, "news").encode(), "editor") as (editor,):
            await editor.publish("news", 1, confirm=True)
        await page.goto(f"http://{hub.http_address}/#tail/news")
        await earlier(page).click()
        await press(page, "Who has received it?")
        await shows(page, "ACCESS_DENIED: receipts of 'news' are only for administrators")
        await go(page, "tail/secret")
        await expect(page.locator(".earlier")).to_contain_text("do not let it subscribe 'secret'")
        await go(page, "group/mail")
        await expect(page.locator(".letters")).to_contain_text(re.compile("ACCESS_DENIED.*administrator"))
