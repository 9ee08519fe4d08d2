"""Incidents of real processes fire an alert that names the subject, in Prometheus and in the console.

Each is recorded, and replayed at one scrape a minute beside a second installation and other exporters.
"""

import asyncio
import signal
import time
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest

from benchmarks.deployment import DeploymentRig
from broker import SpokeOptions
from broker.cli.spoke_http import spoke_http
from broker.errors import AccessDenied, CallError
from broker.lab.authority import Authority
from broker.lab.wan import PUBLISHER, Firewall, spoke_hosts
from broker.monitoring.alerts.table import RULES
from broker.monitoring.exposition import encode
from broker.relay import RelayConfig, RelayServer
from tests.cli.processes import Running, broker
from tests.hub.cluster.rig import cluster_invite, keep_stopped_hubs
from tests.monitoring.alerts import replay
from tests.monitoring.alerts.replay import FAILED, FILTERED, Target, fetch, names, parse, without_lag
from tests.redis.in_memory_rig import on_redis
from tests.rig import TIMEOUT, MetricValues, a_hub, a_peer, cut, serving, spokes, until

pytestmark = [pytest.mark.system, pytest.mark.timeout(120)]

SITE = {"job": "pods", "namespace": "prod", "team": "shop"}
IN_CONSOLE = {rule.name for rule in RULES if rule.console}


def scrape(hub):
    return without_lag(parse(encode(hub.router.metrics.registry).body.decode()))


async def scrape_at(address):
    return without_lag(parse(await asyncio.to_thread(fetch, address)))


def minutes(scrapes):
    """Hold the first scrape for five minutes, and the last one for six."""
    return [scrapes[0]] * 4 + scrapes + [scrapes[-1]] * 5


@pytest.fixture
def expect(neighbours):
    """A function that checks that exactly these alerts fire, each with this text in its summary.

    Its keyword arguments are the scrapes of each target, by the target's name.
    """

    def expect(alerts, **recorded):
        ours = [Target({**SITE, "instance": f"{name}:9464"}, minutes(scrapes)) for name, scrapes in recorded.items()]
        targets = [*ours, *neighbours(len(ours[0].scrapes))]
        found = replay.fired(targets)
        assert names(found) == set(alerts)
        assert all(SITE.items() <= one.items() for one in found)
        if found:
            assert sorted(map(str, replay.fired(targets, sites=FILTERED))) == sorted(map(str, found))
        for name, text in alerts.items():
            shown = replay.summaries(ours, name)
            assert any(text in summary for summary in shown), shown
        in_console = replay.console(minutes(recorded["hub"]))
        assert set(in_console) == names(one for one in found if one["instance"] == "hub:9464") & IN_CONSOLE
        return in_console

    return expect


@asynccontextmanager
async def hub_process(directory):
    with Running("hub", "--open", "--http", "127.0.0.1:0", "--json", errors=directory / "hub.log") as hub:
        hub.ready = await asyncio.to_thread(hub.row)
        yield hub


async def test_a_hub_is_killed_once_and_then_in_a_loop(expect, tmp_path):
    runs = []
    for _ in range(4):
        async with hub_process(tmp_path) as hub:
            runs.append(await scrape_at(hub.ready["http"]))
    expect({"HubDown": "hub hub:9464 cannot be scraped"}, hub=[runs[0], FAILED])
    expect({}, hub=runs[:2])
    expect({"HubRestarts": "hub hub:9464 restarted 3 times"}, hub=runs)


async def test_a_hub_stands_still_between_two_scrapes(expect, tmp_path):
    timers, lag = ("broker_loop_lag_seconds_count", ()), ("broker_loop_lag_seconds_sum", ())
    async with hub_process(tmp_path) as hub:
        before = after = parse(fetch(hub.ready["http"]))
        hub.process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(7)
        hub.process.send_signal(signal.SIGCONT)
        while after[lag] < before[lag] + 6:
            after = parse(await asyncio.to_thread(fetch, hub.ready["http"]))

    # Each minute adds 120 timers that are on time, so the stall is far below one percent of them.
    def on_time(one, minute):
        return {
            key: value + 120 * minute * (key == timers or "lag_seconds_bucket" in key[0]) for key, value in one.items()
        }

    scrapes = [on_time(one, minute) for minute, one in enumerate([before] * 4 + [after] * 4)]
    expect({"LoopLag": "the event loop of hub:9464 lost"}, hub=scrapes)


