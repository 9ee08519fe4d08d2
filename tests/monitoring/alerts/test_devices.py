"""The rules and the job for devices that are scraped through a hub."""

import re
import subprocess
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, Gauge

from broker import Spoke
from broker.monitoring.alerts.render import Site
from broker.monitoring.alerts.table import RULES
from broker.monitoring.job import JOB_HEADER, render_job
from grafana.stage import new_token, run_prometheus
from tests.cli.processes import ROOT
from tests.grafana.reader import eventually
from tests.monitoring.alerts.replay import FAILED, FILTERED, Target, fired, names, query
from tests.monitoring.alerts.thresholds_rig import MINUTES, ROWS, scrape
from tests.rig import a_hub

pytestmark = pytest.mark.system

ERRORS = "broker_spoke_handler_errors_total", (("kind", "listener"),)
EVENTS = "broker_spoke_events_received_total", ()
STARTED = "process_start_time_seconds", ()
OFFLINE = "broker_scrapes_total", (("result", "offline"),)
WELL = {("broker_spoke_connected", ()): 1, ERRORS: 0, EVENTS: 50, STARTED: 0}
HUB = {("broker_connects_total", ()): 0, OFFLINE: 0}
FIRING = 'ALERTS{alertstate="firing"}'


def hub(scrapes):
    return Target({"job": "hub", "namespace": "prod", "instance": "hub"}, scrapes)


def device(name, scrapes, source="spoke", job="kiosks"):
    return Target({"job": job, "namespace": "prod", "instance": name, "broker_scrape": source}, scrapes)


def disk(free, readonly=0, **labels):
    values = {"avail_bytes": free, "size_bytes": 100, "readonly": readonly}
    return {(f"node_filesystem_{name}", tuple(labels.items())): value for name, value in values.items()}


def fails_after(scrape):
    return [scrape] * 4 + [FAILED] * (MINUTES - 4)


def test_each_fault_names_its_devices_and_raises_one_warning():
    def restarts(count):
        return [WELL | {STARTED: min(minute, count)} for minute in range(MINUTES)]

    programs = {
        "at-boot": [FAILED] * 7 + [WELL | {ERRORS: 1, STARTED: 400}] * 7,
        "rare-event": [WELL] * 7 + [WELL | {ERRORS: 1}] * 7,
        "since-boot": [WELL | {ERRORS: 1, EVENTS: 1}] * MINUTES,
        "long-ago": [WELL | {ERRORS: 9}] * MINUTES,
        "looping": restarts(3),
        "rebooted": restarts(2),
        "off": fails_after(WELL),
        "booting": [FAILED] * (MINUTES - 1) + [WELL],
    }
    exporters = {
        "full": [disk(4, mountpoint="/", service="its own") | disk(0, mountpoint="/data")] * MINUTES,
        "roomy": [disk(5, mountpoint="/") | disk(0, readonly=1, mountpoint="/rom")] * MINUTES,
        **{name: [FAILED] * MINUTES for name in ("blind", "off", "booting")},
    }
    targets = [hub([HUB] * MINUTES)]
    targets += [device(name, programs.get(name, [WELL] * MINUTES)) for name in programs | exporters]
    targets += [device(name, scrapes, "node") for name, scrapes in exporters.items()]
    faults, alerts = query(targets, ["broker:device:fault", FIRING], sites=FILTERED[:1])
    assert sorted((labels["fault"], labels["instance"]) for labels, _ in faults) == [
        *(("disk", "full"), ("down", "off"), ("exporter", "blind")),
        *(("handlers", "at-boot"), ("handlers", "rare-event"), ("handlers", "since-boot"), ("restarts", "looping")),
    ]
    wanted = {rule.name for rule in RULES if rule.name.startswith("Device")} - {"DevicesNotScraped"}
    assert sorted(labels.pop("alertname") for labels, _ in alerts) == sorted(wanted)
    shared = {"alertstate": "firing", "job": "kiosks", "namespace": "prod", "product": "broker", "severity": "warn"}
    assert all(labels == shared for labels, _ in alerts)


