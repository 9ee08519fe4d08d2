"""The console's drawing of a broadcast, in Chromium."""

import asyncio
import re
import time
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from itertools import combinations
from math import dist
from random import Random

import orjson
from playwright.async_api import expect

from broker import connect
from broker.lab.wan import spoke_hosts
from broker.protocol.gossip.topology import Node, Topology, Width
from broker.protocol.reports.message import REPORTS
from scripts.console_fleet import TOPIC as FLEET_TOPIC
from scripts.console_fleet import broadcast, emulated_hub, start_devices, wait_for_swarm
from tests.browser.crowd import CROWDED, crowd
from tests.browser.pages import IN_A_BROWSER, run
from tests.browser.rig import HTML, console, go, rows, shows
from tests.hub.cluster.rig import invite_ticket, keep_stopped_hubs
from tests.hub.reports.rig import TOPIC, devices, reaches  # noqa: F401 - devices is a fixture
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, spokes, until

pytestmark = IN_A_BROWSER

HUB_MARK = "hub hub"
CENTRES = """return Object.fromEntries([...document.querySelectorAll(".map .mark")].map(mark =>
    [mark.textContent.split(": ")[0], mark.getAttribute("d").match(/^M(\\S+) ([^m]+)/).slice(1).map(Number)]));"""


def mark(page, name):
    return page.locator(".map .mark").filter(has_text=re.compile(f"^{re.escape(name)}(:|$)"))


async def links(page, kind):
    """Return the names at the two ends of each drawn link of one kind."""
    # One evaluation reads both, or a redrawing could come between them.
    centres, path = await run(page, f"""
        return [(() => {{ {CENTRES} }})(), document.querySelector(given).getAttribute("d")];""",
        f".map .link.{kind}")  # fmt: skip
    names = {tuple(centre): name for name, centre in centres.items()}
    lines = re.findall(r"M(\S+) (\S+?)L(\S+) ([^M]+)", path)
    return {(names[float(a), float(b)], names[float(c), float(d)]) for a, b, c, d in lines}


@asynccontextmanager
async def subscribers(hub, topic, *names):
    async with spokes(hub.ticket, *names) as some, AsyncExitStack() as stack:
        for one in some:
            await (await stack.enter_async_context(one.subscribe(topic))).settle()
        yield some


async def reported_links(url):
    """Return the links that the hub reports for the emulated fleet's topic, by carrier, in the form of `links`."""
    async with (
        connect(f"ws{url.removeprefix('http')}/ws") as spoke,
        aclosing(spoke.stream("hub.watch", {"list": "broadcast", "topic": FLEET_TOPIC})) as updates,
    ):
        subscribers = (await anext(updates))["rows"].values()
    names = {one["node_id"]: one["name"] for one in subscribers}
    return {
        "gossip": {
            (names.get(one["parent"], HUB_MARK), one["name"])
            for one in subscribers
            if one["carrier"] == "gossip" and one["parent"]
        },
        "stream": {(HUB_MARK, one["name"]) for one in subscribers if one["carrier"] == "stream"},
    }


