"""curl can publish and call over TLS and behind nginx, and a web page cannot, even with a token."""

import asyncio
import json
import subprocess

from broker.lab.authority import Authority
from tests.browser.pages import IN_A_BROWSER, run
from tests.browser.rig import proxied
from tests.hub.http_rig import CONFIG, NODE_ID, TOKEN, subscribed
from tests.rig import MetricValues, a_hub, details, take, until

pytestmark = IN_A_BROWSER


async def curl(url, authority, body):
    command = ["curl", "-sS", "--noproxy", "*", "--cacert", authority, "-u", f":{TOKEN}", "-d", body, url]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command))


async def publish_and_call(hub, url, authority):
    async with subscribed(hub) as events:
        assert (await curl(f"{url}/publish/t.a?receipts=20", authority, '{"cents": 199}'))["receipts"]["complete"]
        assert details(await take(events, 1)) == [{"cents": 199}]
    listed = await curl(f"{url}/call/hub.spokes", authority, "")
    assert [row["transport"] for row in listed if row["node_id"] == NODE_ID] == ["http"]


async def test_curl_over_tls(tmp_path):
    issued = (authority := Authority(tmp_path)).issue("hub", ["127.0.0.1"])
    async with a_hub(**CONFIG, web={"cert": issued.cert, "key": issued.key}) as hub:
        await publish_and_call(hub, f"https://{hub.http_address}", authority.file)


async def test_curl_behind_nginx(tmp_path, site):
    async with proxied(tmp_path, site, admission=CONFIG["admission"]) as (hub, origin):
        await publish_and_call(hub, f"{origin}/hub", tmp_path / "fullchain.pem")
    async with proxied(tmp_path, site, without="proxies", admission=CONFIG["admission"]) as (_, origin):
        assert "web.proxies" in (await curl(f"{origin}/hub/publish/t.a", tmp_path / "fullchain.pem", "1"))["message"]


async def test_a_page_publishes_nothing(browser, site):
    async with a_hub(**CONFIG) as hub, await browser.new_context() as context:
        page, given = await context.new_page(), {"url": f"http://{hub.http_address}/publish/t.a", "token": TOKEN}
        request = "const request = { method: 'POST', body: '1', headers: { Authorization: `Bearer ${given.token}` } };"
        await page.goto(f"http://{hub.http_address}/healthz")  # the same origin, as after DNS rebinding
        assert await run(page, f"{request} return (await fetch(given.url, request)).status", given) == 403
        await page.goto(f"{site}/app")
        await run(page, request + """
            await fetch(given.url, request).catch(() => {}); // its preflight fails
            await fetch(given.url, { ...request, mode: "no-cors" }).catch(() => {});
            navigator.sendBeacon(given.url, "1");
            document.body.innerHTML = `<form method=post enctype=text/plain><input name='"' value='"'></form>`;
            document.forms[0].action = given.url.replace("//", `//any:${given.token}@`);
            setTimeout(() => document.forms[0].submit());""", given)  # fmt: skip
        await until(lambda: MetricValues(hub)("refused_total", reason="origin") == 4)
        assert MetricValues(hub)("connects_total") == 0