def losing_the_fleet(minute):
    """Return a scrape of a hub whose 200 devices lose their power in the fifth minute."""
    gone = 200 * (minute >= 4)
    return HUB | {
        STARTED: 0,
        OFFLINE: gone * minute,
        ("broker_coverage_missing_seconds", (("topic", "t"),)): 0,
        ("broker_coverage_subscribers", (("topic", "t"), ("status", "received"))): 200,
        ("broker_coverage_states", (("topic", "t"), ("state", "gone"))): gone,
    }


@pytest.mark.parametrize(
    ("scrapes", "alert"),
    [
        (fails_after(HUB), "HubDown"),
        (list(map(losing_the_fleet, range(MINUTES))), "FleetOutage"),
        ([HUB] * MINUTES, "DevicesNotScraped"),
    ],
)
def test_one_outage_raises_one_alert(scrapes, alert):
    targets = [hub(scrapes)]
    for number in range(200):
        targets += [device(f"k{number}", fails_after(WELL)), device(f"k{number}", fails_after(disk(50)), "node")]
    assert [one["alertname"] for one in fired(targets)] == [alert]


def test_a_device_can_neither_raise_nor_hide_an_alert_of_a_hub():
    """The job is named hub and drops nothing. Its devices send the series of every alert, and a recorded one."""
    targets = [
        device(f"k{number}", [scrape(row, "fires", minute) for minute in range(MINUTES)], job="hub")
        for number, (_, row) in enumerate(ROWS)
    ]
    targets.append(device("recorded", [{("broker:target:up", (("broker_role", "hub"),)): 1}] * MINUTES, job="hub"))
    assert {name for name in names(fired(targets)) if not name.startswith("Device")} == {"HubAbsent"}


def test_the_jobs_of_several_installations_fit_into_one_config(tmp_path):
    jobs = [
        render_job("https://hub.example.org/behind/proxy/", Path('/a "b": #c')),
        render_job("http://[::1]:9464", Path("/token"), Site(selector='on="yes",team=""').selector),
    ]
    (config := tmp_path / "prometheus.yml").write_text(JOB_HEADER + "".join(jobs))
    subprocess.run(["promtool", "check", "config", "--syntax-only", config], check=True)


async def test_the_job_labels_a_devices_series_and_renames_reserved_ones(tmp_path):
    registry = CollectorRegistry()
    reserved = {"up", "ALERTS", "broker_connects_total", "broker:target:up"}
    for rules in (ROOT / "grafana/prometheus").glob("*.yml"):
        reserved.update(re.findall(r"record: (\S+)", rules.read_text()))
    others = {"sales", "llamacpp:tokens", "job:sales:sum"}
    for name in reserved | others:
        Gauge(name, "", ["team", "instance", "broker_scrape"], registry=registry).labels("other", "hub", "").set(7)
    kiosk = Spoke("kiosk")
    kiosk.export_metrics(registry, allow_scrape=True)
    admission = {"allow": [new_token(tmp_path / "token")]}
    async with a_hub(http="127.0.0.1:0", admission=admission) as server, kiosk.running(server.ticket):
        url = server.url.replace("ws", "http", 1).removesuffix("/ws")
        job = render_job(url, tmp_path / "token", 'team="$1 a"', interval=2)
        with run_prometheus(tmp_path / "prometheus", [], jobs=job) as prometheus:
            ours = f'{{team="$1 a",broker_scrape="spoke",instance="{kiosk.node_id}"}}'
            await eventually(lambda: len(prometheus.now(f"broker_spoke_connected{ours}")), 1)
            assert prometheus.now(f"sales{ours}")
            stored = {labels["__name__"] for labels, _ in prometheus.now('{exported_instance="hub"}')}
            assert stored == others | {f"exported_{name}" for name in reserved}