async def fail():
    raise RuntimeError("no database")


async def succeed():
    return None


@pytest.mark.parametrize(("failures", "rounds"), [(1, 8), (30, 1)], ids=["one call a minute", "a first burst"])
async def test_one_operation_fails_beside_a_busy_one(expect, failures, rounds):
    async with a_hub() as hub, serving(hub.ticket, "shop", pay=fail, browse=succeed), a_peer(hub.ticket) as caller:
        scrapes = [scrape(hub)]
        for _ in range(rounds):
            for number, operation in enumerate(["pay"] * failures + ["browse"] * 30 * failures):
                caller.send("call.requested", {"requestId": str(number), "operationId": operation, "input": {}})
                await caller.receive("call.error" if operation == "pay" else "call.responded")
            scrapes.append(scrape(hub))
    alerts = {"CallsFailing": "100% of the calls to operation pay through hub hub:9464"}
    assert "operation pay" in expect(alerts, hub=scrapes)["CallsFailing"]


async def test_an_operation_is_slow(expect):
    async def report():
        await asyncio.sleep(1.1)

    async with a_hub() as hub, serving(hub.ticket, "shop", report=report), a_peer(hub.ticket) as caller:
        before = scrape(hub)
        for number in range(20):
            caller.send("call.requested", {"requestId": str(number), "operationId": "report", "input": {}})
        await until(lambda: MetricValues(hub)("calls_total", operation="report") == 20)
        after = scrape(hub)
    expect({"CallsSlow": "20 calls to report through hub hub:9464"}, hub=[before, after])


async def test_one_typo_and_a_replay_of_a_trimmed_topic_fire_nothing(expect, tmp_path):
    config = {"data": tmp_path, "topics": {"retention": {"prices": {"events": 10}}}}
    async with (
        a_hub(**config) as hub,
        spokes(hub.ticket, "reader") as (reader,),
        spoke_http("127.0.0.1:0", reader) as http,
    ):
        for number in range(1_000):
            await reader.publish("prices", number)
        await reader.flush()
        await until(lambda: MetricValues(hub)("store_removed_total"))
        before = scrape(hub), await scrape_at(http)
        assert "OPERATION_NOT_FOUND" in (await asyncio.to_thread(broker, "call", hub.ticket, "hub.spoke")).stderr
        async with reader.subscribe("prices", since="start") as events:
            assert (await anext(events)).detail > 0
            while (await anext(events)).detail != 999:
                pass
            await until(lambda: MetricValues(hub)("subscriber_received_events_total"))
            after = scrape(hub), await scrape_at(http)
    expect({}, hub=[before[0], after[0]], spoke=[before[1], after[1]])


async def test_the_hub_loses_events_of_a_new_topic(expect):
    async with a_hub(topics={"ring_events": 16}) as hub, a_peer(hub.ticket) as peer:
        before = scrape(hub)
        peer.send("__subscribe", {"topics": ["ticks"], "policy": "drop_oldest"})
        peer.send("topic.pause", {"topics": ["ticks"]})
        for number in range(56):
            peer.send("ticks", number)
        peer.send("topic.resume", {"topics": ["ticks"]})
        await until(lambda: MetricValues(hub)("events_lost_total") == 40)
        after = scrape(hub)
    alerts = {"EventsLost": "40 events lost on topic ticks at hub:9464", "DeliveriesDropped": "of topic ticks"}
    assert expect(alerts, hub=[before, after])["EventsLost"].startswith("40 events lost on topic ticks")
    expect({}, hub=[None, after])  # a hub that is new to Prometheus brings its whole history


