"""The hub's side of the web console, without a browser: static files, hub.watch and alerts."""

import gzip

import aiohttp
import pytest

from broker.hub.console import watch
from broker.hub.console.health import Health
from broker.hub.metrics.groups import FAMILIES, GroupMetrics
from broker.hub.metrics.metrics import HubGauges, HubMetrics
from broker.monitoring.alerts.table import RULES
from broker.monitoring.exposition import GaugeTable
from broker.protocol.reports.message import REPORTS, Counts
from tests.hub.console.rig import ask, item
from tests.rig import MetricValues, a_hub, a_peer, until


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(watch, "REFRESH_INTERVAL", 0.01)
    monkeypatch.setattr(watch, "IDLE_FACTOR", 0)


async def test_files():
    async with a_hub(http="127.0.0.1:0") as hub, aiohttp.ClientSession(f"http://{hub.http_address}") as http:
        assert hub.node_id in await (await http.get("/")).text()
        front = await http.get("/", headers={"Accept": "text/html"})
        assert "<main" in await front.text()
        assert "default-src 'none'" in front.headers["Content-Security-Policy"]
        script = await http.get("/broker.js", auto_decompress=False)
        assert len(packed := await script.read()) <= 21_000
        assert gzip.decompress(packed) == await (await http.get("/broker.js", headers={"Accept-Encoding": ""})).read()
        assert (await http.get("/broker.js", headers={"If-None-Match": script.headers["ETag"]})).status == 304
        assert (await http.get("/..%2Ffiles.py")).status == 404


async def test_a_watcher_that_regains_credit_receives_the_difference():
    async with a_hub() as hub, a_peer(hub.ticket) as peer:
        peer.send("__subscribe", {"topics": ["stays", "goes"]})
        ask(peer, "topics", "other")
        while (await item(peer, "other"))["rows"]["stays"]["rate"] is None:
            pass
        ask(peer, "topics", credit=1)
        assert list((await item(peer))["rows"]) == ["goes", "stays"]
        peer.send("__subscribe", {"topics": ["brief", "comes"]})
        while "brief" not in (await item(peer, "other"))["rows"]:  # a change of a rate can come first
            pass
        peer.send("__unsubscribe", {"topics": ["brief", "goes"]})
        while "brief" not in (await item(peer, "other")).get("gone", ()):
            pass
        peer.send("call.credit", {"requestId": "w", "n": 1})
        change = await item(peer)
        assert (list(change["rows"]), change["gone"]) == (["comes"], ["goes"])


async def test_a_long_list_is_sent_in_chunks_and_marked_as_truncated(monkeypatch):
    monkeypatch.setattr(watch, "MAX_ROWS", 200)
    names = [f"t{number:03}" for number in range(201)]
    async with a_hub(limits={"max_frame_bytes": 16_384}) as hub, a_peer(hub.ticket) as peer:
        peer.send("__subscribe", {"topics": names})
        ask(peer, "topics")
        items = [await item(peer)]
        while items[-1].get("more"):
            items.append(await item(peer))
        assert [key for one in items for key in one["rows"]] == names[:200]
        assert items[-1]["cut"]


async def test_watchers_are_limited_and_do_not_delay_a_drain():
    async with a_hub() as hub:
        async with a_peer(hub.ticket) as peer:
            for wrong in ("nothing", [], None):
                ask(peer, wrong)
                await peer.receive("call.error", code="VALIDATION_ERROR")
            ask(peer, "hub", "once", stream=False)
            assert (await item(peer, "once"))["rows"]["hub"]["alerts"] == []
            for number in range(watch.MAX_WATCHERS_PER_NODE + 1):
                ask(peer, "departures", str(number))
            assert (await peer.receive("call.error"))["requestId"] == str(watch.MAX_WATCHERS_PER_NODE)
            assert (await hub.drain())["calls"] == 0
        await until(lambda: not hub.router.operations.streams)


async def test_a_watch_ends_when_its_scope_is_revoked():
    access = {"default": ["look"], "scopes": {"look": {"call": ["hub.watch"]}, "blind": {}}}
    async with a_hub(access=access) as hub, a_peer(hub.ticket) as peer:
        ask(peer, "spokes")
        await item(peer)
        peer.send("hub.register", {"operations": [], "invite": hub.router.admission.create_invite(("blind",), 60)[0]})
        await peer.receive("call.error", code="ACCESS_DENIED")


@pytest.mark.slow
async def test_a_broadcast_is_shown_only_to_those_who_may_publish_it():
    look = {"call": ["hub.watch"], "subscribe": [">"]}
    scopes = {"both": {**look, "publish": ["ours", "theirs"]}, "one": {**look, "publish": ["ours"]}}
    async with (
        a_hub(access={"default": ["both"], "scopes": scopes}) as hub,
        a_peer(hub.ticket) as peer,
        a_peer(hub.ticket, name="other") as other,
    ):
        for one in (peer, other):
            one.send("__subscribe", {"topics": ["ours", "theirs"]})
        for topic in ("ours", "theirs"):
            peer.send(topic, 1)
        await until(lambda: MetricValues(hub)("coverage_subscribers") == 4)
        for wrong in (None, 7, "a.*"):
            ask(peer, "broadcast", topic=wrong)
            await peer.receive("call.error", code="VALIDATION_ERROR")
        ask(peer, "broadcasts")
        assert (await item(peer))["rows"]["theirs"]["counts"] == {"unreported": 2}
        ask(peer, "broadcast", "open", "theirs")
        assert {row["name"] for row in (await item(peer, "open"))["rows"].values()} == {"raw", "other"}

        peer.send("hub.register", {"operations": [], "invite": hub.router.admission.create_invite(("one",), 60)[0]})
        await peer.receive("call.error", requestId="open", code="ACCESS_DENIED")
        assert (await item(peer))["gone"] == ["theirs"]
        ask(peer, "broadcast", "new", "theirs")
        await peer.receive("call.error", requestId="new", code="ACCESS_DENIED")
        ask(peer, "broadcast", "allowed", "ours")
        assert len((await item(peer, "allowed"))["rows"]) == 2


