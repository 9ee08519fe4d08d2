"""A page with the option ``receipts`` tells the hub which events it has."""

import json
from contextlib import AsyncExitStack

import pytest
from playwright.async_api import Error

from broker.protocol.reports.message import SubscriberReport
from tests.browser.pages import IN_A_BROWSER, run, wait_for_value
from tests.browser.rig import hub_for, join, publish, subscribe
from tests.browser.verdicts_rig import REPLAY, History
from tests.ports import free_port
from tests.rig import TIMEOUT, MetricValues, spokes, until

pytestmark = IN_A_BROWSER


async def statuses(spoke, event, timeout=TIMEOUT):
    return [one.status for one in (await spoke.receipts("t.a", event, timeout=timeout)).subscribers]


async def test_a_display_counts_through_an_absence_and_a_restart_of_the_hub(page, site, tmp_path):
    config = {"data": tmp_path, "http": f"127.0.0.1:{free_port()}"}
    async with AsyncExitStack() as stack:
        async with hub_for(site, **config) as hub:
            (python,) = await stack.enter_async_context(spokes(hub.url, "python"))
            before = await python.publish("t.a", 0, confirm=True)
            await join(page, site, hub, receipts=True)
            await subscribe(page)
            assert await statuses(python, await python.publish("t.a", 1)) == ["received"]
            assert await statuses(python, before, 0) == ["late"]
            await page.goto(f"{site}/elsewhere")
            await until(lambda: MetricValues(hub)("spokes_connected") == 1)
            event = await python.publish("t.a", 2, confirm=True)
            assert await statuses(python, event, 0) == ["offline"]
            await join(page, site, hub, receipts=True)
            await run(page, "hub.subscribe('t.*', { since: 'last' })")
            assert await statuses(python, event) == ["received"]
        async with hub_for(site, **config):
            assert await statuses(python, event) == ["received"]
            await python.close()


async def test_closing_sends_a_last_report_that_counts_each_event_once(page, site):
    async with hub_for(site) as hub, spokes(hub.ticket, "python") as (python,):
        await publish(python, range(5))  # the hub would otherwise cap a double count
        await join(page, site, hub, receipts=True)
        await run(page, "window.setTimeout = () => 0; hub.subscribe('t.a')")
        await subscribe(page)
        event = await python.publish("t.a", "é" * 500)
        await wait_for_value(page, "got.length", 1)
        assert await statuses(python, event, 0) == ["behind"]
        await run(page, "hub.close()")
        await until(lambda: MetricValues(hub)("spokes_connected") == 1)
        assert await statuses(python, event, 0) == ["received"]
        metrics = MetricValues(hub)
        assert metrics("subscriber_received_events_total") == metrics("delivery_seconds_count") == 1
        assert 1_000 < metrics("subscriber_received_bytes_total") < 1_300


async def test_reports_are_off_by_default_and_not_for_observers(page, site):
    async with hub_for(site) as hub, spokes(hub.ticket, "python") as (python,):
        with pytest.raises(Error, match="either receipts or observer"):
            await join(page, site, hub, receipts=True, observer=True)
        await join(page, site, hub)
        await subscribe(page)
        assert await statuses(python, await python.publish("t.a", 1)) == ["unreported"]


async def replay(page, site, histories):
    """Yield for each history the events that the page has read, those that it has reported, and the reports' rows."""
    await page.goto(f"{site}/app")
    for result in json.loads(await page.evaluate(f"given => ({REPLAY})(given, true)", json.dumps(histories))):
        rows = [row for one in result["reports"] for row in SubscriberReport.read(one).sequences]
        reported = {
            (*row[:3], seq)
            for row in rows
            for seq in range(row.first, row.last + 1)
            if not any(a <= seq <= b for a, b in row.lost)
        }
        yield {tuple(detail) for read in result["read"] for detail in read}, reported, rows


async def test_a_page_reports_exactly_the_events_that_it_delivers(page, site):
    async for read, reported, _ in replay(page, site, [History(seed).steps for seed in range(100)]):
        assert reported == read


@pytest.mark.parametrize("losses", [20, 1_030])
async def test_losses_beyond_the_limits_on_ranges_are_not_reported_as_received(page, site, losses):
    steps = [["subscribe", {"pattern": "t"}], ["answer", {"tag": 0, "mark": ["l", 1], "at": []}]]
    for seq in range(2, 2 * losses + 1, 2):
        origin = {"author": "ann", "epoch": "1"}
        steps.append(
            ["say", {"type": "topic.lost", "detail": {"topic": "t", **origin, "from": seq - 1, "to": seq - 1}}]
        )
        steps.append(["say", {"type": "t", "detail": ["t", "ann", "1", seq], "meta": {**origin, "seq": seq}}])
    ((read, reported, (row,)),) = [one async for one in replay(page, site, [steps])]
    assert sorted(reported) == sorted(read)[-16:]
    assert row.counts.lost == row.counts.stream_events == losses