async def test_a_subscriber_drops_events(expect):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "reader", options=SpokeOptions(subscription_events=10)) as (reader,),
        spoke_http("127.0.0.1:0", reader) as http,
        reader.subscribe("ticks", policy="drop_oldest"),
    ):
        before = scrape(hub), await scrape_at(http)
        for number in range(100):
            await reader.publish("ticks", number)
        await until(lambda: MetricValues(hub)("subscriber_dropped_events_total") == 90)
        after = scrape(hub), await scrape_at(http)
    expect({"SubscribersMissEvents": "90 events of topic ticks"}, hub=[before[0], after[0]])
    expect({"SubscribersMissEvents": "at spoke:9464"}, hub=[before[0]] * 2, spoke=[before[1], after[1]])


async def test_a_listener_keeps_raising(expect):
    async with a_hub() as hub, spokes(hub.ticket, "mail") as (spoke,), spoke_http("127.0.0.1:0", spoke) as http:
        failed = []

        @spoke.on("orders")
        async def send_mail(event):
            failed.append(event)
            raise RuntimeError("no mail server")

        await until(lambda: hub.router.topics.by_name.get("orders") or MetricValues(hub)("patterns"))
        before = await scrape_at(http)
        for number in range(10):
            await spoke.publish("orders", number)
        await until(lambda: len(failed) == 10)
        scrapes = {"hub": [scrape(hub)] * 2, "spoke": [before, await scrape_at(http)]}
    expect({"HandlersFailing": "listener handlers of spoke spoke:9464 failed 10 times"}, **scrapes)


def aged(scrapes):
    """Let a minute pass between scrapes for the ages of consumer groups' events, unless they are 0."""
    ages = ("broker_name_oldest_seconds", "broker_name_due_seconds")
    return [
        {key: value + 60 * minute if value and key[0] in ages else value for key, value in one.items()}
        for minute, one in enumerate(scrapes)
    ]


async def test_a_consumer_group_falls_behind(expect, tmp_path):
    async with (
        a_hub(data=tmp_path) as hub,
        spokes(hub.ticket, "worker") as (worker,),
        worker.subscribe("jobs", group="resizers"),
    ):
        scrapes = [scrape(hub)]
        for _ in range(8):
            for number in range(100):
                await worker.publish("jobs", number)
            await worker.flush()
            scrapes.append(scrape(hub))
    assert "resizers" in expect({"NameBacklog": "consumer group resizers is"}, hub=aged(scrapes))["NameBacklog"]
    expect({}, hub=aged(scrapes[::-1])[:-1] + scrapes[:1])  # as old, but shrinking


async def test_a_postponed_job_is_no_backlog(expect):
    async with a_hub() as hub, spokes(hub.ticket, "worker") as (worker,), worker.subscribe("jobs", group="w") as jobs:
        await worker.publish("jobs", 1)
        (await anext(jobs)).postpone(3600)
        await until(lambda: MetricValues(hub)("name_failed") and MetricValues(hub)("name_oldest_seconds"))
        expect({}, hub=aged([scrape(hub)] * 9))


async def test_a_publish_is_denied(expect):
    access = {"default": ["shop"], "scopes": {"shop": {"publish": ["orders.*"]}}}
    async with a_hub(access=access) as hub, spokes(hub.ticket, "till") as (till,):
        before = scrape(hub)
        with pytest.raises(CallError):
            await till.call("mistyped", timeout=TIMEOUT)
        expect({}, hub=[before, scrape(hub)])
        with suppress(AccessDenied):
            await till.publish("refunds")
            await till.flush(TIMEOUT)
        after = scrape(hub)
    expect({"AccessDenied": "hub hub:9464 denied 1 request to publish"}, hub=[before, after])


