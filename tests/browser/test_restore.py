"""A page reveals that its hub was put back from a copy, and waits for last values as a device does."""

from tests.browser.pages import IN_A_BROWSER, run, wait_for_value
from tests.browser.rig import READ, join
from tests.hub.history.restore_rig import Site

pytestmark = IN_A_BROWSER


async def test_a_page_is_a_witness_and_gets_the_released_values(page, site, tmp_path):
    async with Site(tmp_path, http="127.0.0.1:0", web={"origins": [site]}) as place:
        place.config["http"] = place.hub.http_address
        await place.publish("config.a", "a1")
        await place.publish("config.b", "b1")
        place.copy()
        await place.publish("config.a", "a2")
        await join(page, site, place.hub)
        await run(page, "await hub.call('hub.topics');")
        await place.restore()

        await wait_for_value(page, "hub.state", "open")
        await run(page, f"window.events = hub.subscribe('config.*', {{ since: 'last' }}); {READ}")
        await wait_for_value(page, "[events.verdict, events.why.includes('--accept-loss'), got]", ["unknown", True, []])
        await place.publish("config.a", "a3")
        await place.accept()
        await wait_for_value(page, "got", ["a3", "b1"])
        await place.publish("config.b", "b2")
        await wait_for_value(page, "got", ["a3", "b1", "b2"])
