"""`BroadcastIncomplete`, in a real Prometheus that scrapes only the hubs, and in replayed scrapes."""

import asyncio
import signal
import sys
from contextlib import AsyncExitStack, ExitStack

import pytest

from broker import connect
from tests.cli.processes import Running
from tests.hub.cluster.rig import cluster_invite
from tests.hub.reports.rig import TOPIC, reaches
from tests.monitoring.alerts import replay
from tests.monitoring.alerts.rig import first_result, start_prometheus
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, a_hub

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

DEPEND_ON_LOAD = ("LoopLag", "StoreSlow")
DEVICES = f"""
import asyncio, signal, sys, broker

async def device(ticket, name, stopped):
    async with broker.connect(ticket, name=name, timeout=40) as spoke, spoke.subscribe({TOPIC!r}):
        await stopped.wait()

async def main(site, count, *tickets):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, (stopped := asyncio.Event()).set)
    await asyncio.gather(*(device(tickets[n % 2], f"{{site}}-{{n}}", stopped) for n in range(int(count))))

broker.run(main(*sys.argv[1:]))
"""


async def test_ten_of_twenty_devices_are_killed_before_a_broadcast(tmp_path):
    async with AsyncExitStack() as stack:
        a = await stack.enter_async_context(a_hub(http="127.0.0.1:0", **on_redis(tmp_path / "a")))
        b = await stack.enter_async_context(
            a_hub(http="127.0.0.1:0", **on_redis(tmp_path / "b"), join=cluster_invite(a))
        )
        run = stack.enter_context(ExitStack()).enter_context
        prometheus = run(start_prometheus(tmp_path, (a, b)))
        _, south, spare = (
            run(
                Running(
                    site, count, a.ticket, b.ticket, command=[sys.executable, "-c", DEVICES], errors=tmp_path / site
                )
            )
            for site, count in (("north", 10), ("south", 10), ("spare", 2))
        )
        publisher = await stack.enter_async_context(connect(a.ticket))
        async with asyncio.timeout(2 * TIMEOUT):
            while sum(len(hub.router.subscriptions) for hub in (a, b)) < 22:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        assert await asyncio.to_thread(spare.end, signal.SIGTERM) == 0
        south.process.kill()
        await publisher.publish(TOPIC, 1)
        await reaches(a, b, received=10, offline=10)

        alerts = await first_result(prometheus, 'ALERTS{alertname="BroadcastIncomplete", alertstate="firing"}')
        assert [(one["metric"]["topic"], one["metric"]["team"]) for one in alerts] == [(TOPIC, "shop")]
        offline = 'broker_coverage_missing_subscriber_seconds{status="offline"}'
        table = await first_result(prometheus, f"{offline} and on () count({offline}) >= 10")
        assert sorted(one["metric"]["spoke"] for one in table) == [f"south-{number}" for number in range(10)]
        everything = await first_result(prometheus, 'ALERTS and on () ALERTS{alertname="FleetOutage"}')
        fired = [one["metric"]["alertname"] for one in everything]
        assert sorted(name for name in fired if name not in DEPEND_ON_LOAD) == ["BroadcastIncomplete", "FleetOutage"]


def test_the_alert_counts_the_missing_of_all_hubs_and_ignores_brief_gaps(healthy):
    def scrape(seconds, topic=TOPIC, **statuses):
        name = "broker_coverage_subscribers"
        series = {(name, (("status", status), ("topic", topic))): count for status, count in statuses.items()}
        return healthy["hub"] | series | {("broker_coverage_missing_seconds", (("topic", topic),)): seconds}

    def hubs(*scrapes):
        return [replay.Target({"job": "hub", "instance": str(n)}, one) for n, one in enumerate(scrapes)]

    fine = scrape(0, received=500, late=1, unreported=1)
    assert replay.fired(hubs([fine, scrape(45, offline=5), fine, fine], [scrape(2, behind=5)] * 4)) == []
    lacking = hubs([fine] * 4, [scrape(90, behind=1, missed=3, late=4)] * 4, [scrape(70, offline=4)] * 4)
    summary = f"the newest event or file of topic {TOPIC} is not confirmed by 7 subscribers"
    assert (len(replay.fired(lacking)), replay.summaries(lacking, "BroadcastIncomplete")) == (1, {summary})

    firing = ['ALERTS{alertname="BroadcastIncomplete", alertstate="firing"}']
    before = [scrape(90, offline=4)] * 3
    restarts = [*before, replay.FAILED, scrape(200, offline=4)]
    for scrapes, fires in ((restarts[:-1], True), (restarts, True), ([*before, fine], False)):
        assert bool(replay.query(hubs(scrapes), firing)[0]) is fires
