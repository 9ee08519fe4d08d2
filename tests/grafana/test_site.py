"""The dashboards in a Prometheus that is not the testbed's: other job names and exporters, two installations, no
recording rules, one scrape a minute."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest
from aiohttp import web
from prometheus_client.parser import text_string_to_metric_families

from broker import Hub
from broker.monitoring.boards import BOARDS, render_dashboards
from broker.protocol.reports.receipts import PRECEDENCE
from grafana.boards import fill
from grafana.stage import RULES, run_prometheus
from tests.grafana.reader import Reader, eventually
from tests.grafana.rig import Scrape, backfill
from tests.rig import TIMEOUT, MetricValues, a_hub, serving, spokes, take, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

PROD, TEST = 'namespace="prod"', 'namespace="test"'
UNKNOWN = ("No data from hubs", "orange")
NO_ALERT = ("No alert is firing, or alerts.yml is not loaded", "text")
HEALTHY = [(1, "green"), (0, "green"), NO_ALERT]
COVERAGE = "Who has the newest event"


def health(shown: Reader) -> list[tuple[float | str, str]]:
    return [*shown.column("Hubs", "Up"), shown.look("Targets down"), *shown.column("Alerts firing", "Count")]


def address(hub: Hub) -> str:
    return urlsplit(hub.url).netloc


async def broadcast(hub: Hub, events: int, subscribers: int) -> None:
    """Publish on a new topic, and wait until the subscribers have reported all events."""
    async with AsyncExitStack() as stack:
        publisher, *readers = await stack.enter_async_context(spokes(hub.ticket, "publisher", *"r" * subscribers))
        subscriptions = [await stack.enter_async_context(one.subscribe("news")) for one in readers]
        for one in subscriptions:
            await one.settle(TIMEOUT)
        for number in range(events):
            await publisher.publish("news", number)
        for one in subscriptions:
            await take(one, events)
        await until(lambda: MetricValues(hub)("subscriber_received_events_total") >= events * subscribers)


@asynccontextmanager
async def database_exporter() -> AsyncIterator[str]:
    async def metrics(_: web.BaseRequest) -> web.Response:
        started = f"process_start_time_seconds {time.time()}"
        return web.Response(text=f"process_resident_memory_bytes 9e9\nprocess_cpu_seconds_total 1\n{started}\n")

    runner = web.ServerRunner(web.Server(metrics))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def test_each_installation_sees_only_itself(tmp_path: Path) -> None:
    """Two hubs have the same job and instance, beside a database, a dead printer and an alert that always fires."""
    watchdog = tmp_path / "watchdog.yml"
    theirs = {"alert": "Watchdog", "expr": "vector(1)", "labels": {"namespace": "prod"}}
    ours = {"alert": "Down", "expr": 'up{namespace="test"} == 0', "labels": {"product": "broker"}}
    watchdog.write_text(json.dumps({"groups": [{"name": "site", "rules": [theirs, ours]}]}))
    async with AsyncExitStack() as stack, AsyncExitStack() as test_installation:
        prod = await stack.enter_async_context(a_hub(http="127.0.0.1:0"))
        test = await test_installation.enter_async_context(a_hub(http="127.0.0.1:0"))
        printer = stack.enter_context(socket.socket())
        printer.bind(("127.0.0.1", 0))  # and does not listen
        targets = [
            (address(prod), {"job": "bus", "instance": "hub:9464", "namespace": "prod"}),
            (address(test), {"job": "bus", "instance": "hub:9464", "namespace": "test"}),
            (await stack.enter_async_context(database_exporter()), {"job": "hub", "namespace": "prod"}),
            (f"127.0.0.1:{printer.getsockname()[1]}", {"job": "snmp", "namespace": "prod"}),
        ]
        start = int(time.time())
        rules = [watchdog, RULES / "rules.yml"]
        prometheus = stack.enter_context(run_prometheus(tmp_path / "prometheus", targets, rules))

        def looks(selector: str, *titles: str) -> list[tuple[float | str, str]]:
            return list(map(Reader(prometheus, start, selector=selector).look, titles))

        def health_of(selector: str) -> list[tuple[float | str, str]]:
            return health(Reader(prometheus, start, selector=selector))

        await asyncio.gather(broadcast(prod, 30, 2), broadcast(test, 5, 1))
        await asyncio.to_thread(prometheus.wait_until, 'count(count_over_time(up[1m]) > 2 or ALERTS{job=""})', 5)
        await eventually(lambda: health_of(PROD), HEALTHY)
        await eventually(lambda: health_of(TEST), HEALTHY)
        for selector, count in {PROD: 60, TEST: 5, "": 65, 'namespace=~"[[:alpha:]]rod$"': 60}.items():
            await eventually(lambda selector=selector: looks(selector, "Delivered"), [(count, "text")])
        assert looks('namespace="other"', "Events lost", "Events waiting") == [UNKNOWN] * 2
        assert health_of('namespace="other"') == [UNKNOWN, UNKNOWN, NO_ALERT]

        shown = Reader(prometheus, start, selector=PROD)
        for title in ("Processor", "Memory"):
            await eventually(lambda title=title: list(Reader(prometheus, start).lines(title)), ["hub:9464"])
        assert shown.lines("Delivered", job="snmp") == {}
        restarts = shown.boards["overview.json"]["annotations"]["list"][0]["expr"]
        assert "hub" not in [labels["job"] for labels, _ in shown.query(restarts)], "that job is the database"

        await test_installation.aclose()
        dead = stack.enter_context(socket.socket())
        dead.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        dead.bind(("127.0.0.1", int(targets[1][0].rpartition(":")[2])))  # the port stays ours
        await eventually(lambda: health_of(TEST), [(0, "red"), (1, "red"), (1, "red")])
        await eventually(lambda: health_of(PROD), HEALTHY)
        await eventually(lambda: health_of("")[:2], [(0, "red"), (1, "red")])  # the hubs share a row


async def scrape(hub: Hub) -> Scrape:
    def read() -> str:
        with urlopen(f"http://{address(hub)}/metrics", timeout=TIMEOUT) as answer:
            return answer.read().decode()

    samples = [
        one for family in text_string_to_metric_families(await asyncio.to_thread(read)) for one in family.samples
    ]
    return {
        one.name + "{" + "".join(f"{name}={json.dumps(value)}," for name, value in one.labels.items()): one.value
        for one in samples
    } | {"up{": 1}


async def test_one_scrape_a_minute_without_rules(tmp_path: Path) -> None:
    """A broadcast begins and ends between two scrapes. Later the hub restarts, and then it stays down."""

    async def works() -> None: ...

    async with (
        a_hub(http="127.0.0.1:0", data=tmp_path / "hub") as hub,
        serving(hub.ticket, "service", works=works),
        spokes(hub.ticket, "caller") as [caller],
    ):
        before = await scrape(hub)
        await caller.call("works")
        await broadcast(hub, 30, 2)
        samples = MetricValues(hub)("loop_lag_seconds_count")
        await until(lambda: MetricValues(hub)("loop_lag_seconds_count") > samples)  # a percentile needs one
        after = await scrape(hub)
    async with a_hub(http="127.0.0.1:0") as hub:
        restarted = await scrape(hub)
    scrapes = [before] * 3 + [after] * 7 + [restarted] * 3 + [{"up{": 0}] * 10
    start = int(time.time()) - 3600
    for minute, one in enumerate(scrapes):  # the process has just started at minute 10, and only then
        if "process_start_time_seconds{" in one:
            scrapes[minute] = one | {"process_start_time_seconds{": start + (550 if minute >= 10 else -999)}
    backfill(tmp_path / "prometheus", start, hub=scrapes)

    with run_prometheus(tmp_path / "prometheus", []) as prometheus:

        def during(first: int, last: int) -> Reader:
            return Reader(prometheus, start + first * 60 + 10, start + last * 60 + 10)

        shown = during(0, 4)
        assert health(shown) == HEALTHY
        assert [shown.value(title) for title in ("Published", "Delivered")] == [30, 60]
        # Grafana's rate window is four scrape intervals.
        empty = [
            (panel.title, legend)
            for board in BOARDS
            for panel in board.panels
            for legend, query in panel.queries.items()
            if (not panel.empty or panel.title == "Latency") and not shown.query(query, window=240)
        ]
        assert empty == []

        assert during(4, 9).value("Delivered") == 0, "the broadcast was before this time range"
        assert during(0, 12).value("Delivered") == 60, "the restart does not erase it"
        restarts = shown.boards["overview.json"]["annotations"]["list"][0]["expr"]
        assert [minute for minute in range(13) if during(0, minute).query(restarts)] == [10]
        assert health(during(0, 22)) == [(0, "red"), (1, "red"), NO_ALERT]


def covering(topic: str, **counts: int) -> Scrape:
    """Return a hub's coverage metrics for a topic. It names one subscriber if any is offline."""
    series = f'broker_coverage_subscribers{{topic="{topic}",status="%s",'
    found: Scrape = {series % status: counts.get(status, 0) for status in PRECEDENCE}
    found[f'broker_coverage_missing_seconds{{topic="{topic}",'] = 90 * ("offline" in counts)
    named = f'broker_coverage_missing_subscriber_seconds{{topic="{topic}",spoke="pump",node_id="ab",status="offline",'
    return found | ({named: 90} if "offline" in counts else {})


