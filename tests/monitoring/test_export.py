"""``Spoke.export_metrics``: registries, threads, several spokes, and spokes that close."""

import asyncio
import gc
import subprocess
import sys
import threading
import weakref
from contextlib import contextmanager
from urllib.request import urlopen

import pytest
from prometheus_client import CollectorRegistry, Gauge, generate_latest, start_http_server
from prometheus_client.core import CounterMetricFamily
from prometheus_client.openmetrics import exposition, parser

from broker import Spoke, connect
from broker.monitoring.process import LAG_INTERVAL
from broker.monitoring.spoke import Totals
from broker.relay import RelayConfig, RelayServer
from tests.cli.processes import environment
from tests.rig import FAST, TIMEOUT, a_hub, serving, spokes, take, until
from tests.spoke.gossip.rig import publish, reading, swarm_of, until_gossiped

PUBLISHED, CONNECTED = "broker_spoke_events_published_total", "broker_spoke_connected"
CONNECTS, RECONNECTS = "broker_spoke_connects_total", "broker_spoke_reconnects_total"


@pytest.fixture
def registry():
    return CollectorRegistry(auto_describe=True)


async def echo() -> None:
    pass


def parsed(registry):
    """Return a registry's metric families, after the strict OpenMetrics parser has accepted its page."""
    return parser.text_string_to_metric_families(exposition.generate_latest(registry).decode())


def counters(families):
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in families
        if family.type in ("counter", "histogram")
        for sample in family.samples
    }


def decreased(before, after):
    return [series for series, value in before.items() if after.get(series, -1) < value]