async def wait_for_links(page, url):
    """Wait until the page draws the links that the hub reports, which change while members move, and return them."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        reported = await reported_links(url)
        drawn = {kind: await links(page, kind) for kind in reported}
        if drawn == reported or time.monotonic() > deadline:
            assert drawn == reported
            return drawn
        await asyncio.sleep(0.2)


async def test_a_page_that_opens_later_shows_the_tree_the_sites_and_the_killed_devices(page, tmp_path):
    north, south, *homes = spoke_hosts(8)
    living = {f"north-{at}": north for at in range(4)} | {f"south-{at}": south for at in range(2)}
    living |= {f"home-{at}": host for at, host in enumerate(homes[1:])}
    async with emulated_hub(tmp_path) as (lab, url):
        start_devices(lab, living)
        victims = start_devices(lab, {"north-dead": north, "home-dead": homes[0]})
        await wait_for_swarm(lab, 13)
        victims.kill()
        await broadcast(lab)
        await wait_for_swarm(lab, 11)
        await page.goto(f"{url}/#spokes")
        await shows(page, "fleet.config: 11 of 13 have it")
        await expect(rows(page, "Missing")).to_have_text(
            [re.compile(f"^{one}-dead.*offline") for one in ("home", "north")]
        )
        labels = page.locator(".map text.bad")  # whose order depends on the tree
        await expect(labels).to_have_count(2)
        assert sorted(await labels.all_text_contents()) == ["home-dead", "north-dead"]
        await expect(page.locator(".map .mark").filter(has_text="received, by")).to_have_count(11)

        drawn = await wait_for_links(page, url)
        assert sorted(child for _, child in drawn["gossip"] | drawn["stream"]) == sorted(living)
        centres = await run(page, CENTRES)
        in_a_site = await run(page, """
            const sites = document.querySelector(".map .site");
            return Object.keys(given).filter(name =>
                sites.isPointInFill(new DOMPoint(...given[name])));""", centres)  # fmt: skip
        assert sorted(in_a_site) == sorted(name for name in centres if name.startswith(("north", "south")))
        await shows(page, "2 sites")

        await mark(page, "north-dead").click()
        await expect(rows(page, "Missing")).to_have_text([re.compile("^north-dead")])
        child = next(child for parent, child in drawn["gossip"] if parent != HUB_MARK)
        await page.get_by_role("searchbox").fill(child)
        await expect(page.locator(".map text:not(.hub)")).to_have_text([child])
        sources = {end: start for start, end in await links(page, "route")}
        while child != HUB_MARK:  # the route leads from the hub to the device, and nowhere else
            child = sources.pop(child)
        assert sources == {}


async def test_the_drawing_follows_the_troubled_topic_until_another_is_chosen(page):
    await page.set_viewport_size({"width": 340, "height": 800})
    headline, choice = page.locator(".broadcast h2"), page.get_by_label("Broadcast")
    async with console(page, name=HTML) as hub, subscribers(hub, "news", "a", "b", "c") as (author, *_):
        await go(page, "spokes")
        await expect(headline).to_contain_text("4 connected. No broadcast yet")
        await expect(page.locator(".legend span")).to_contain_text(["3 direct", "1 websocket"])
        await author.publish("news", 1)
        await expect(headline).to_have_text("news: 3 of 3 have it")
        assert await links(page, "stream") == {(f"hub {HTML}", name) for name in "abc"}
        assert await links(page, "gossip") == set()

        async with subscribers(hub, "alarm", "d"), a_peer(hub.ticket, name="unused") as peer:
            peer.send("hub.register", {"name": HTML, "operations": [], "capabilities": [REPORTS]})
            peer.send("__subscribe", {"topics": ["alarm"]})
            peer.send("alarm", 1)
            await expect(headline).to_have_text("alarm: 1 of 2 have it")
            assert MetricValues(hub)("coverage_subscribers", topic="alarm", status="behind") == 1
            await expect(mark(page, HTML)).to_have_text(f"{HTML}: behind, by stream from {HTML}")
            assert await page.locator("i, img[src=x]").count() == 0
            assert await page.evaluate("document.documentElement.scrollWidth") == 340

            await choice.select_option("news")
            await expect(rows(page, "Missing")).to_have_count(0)
            async with subscribers(hub, "third", "e", "f"):
                await author.publish("third", 1)
                await expect(choice).to_contain_text("third: 2 of 2")
            await expect(headline).to_have_text("news: 3 of 3 have it")
            await choice.select_option("")
            await expect(mark(page, "console")).to_have_text(re.compile("websocket"))
        await go(page, "now")
        await until(lambda: len(hub.router.operations.streams) == 5)  # those of the header and of the Now page


async def test_the_first_page_names_the_missing_devices_of_all_hubs_newest_first(page, tmp_path, devices):  # noqa: F811
    async with (
        console(page, **on_redis(tmp_path / "east")) as east,
        a_hub(**on_redis(tmp_path / "west"), join=invite_ticket(east, "realm").encode()) as west,
        spokes(east.ticket, "author") as (author,),
    ):
        await devices.start(east, "stays", "early")
        await devices.start(west, "later", HTML)
        await devices.kill(east, "early")
        await devices.stop(HTML)
        await author.publish(TOPIC, 1)
        await reaches(east, west, received=2, offline=1)
        await devices.kill(west, "later")
        await shows(page, f"{TOPIC}: 2 of 3 have it, 1 gone since, 1 shut down")
        names = [re.compile("^later.*gone"), re.compile("^early.*offline")]
        await expect(rows(page, "Missing devices")).to_have_text(names)
        await expect(rows(page, "Shut down cleanly")).to_contain_text([HTML])
        await expect(page.get_by_text("Healthy: the hub is ready")).to_be_hidden()
        await page.get_by_role("link", name="See the drawing").click()
        await expect(mark(page, "early")).to_contain_text("offline")
        await devices.stop()


async def test_a_cluster_shows_every_hub_and_marks_one_that_does_not_answer(page, tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    async with (
        console(page, **on_redis(tmp_path / "east"), name="east") as east,
        subscribers(east, "t", "a", "b") as (a, _),
    ):
        invite = invite_ticket(east, "realm").encode()
        async with a_hub(**on_redis(tmp_path / "west"), name="west", join=invite) as west, subscribers(west, "t", "c"):
            await go(page, "spokes")
            await expect(mark(page, "c")).to_contain_text("from west")
            await a.publish("t", 1)
            await expect(page.locator(".broadcast h2")).to_have_text("t: 3 of 3 have it")
            assert await links(page, "stream") == {("hub east", "a"), ("hub east", "b"), ("hub west", "c")}
            assert await links(page, "cluster") == {("hub east", "hub west")}
        await shows(page, "t: 2 of 2 have it, at the hubs that answered")
        await shows(page, "their spokes are left out: west (unreachable)")
        await expect(mark(page, "hub west")).to_have_class(re.compile("offline"))


async def test_a_thousand_subscribers_stay_in_place_and_only_changes_are_sent(page):
    received = []
    page.on("websocket", lambda socket: socket.on("framereceived", received.append))
    async with console(page, **CROWDED) as hub, crowd(hub, 1_000) as sockets:
        reporter = {"name": "worker-500", "operations": [], "capabilities": [REPORTS]}
        await sockets[500].send(orjson.dumps({"type": "hub.register", "detail": reporter}), text=True)
        for socket in sockets:
            await socket.send(orjson.dumps({"type": "__subscribe", "detail": {"topics": ["t"]}}), text=True)
        await sockets[0].send(orjson.dumps({"type": "t", "detail": 1}), text=True)
        await go(page, "spokes")
        await expect(page.locator(".map .unreported")).to_have_count(999)
        await shows(page, "t: 0 of 1 have it, and 999 may")
        before = await run(page, CENTRES)
        assert sum(len(frame) for frame in received if '"status"' in frame) < 300_000
        received.clear()
        sockets[500].transport.abort()
        await expect(rows(page, "Missing")).to_have_text([re.compile("^worker-500.*offline")])
        assert sum(len(frame) for frame in received if '"status"' in frame) < 1_000
        assert await run(page, CENTRES) == before
        await mark(page, "worker-500").click()
        await expect(page.locator(".map text:not(.hub)")).to_have_text(["worker-500"])


async def test_a_tree_of_a_thousand_has_no_overlap_and_few_move_when_a_parent_leaves(page, site):
    topology = Topology("hub", Width(3, 50), Random(1).sample, lambda _: True)
    for at in range(1_000):
        topology.add(Node(f"n{at}", f"n{at}" if at < 500 else f"site{at % 70}"))
    sites = {node.id: node.site for node in topology.nodes.values()}

    async def arrange():
        parents = {node.id: {"parent": node.parent.id, "carrier": "gossip"} for node in topology.nodes.values()}
        some = [{"node_id": id, "name": id, "hub": "hub", "site": sites[id], **parents.get(id, {})} for id in sites]
        return await run(page, """
            window.arrange ??= (await import("/layout.js")).layout();
            const byId = all => new Map(all.map(one => [one.node_id, one]));
            const { spots } = arrange(byId([{ node_id: "hub" }]), byId(JSON.parse(given)), 1100, 560);
            return [...spots.values()].map(({ x, y }) => [x, y]);""", orjson.dumps(some).decode())  # fmt: skip

    await page.goto(f"{site}/app")
    before = await arrange()
    topology.remove("n5")
    after = await arrange()
    assert 0 < sum(one not in before for one in after) < 30
    for spots in (before, after):
        assert all(0 < x < 1100 and 0 < y < 560 for x, y in spots)
        assert min(dist(*pair) for pair in combinations(spots, 2)) > 5