async def test_the_tables_add_up_a_cluster_and_are_not_green_without_one_of_its_hubs(tmp_path: Path) -> None:
    async with a_hub(http="127.0.0.1:0", limits={"connections": 4}, store={"bytes": 1 << 20}) as hub:
        idle = await scrape(hub)
        async with spokes(hub.ticket, "worker") as (worker,), worker.subscribe("jobs", group="w"):
            for _ in range(4):
                await worker.publish("jobs", "x" * (1 << 16))
            await worker.flush(TIMEOUT)
            busy = await scrape(hub)
    first = busy | covering("config", received=500, offline=10, late=7) | covering("news", received=3, unreported=2)
    device = 'broker_coverage_%s_subscriber_seconds{topic="x",spoke="%s",node_id="%s",status="%s",'
    first |= {device % ("missing", "pump", "ab", "offline"): 1, device % ("absent", "pump", "ab", "gone"): 2}
    first |= {device % ("absent", "till", "cd", "gone"): 5, device % ("absent", "door", "ef", "shut_down"): 7}
    second = idle | covering("config", received=487, behind=2, missed=1) | covering("news", received=4)
    second['broker_coverage_steps{topic="config",step="postponed",'] = 2
    first['broker_coverage_steps{topic="config",step="failed",'] = 1
    first['broker_coverage_failed_subscriber_seconds{topic="config",spoke="oven",node_id="gh",'] = 80
    start = int(time.time()) - 3600
    second_stops = [idle, second | covering("local", received=2)] + [{"up{": 0}] * 10
    backfill(tmp_path / "prometheus", start, a=[idle] + [first] * 11, b=second_stops)

    with run_prometheus(tmp_path / "prometheus", []) as prometheus:
        before, both, alone = (Reader(prometheus, start, start + 60 * minute + 10) for minute in (0, 1, 11))
        [(text, colour)] = before.column(COVERAGE, "Missing")
        assert (text[:26], colour) == ("No hub reports a broadcast", "text")

        config = {"Received by": 987, "of": 1000, "Missing": 13, "For": 90, "Not named": 12, "Hubs down": 0}
        config |= {"Late or unreported": 7, "Postponed": 2, "Failed": 1}
        assert both.rows(COVERAGE, topic="config") == [{"Topic": "config", **config}]
        assert both.column(COVERAGE, "Missing") == [(13, "orange"), (0, "green"), (0, "green")]
        named = {"Topic": "config", "Spoke": "pump", "NodeId": "ab", "Status": "offline", "For": 90}
        assert [both.rows("Missing subscribers", topic=topic) for topic in ("config", "news")] == [[named], []]
        assert [(row["Spoke"], row["For"]) for row in both.rows("Missing subscribers")] == [("till", 5), ("pump", 90)]
        assert both.rows("Failed devices") == [{"Topic": "config", "Spoke": "oven", "NodeId": "gh", "For": 80}]
        assert both.rows("Shut down cleanly") == [{"Spoke": "door", "NodeId": "ef", "For": 7}]
        assert both.column("Hubs", "Connections free") == [(0.75, "green"), (1, "green")]
        assert [row["Store free"] for row in both.rows("Hubs")] == [pytest.approx(0.75, abs=0.01), 1]

        assert [row["Topic"] for row in alone.rows(COVERAGE)] == ["config", "local", "news"]
        assert alone.column(COVERAGE, "Missing") == [(10, "orange"), ("Unknown", "text"), ("Unknown", "text")]
        assert alone.column(COVERAGE, "Hubs down") == [(1, "red")] * 3
        assert alone.column("Hubs", "Up") == [(1, "green"), (0, "red")]