async def test_missing_devices_are_named_only_to_the_publishers_of_their_topics():
    scopes = {"one": {"call": ["hub.watch"], "subscribe": [">"], "publish": ["ours"]}, "all": {"publish": [">"]}}
    async with (
        a_hub(access={"default": ["one"], "scopes": scopes}) as hub,
        a_peer(hub.ticket) as peer,
        a_peer(hub.ticket, name="other") as other,
    ):
        invite = hub.router.admission.create_invite(("one", "all"), 60)[0]
        other.send("hub.register", {"operations": [], "capabilities": [REPORTS], "invite": invite})
        for one in (peer, other):
            one.send("__subscribe", {"topics": ["ours", "theirs"]})
        for topic in ("ours", "theirs"):
            other.send(topic, 1)
        await until(lambda: MetricValues(hub)("coverage_subscribers", status="behind") == 2)
        for one, topics in ((peer, ["ours"]), (other, ["ours", "theirs"])):
            ask(one, "missing")
            assert [row["topic"] for row in (await item(one))["rows"].values()] == topics


TROUBLES = {
    "EventsLost": lambda metrics: setattr(metrics.topic("t"), "lost", 1),
    "DeliveriesDropped": lambda metrics: setattr(metrics.topic("t"), "dropped", 1),
    "SubscribersMissEvents": lambda metrics: metrics.topic("t").totals.add(Counts(dropped=1)),
    "CallsFailing": lambda metrics: metrics.call_ended("a", "TIMEOUT", 0.1),
    "CallsSlow": lambda metrics: metrics.call_ended("a", "OK", 2),
    "LoopLag": lambda metrics: metrics.record_loop_lag(0.3),
    "ConnectionsRefused": lambda metrics: metrics.record_refusal("banned"),
    "ProtocolErrors": lambda metrics: metrics.record_protocol_error("bad_json"),
    "SlowConsumer": lambda metrics: setattr(metrics, "gauges", lambda: HubGauges(slow_consumers=1)),
    "SpokesStayOnRelay": lambda metrics: setattr(metrics, "gauges", lambda: HubGauges(spokes={("iroh", "relay"): 1})),
}


@pytest.mark.parametrize("name", TROUBLES)
def test_an_alert_waits_fires_ends_and_is_forgotten(name):
    def alerts(now):
        return [(one["name"], one["since"], one["until"]) for one in health.evaluate(now, 1_000 + now)["alerts"]]

    metrics, (wait,) = HubMetrics(), [rule.wait for rule in RULES if rule.name == name]
    downloading = GaugeTable.single("broker_slow_consumers_downloading", "", 0)  # a hub's coverage exports it
    health = Health(lambda: [*metrics.collect(), downloading], lambda: None)
    assert alerts(0) == []
    for _ in range(50):
        TROUBLES[name](metrics)
    assert bool(alerts(10)) == (wait == 0)
    assert alerts(10 + wait) == [(name, 1_010, None)]
    metrics.gauges = HubGauges
    assert alerts(200) == [(name, 1_010, 1_200)]
    assert alerts(90_000) == []


def test_rates_and_readiness():
    metrics = HubMetrics()
    health = Health(metrics.collect, lambda: "draining")
    for now, published in [(0, 0), (10, 50), (11, 51), (12, 90)]:
        metrics.topic("t").published = published
        seen = health.evaluate(now, now)
    assert seen["figures"]["published"] == [5, 20]
    assert [one["summary"] for one in seen["alerts"]] == ["draining"]


async def test_alerts_of_the_store(tmp_path):
    async with a_hub(data=tmp_path) as hub:
        health, store = Health(hub.router.metrics.registry.collect, lambda: None), hub.router.store
        health.evaluate(0, 0)
        store.errors += 1
        store.commits.add(2.0)
        store.retention.removed["room"] += 1
        assert [one["name"] for one in health.evaluate(1, 1)["alerts"]] == ["StoreFails", "StoreSlow", "StoreFull"]


@pytest.mark.parametrize(
    ("key", "name"),
    [("lost", "NameLoses"), ("aged", "NameNearLoss"), ("waiting", "NameUnattended"), ("dead", "DeadLetters")],
)
def test_alerts_of_consumer_groups(key, name):
    registry, row = HubMetrics().registry, dict.fromkeys([*FAMILIES, "lostEarlier"], 0)
    busy = {**row, "connected": 1, "waiting": 9}
    registry.register(GroupMetrics(lambda: {"mail": row, "busy": busy}))
    health = Health(registry.collect, lambda: None)
    health.evaluate(0, 0)
    row[key] = 1
    health.evaluate(10, 10)
    assert [one["name"] for one in health.evaluate(310, 310)["alerts"]] == [name]