async def test_a_service_keeps_losing_its_connection(expect):
    async with a_hub() as hub, spokes(hub.ticket, "service") as (service,), spoke_http("127.0.0.1:0", service) as http:
        scrapes = {"hub": [scrape(hub)], "spoke": [await scrape_at(http)]}
        for connects in range(2, 22):
            cut(hub, "service")
            await until(lambda: hub.router.metrics.connects == connects and service.connected)  # noqa: B023
            if connects % 4 == 1:
                scrapes["hub"].append(scrape(hub))
                scrapes["spoke"].append(await scrape_at(http))
    expect({"ConnectionChurn": "hub:9464 lost 20 connections"}, hub=scrapes["hub"])
    expect({"ConnectionChurn": "spoke:9464 lost 20 connections"}, **scrapes)


async def test_a_peer_hub_is_unreachable(expect, tmp_path, monkeypatch):
    keep_stopped_hubs(monkeypatch)
    async with a_hub(**on_redis(tmp_path / "one")) as hub:
        async with a_hub(**on_redis(tmp_path / "two"), name="west", join=cluster_invite(hub)):
            await until(lambda: MetricValues(hub)("cluster_peer_up", peer="west"))
            together = scrape(hub)
        await until(lambda: not MetricValues(hub)("cluster_peer_up"))
        apart = scrape(hub)
    assert (
        "west"
        in expect({"PeerHubUnreachable": "cannot reach its peer west"}, hub=[together, apart])["PeerHubUnreachable"]
    )
    expect({}, hub=[together, apart, together])  # a restart


@pytest.mark.parametrize(("days", "alerts"), [(1, {"CertificateExpiring": "relay:9464 has 1 day left"}), (30, {})])
async def test_a_certificate_expires(expect, tmp_path, days, alerts):
    issued = Authority(tmp_path).issue("server", ["127.0.0.1"], validity=timedelta(days=days))
    config = RelayConfig(open=True, bind="127.0.0.1:0", http="127.0.0.1:0", tls_cert=issued.cert, tls_key=issued.key)
    async with (
        a_hub(http="127.0.0.1:0", web={"cert": issued.cert, "key": issued.key}) as hub,
        RelayServer(config) as relay,
    ):
        scrapes = {"hub": scrape(hub), "relay": await scrape_at(relay.http_address)}
    expiry = ("broker_certificate_expiry_timestamp_seconds", ())
    # A replay begins at the time 0.
    in_console = expect(alerts, **{name: [one | {expiry: one[expiry] - time.time()}] for name, one in scrapes.items()})
    assert in_console.keys() == alerts.keys()


@pytest.mark.parametrize(
    ("used", "limit", "fires"), [(250e6, 268e6, True), (3e9, 8e9, False), (3e9, None, True), (1e9, None, False)]
)
def test_memory_is_measured_against_the_limit(expect, healthy, used, limit, fires):
    hub = {key: value for key, value in healthy["hub"].items() if "memory" not in key[0]}
    hub |= {("process_resident_memory_bytes", ()): used} | ({("broker_memory_limit_bytes", ()): limit} if limit else {})
    expect({"HubMemory": "hub hub:9464 uses"} if fires else {}, hub=[hub])


async def test_a_firewall_blocks_gossip_between_subscribers(expect, tmp_path):
    # The hub judges gossip after two windows of 30 s.
    (tmp_path / "sitecustomize.py").write_text("from broker.hub.reports import savings\nsavings.WINDOW = 4.0\n")
    async with DeploymentRig(tmp_path) as lab:

        async def scrape_lab():
            return without_lag(parse("".join(f"{key} {value}\n" for key, value in (await lab.metrics()).items())))

        hosts = spoke_hosts(6)
        lab.wan.configure([*hosts, PUBLISHER], firewall=Firewall.SERVERS_ONLY)
        await lab.start_hub(config='[topics]\ncarrier = "gossip"\n', env={"PYTHONPATH": str(tmp_path)})
        publisher, fleet = await lab.start_fleet(), await lab.start_fleet()
        await asyncio.gather(publisher.connect([PUBLISHER]), fleet.connect(hosts, "news"))
        before = await scrape_lab()
        while not await lab.metrics("broker_gossip_ineffective"):
            await publisher.publish("news", count=10, rate=10)
        after = await scrape_lab()
    assert "news" in expect({"GossipIneffective": "for topic news"}, hub=[before, after])["GossipIneffective"]
