"""The alerts for a fleet, on the scrapes that test_fleet_live.py has recorded and on made-up ones."""

from itertools import groupby

import pytest

from broker.monitoring.exposition import encode
from broker.protocol.wire import CloseCode
from tests.hub.reports.rig import (
    TOPIC,
    fleet,  # noqa: F401 - fixtures
    hub,  # noqa: F401 - fixtures
)
from tests.monitoring.alerts import replay
from tests.monitoring.alerts.replay import FAILED, Target
from tests.monitoring.alerts.rig import INTERVAL, RECORDING

pytestmark = pytest.mark.system


def notifications(targets, interval=60):
    """Return (labels, first scrape, last scrape) for each unbroken time in which an alert fired."""
    ages = reversed(range(len(targets[0].scrapes)))
    queries = [f'ALERTS{{alertstate="firing"}}{f" offset {age * interval}s" if age else ""}' for age in ages]
    results = replay.query(targets, queries, interval=interval, evaluation=interval)
    firing, found = [[labels for labels, _ in result] for result in results], []
    for labels in {str(one): one for alerts in firing for one in alerts}.values():
        for fires, run in groupby(range(len(firing)), lambda at, one=labels: one in firing[at]):
            steps = list(run)
            found += [(labels, steps[0], steps[-1])] * fires
    return found


def spans(found, **wanted):
    return [(first, last) for labels, first, last in found if wanted.items() <= labels.items()]


def hubs(job, *scrapes):
    return [Target({"job": job, "instance": f"{job}{n}", "pod": str(n)}, one) for n, one in enumerate(scrapes)]


def scrape(topic="t", started=0, **counts):
    series = {("broker_connects_total", ()): 0, ("process_start_time_seconds", ()): started}
    series["broker_coverage_missing_seconds", (("topic", topic),)] = 90
    for value, count in ({"offline": 0} | counts).items():
        name, label = ("states", "state") if value in ("gone", "stalled") else ("subscribers", "status")
        series[f"broker_coverage_{name}", ((label, value), ("topic", topic))] = count
    return series


def test_the_recorded_fleet_pages_once_for_each_outage():
    phases, scrapes = replay.load(RECORDING)
    found = notifications(hubs("hubs", *scrapes.values()), INTERVAL)
    first, second = spans(found, severity="page")
    assert [first, second] == spans(found, alertname="FleetOutage")
    assert phases["bad configuration"] < first[0] < phases["power cut"] < second[0] < phases["recovery"] <= second[1]
    warnings = [(one["topic"], last) for one, _, last in found if one["alertname"] == "BroadcastIncomplete"]
    assert sorted(warnings) == [(topic, len(scrapes["a"]) - 1) for topic in ("fleet.config", "fleet.offer")]


def test_the_share_is_that_of_the_whole_fleet_and_a_crash_loop_counts():
    fleets = {
        "night": [scrape(received=56, offline=4)] * 8 + [scrape(received=1, offline=4)] * 16,
        "small topic": [scrape(received=56, offline=4) | scrape("site", offline=4)] * 24,
        "transfer": [scrape(behind=60, stalled=0)] * 24,
        "stalled": [scrape(behind=60, stalled=60)] * 24,
        "crash loop": [scrape(received=60, gone=gone) for gone in (60, 60, 0)] * 8,
    }
    found = notifications([one for job, scrapes in fleets.items() for one in hubs(job, scrapes)], INTERVAL)
    assert sorted(one["job"] for one, *_ in found if one["severity"] == "page") == ["crash loop", "stalled"]
    assert spans(found, job="transfer") == []


@pytest.mark.parametrize(("crashes", "pages"), [(3, 0), (12, 1)])
def test_a_lasting_crash_loop_pages_although_every_scrape_finds_the_devices_connected(hub, fleet, crashes, pages):  # noqa: F811
    conns, scrapes = (nodes := [fleet.join(TOPIC) for _ in range(5)]), []
    fleet.publish(to=conns)
    for step in range(20):
        if step < crashes:  # a killed process falls silent, and the hub closes its connection when the next one arrives
            hub.endpoint.silences = lambda killed=conns: [(conn, 7.0) for conn in killed]
            fleet.wait(2)
            fleet.end(*conns, code=CloseCode.NORMAL, reason="silent")
            fleet.report(*(conns := [fleet.join(TOPIC, node=node) for node in nodes]))
        fleet.wait(28)
        scrapes.append(scrape("other") | replay.parse(encode(hub.router.coverage).body.decode()))
    found = spans(notifications(hubs("hubs", scrapes), 30), severity="page")
    assert [crashes <= last < 19 for _, last in found] == [True] * pages


def test_a_lost_hub_neither_ends_nor_relabels_nor_starts_an_alert():
    outage, fine, lease = scrape(offline=20), scrape(received=40, started=1), {("broker_cluster_lease_held", ()): 1}
    taken_over = [fine] * 5 + [fine | scrape(offline=20, started=1)] * 4 + [fine] * 5
    found = notifications(
        [
            *hubs("returns", [outage] * 4 + [FAILED] * 7 + [scrape(offline=20, started=9)] * 3, [fine] * 14),
            *hubs("redis", [outage | lease] * 4 + [FAILED] * 10, [one | lease for one in taken_over]),
            *hubs("stops", [fine] * 3 + [scrape(received=40, gone=40)] + [FAILED] * 10, [fine] * 14),
        ],
        # At 60, a sample would lie exactly on the start of a range, which Prometheus 2 includes and 3 does not.
        interval=61,
    )
    for name in ("FleetOutage", "BroadcastIncomplete"):
        by_job = [spans(found, alertname=name, job=job) for job in ("returns", "redis", "stops")]
        assert [[last for _, last in one] for one in by_job] == [[13], [8], []], name