@contextmanager
def http_server(registry):
    """Serve a registry from a thread, and yield a blocking function that scrapes it."""
    server, thread = start_http_server(0, addr="127.0.0.1", registry=registry)

    def scrape():
        with urlopen(f"http://127.0.0.1:{server.server_port}/metrics", timeout=TIMEOUT) as response:
            return response.read().decode()

    try:
        yield scrape
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def run_python(program, **variables):
    command = [sys.executable, "-W", "error", "-c", program]
    done = subprocess.run(command, env=environment(**variables), capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.slow
def test_the_default_registry_has_the_spoke_beside_its_own_metrics():
    page = run_python(
        "import broker, prometheus_client as p\n"
        "p.Counter('orders', 'Orders.').inc()\n"
        "for app in broker.Spoke(), broker.Spoke():\n"
        "    app.export_metrics()\n"
        "print(p.generate_latest().decode())"
    )
    for name in ("orders_total", "process_cpu_seconds_total", "broker_build_info", CONNECTED):
        assert page.count(f"# TYPE {name} ") == 1, name


@pytest.mark.slow
def test_in_multiprocess_mode_a_separate_registry_has_the_metrics(tmp_path):
    found = run_python(
        "import broker, prometheus_client as p\n"
        "from prometheus_client.multiprocess import MultiProcessCollector\n"
        "p.Counter('orders', 'Orders.').inc()\n"
        "app, shared, own = broker.Spoke(), p.CollectorRegistry(), p.CollectorRegistry()\n"
        "MultiProcessCollector(shared)\n"
        "app.export_metrics()\n"
        "app.export_metrics(own)\n"
        f"print(*(one.get_sample_value(name) for name in ('orders_total', '{CONNECTED}') for one in (shared, own)))",
        PROMETHEUS_MULTIPROC_DIR=str(tmp_path),
    )
    assert found.split() == ["1.0", "None", "None", "0"]


async def test_a_scrape_is_current_while_the_loop_is_blocked(registry):
    async with a_hub() as hub, serving(hub.ticket, "shop", echo=echo) as shop:
        await shop.publish("t")
        shop.export_metrics(registry)
        await shop.call("echo")
        await shop.publish("t")
        with http_server(registry) as scrape:
            page = scrape()  # this blocks the spoke's loop
    assert f"{PUBLISHED} 2.0\n" in page
    assert f"{CONNECTED} 1.0\n" in page
    assert 'broker_spoke_calls_total{code="OK",operation="echo"} 1.0\n' in page


async def test_a_spoke_whose_loop_has_ended_is_disconnected_and_keeps_its_counts(registry):
    async def work(ticket):
        app.start(ticket)
        await app.wait_connected(TIMEOUT)
        await app.publish("t")

    app = Spoke()
    app.export_metrics(registry)
    async with a_hub() as hub:
        await asyncio.to_thread(asyncio.run, work(hub.ticket))
        assert (registry.get_sample_value(CONNECTED), registry.get_sample_value(PUBLISHED)) == (0, 1)
        await app.close(0)


@pytest.mark.slow
async def test_scrapes_from_a_thread_are_valid_while_the_spoke_changes(registry):
    stop, scrapes = threading.Event(), []

    def scrape():
        before = {}
        while not stop.is_set():
            assert decreased(before, before := counters(registry.collect())) == []
            scrapes.append(None)

    interval = sys.getswitchinterval()
    async with a_hub() as hub, serving(hub.ticket, "shop", echo=echo) as shop, shop.subscribe("t.>") as events:
        shop.export_metrics(registry)
        await events.settle()
        sys.setswitchinterval(1e-5)
        scraping, turns = asyncio.create_task(asyncio.to_thread(scrape)), 0
        try:
            while (turns < 40 or len(scrapes) < 10) and not scraping.done():
                turns += 1
                shop.offer(f"op{turns}", lambda _input, _call: echo())
                async with shop.subscribe("t.>"):
                    for topic in range(5):
                        await shop.publish(f"t.{turns}.{topic}")
                    await shop.call(f"op{turns}")
                await take(events, 5)
        finally:
            stop.set()
            sys.setswitchinterval(interval)
            await scraping
        assert registry.get_sample_value(PUBLISHED) == 5 * turns


async def test_several_spokes_are_summed_and_all_must_be_connected(registry):
    async with a_hub() as hub, spokes(hub.ticket, "a", "b") as both:
        for spoke in (*both, *both):
            spoke.export_metrics(registry)
            await spoke.publish("t")
        assert (registry.get_sample_value(CONNECTED), registry.get_sample_value(PUBLISHED)) == (1, 4)
        assert registry.get_sample_value("broker_tokio_workers") == 1, "the spokes share one runtime"
        waiting = Spoke()
        waiting.export_metrics(registry)
        assert registry.get_sample_value(CONNECTED) == 0
        await waiting.close()
        assert registry.get_sample_value(CONNECTED) == 1


@pytest.mark.slow
async def test_counters_outlive_a_closed_spoke_which_is_freed(registry):
    async with a_hub() as hub:
        before = {}
        for turn in (1, 2, 3):
            async with connect(hub.ticket) as spoke:
                spoke.export_metrics(registry)
                await spoke.publish("t")
                if turn == 2:  # the others close without ever having been scraped
                    assert decreased(before, before := counters(parsed(registry))) == []
            reference = weakref.ref(spoke)
            del spoke
            await until(lambda reference=reference: gc.collect() >= 0 and reference() is None)
            assert decreased(before, before := counters(parsed(registry))) == []
            assert before[PUBLISHED,] == turn
            assert before["broker_frames_total", "out"] >= turn
            assert registry.get_sample_value(CONNECTED) == 0
            assert registry.get_sample_value("broker_quic_connections", {"alpn": "alkhub/1", "path": "direct"}) == 0


async def test_a_restarted_spoke_goes_on_counting(registry):
    app, late = Spoke(options=FAST), CollectorRegistry()
    app.export_metrics(registry)
    async with a_hub() as hub:
        for turn in (1, 2):
            app.start(hub.ticket)
            await app.wait_connected(TIMEOUT)
            await app.publish("t")
            assert registry.get_sample_value(CONNECTED) == 1
            await app.close()
            app.export_metrics(late)
            assert [one.get_sample_value(PUBLISHED) for one in (registry, late)] == [turn, turn]
    assert [registry.get_sample_value(name) for name in (CONNECTS, RECONNECTS)] == [2, 0]


async def test_network_counters_go_on_when_a_spoke_replaces_its_endpoint(registry, tmp_path):
    def frames():
        return registry.get_sample_value("broker_frames_total", {"direction": "out"})

    app, file = Spoke(options=FAST), tmp_path / "ticket"
    app.export_metrics(registry)
    async with a_hub(ticket_file=file):
        app.start(f"@{file}")
        await app.wait_connected(TIMEOUT)
        for _ in range(50):
            await app.call("hub.spokes")
        first, before = app.endpoint, frames()
    async with (
        RelayServer(RelayConfig(open=True, bind="127.0.0.1:0", http="off")) as relay,
        a_hub(ticket_file=file, relays=[relay.url]) as hub,
    ):
        await until(lambda: app.connected and app.hub_node_id == hub.node_id)
        assert app.endpoint is not first
        assert frames() > before >= 50
        assert [registry.get_sample_value(name) for name in (CONNECTS, RECONNECTS)] == [2, 1]
        await app.close()


async def test_gossip_counters_survive_the_close(registry):
    async with swarm_of(2) as (_, (a, b)), reading(b) as reader:
        b.export_metrics(registry)
        await publish(a, range(25))
        await reader.expect(range(25))
        await until_gossiped(a, b, 25)
        await b.close()
    assert registry.get_sample_value("broker_swarm_events_total", {"direction": "in"}) == 25
    assert registry.get_sample_value("broker_swarms") == 0


async def test_a_scrape_can_ask_for_any_metric_by_name(registry):
    app = Spoke()
    app.export_metrics(registry)
    async with a_hub() as hub:
        app.start(hub.ticket)
        await app.wait_connected(TIMEOUT)
        for name in (PUBLISHED, "broker_frames_total", "broker_quic_connections"):
            assert f"\n{name}" in generate_latest(registry.restricted_registry([name])).decode()
        await app.close()


async def test_the_programs_call_listener_and_the_metrics_do_not_displace_each_other(registry):
    first, second = [], []
    async with a_hub() as hub, serving(hub.ticket, "shop", echo=echo) as shop:
        shop.on_call_ended(lambda *call: first.append(call))
        shop.export_metrics(registry)
        await shop.call("echo")
        shop.on_call_ended(lambda *call: second.append(call))
        await shop.call("echo")
    assert (len(first), len(second)) == (1, 1)
    assert registry.get_sample_value("broker_spoke_calls_total", {"operation": "echo", "code": "OK"}) == 2


async def test_the_lag_of_a_loop_is_measured_once_for_all_its_spokes(registry):
    async with a_hub() as hub, spokes(hub.ticket, "a", "b", "c") as three:
        now = asyncio.get_running_loop().time
        begun = now()
        for spoke in three:
            spoke.export_metrics(registry)
        await until(lambda: registry.get_sample_value("broker_loop_lag_seconds_count") >= 2)
        assert registry.get_sample_value("broker_loop_lag_seconds_count") <= (now() - begun) / LAG_INTERVAL + 0.1


def test_a_spoke_does_not_keep_a_registry_alive():
    app = Spoke()
    app.export_metrics(registry := CollectorRegistry())
    reference = weakref.ref(registry)
    del registry
    assert reference() is None


def test_a_wrong_registry_is_refused(registry):
    app = Spoke()
    with pytest.raises(TypeError, match="CollectorRegistry, not 9470"):
        app.export_metrics(9470)
    taken = Gauge(CONNECTED, "The application's own.", registry=registry)
    with pytest.raises(ValueError, match=CONNECTED):
        app.export_metrics(registry)
    registry.unregister(taken)
    app.export_metrics(registry)
    assert registry.get_sample_value(PUBLISHED) == 0


def test_a_reading_that_is_too_low_does_not_decrease_a_counter():
    totals, counted, seen = Totals(), {}, []
    for value in (5, 3, 6):
        totals.add([CounterMetricFamily("a", "A.", value=value)], counted)
        seen.append(totals.families()[0].samples[0].value)
    assert seen == [5, 5, 6]


@pytest.mark.system
async def test_promtool_accepts_the_metrics_of_a_spoke(registry):
    async with a_hub() as hub, serving(hub.ticket, "shop", echo=echo) as shop:
        shop.export_metrics(registry)
        await shop.call("echo")
        page, command = generate_latest(registry), ["promtool", "check", "metrics"]
    done = await asyncio.to_thread(subprocess.run, command, input=page, capture_output=True, check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, b"")
