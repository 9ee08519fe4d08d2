"""Listeners of broker.js that are removed and added while events arrive."""

from tests.browser.pages import IN_A_BROWSER, run, wait_for_value
from tests.browser.rig import hub_for, join, joined, publish
from tests.rig import MetricValues, until

pytestmark = IN_A_BROWSER


async def test_a_listener_that_is_replaced_in_one_task_loses_nothing(page, site):
    async with joined(page, site) as (hub, python):
        await run(page, """
            window.got = [];
            window.listen = () => {
                window.listener = event => {
                    got.push(event.detail);
                    hub.removeEventListener("t.a", listener);
                    listen();
                };
                hub.addEventListener("t.a", listener);
            };
            listen();
            await hub.call("hub.topics");""")  # fmt: skip
        await publish(python, range(200))
        await wait_for_value(page, "got", list(range(200)))
        await run(page, "hub.removeEventListener('t.a', listener);")
        await until(lambda: not MetricValues(hub)("patterns"))


async def test_a_new_listener_subscribes_again_after_a_refusal(page, site):
    access = {"default": ["none"], "scopes": {"none": {}}}
    async with hub_for(site, access=access) as hub:
        await join(page, site, hub)
        await run(page, "window.first = () => {}; hub.addEventListener('t.a', first);")
        await wait_for_value(page, "errors", ["ACCESS_DENIED"])
        await run(page, "hub.removeEventListener('t.a', first); hub.addEventListener('t.a', () => {});")
        await wait_for_value(page, "errors", ["ACCESS_DENIED"] * 2)