def expect_panels(folder: Path, series: list[dict[str, str]], values: dict[str, int | None]) -> None:
    """Assert the values of Overview panels after 28 minutes of these promtool series, with the recording rules.

    The value of a table is the sum of its first column.
    """
    panels = {one["title"]: one for one in json.loads(render_dashboards()["overview.json"])["panels"]}
    checks = [
        {
            "expr": fill(f"sum({panels[title]['targets'][0]['expr']})", window=240, span=600, end=28 * 60),
            "eval_time": "28m",
            "exp_samples": [] if value is None else [{"value": value}],
        }
        for title, value in values.items()
    ]
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": checks}]
    (folder / "test.yml").write_text(json.dumps({"rule_files": [str(RULES / "rules.yml")], "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", folder / "test.yml"], capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def test_traffic_between_hubs_does_not_reduce_the_saving(tmp_path: Path) -> None:
    series = [
        {"series": f'{metric}topic="{topic}"}}', "values": f"0x22 {size}x8"}
        for topic, sizes in {"news": (500, 100), "replies": (0, 9_000)}.items()
        for metric, size in zip(
            ('broker_subscriber_received_bytes_total{carrier="gossip",', "broker_topic_gossip_sent_bytes_total{"),
            sizes,
            strict=True,
        )
    ]
    expect_panels(tmp_path, series, {"Saved by gossip": 400})


@pytest.mark.parametrize(("errors", "waiting"), [("3x30", 0), ("0+1x30", None)])
def test_a_failing_store_does_not_show_an_empty_queue(tmp_path: Path, errors: str, waiting: int | None) -> None:
    series = [
        {"series": "broker_connects_total", "values": "1x30"},
        {"series": "broker_store_errors_total", "values": errors},
    ]
    expect_panels(tmp_path, series, {"Events waiting": waiting, "Groups without members": waiting})


@pytest.mark.parametrize(
    ("first", "second", "new"),
    [
        pytest.param("7x22 stale", "_x23 7x7", 0, id="moves"),
        pytest.param("7x20 8 8 stale", "_x23 8 10x6", 3, id="moves and grows"),
        pytest.param("7x5 stale", "_x23 9x7", 2, id="returns after an outage"),
        pytest.param("7x5 stale", "_x10 1x12 3x7", 2, id="the group was created again"),
        pytest.param("_", "_x23 4x7", 4, id="a new group"),
    ],
)
def test_dead_letters_count_once_whichever_hub_coordinates(tmp_path: Path, first: str, second: str, new: int) -> None:
    series = [
        {"series": f'broker_name_dead_total{{job="bus",instance="{instance}",name="mail"}}', "values": values}
        for instance, values in {"a": first, "b": second}.items()
    ]
    expect_panels(tmp_path, series, {"Dead letters": new})


def test_a_postponed_event_is_not_the_oldest(tmp_path: Path) -> None:
    ages = {'oldest_seconds{name="mail"}': 900, 'due_seconds{name="mail"}': 0, 'due_seconds{name="jobs"}': 40}
    series = [{"series": f"broker_name_{name}", "values": f"{age}x30"} for name, age in ages.items()]
    expect_panels(tmp_path, series, {"Oldest event": 40})


def test_the_rules_show_a_hub_that_never_answered_as_down(tmp_path: Path) -> None:
    series = [
        {"series": f'{name}{{job="bus",instance="a"}}', "values": "1x30"} for name in ("up", "broker_connects_total")
    ]
    series.append({"series": 'up{job="bus",instance="b"}', "values": "0x30"})
    expect_panels(tmp_path, series, {"Hubs": 1, "Targets down": 1})


@pytest.mark.parametrize(("replaced", "down"), [(False, 1), (True, 0)])
def test_the_rules_show_a_hub_that_left_service_discovery_as_down(tmp_path: Path, replaced: bool, down: int) -> None:
    lives = {"stays": "1x30", "leaves": "1x20 stale"} | ({"comes": "_x20 1x10"} if replaced else {})
    series = [
        {"series": f'{metric}{{job="bus",instance="{instance}"}}', "values": values}
        for instance, values in lives.items()
        for metric in ("up", "broker_build_info", "broker_connects_total")
    ]
    expect_panels(tmp_path, series, {"Hubs": 2 - down, "Targets down": down})
