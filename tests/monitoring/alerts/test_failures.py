"""The annotations that name the devices on which a file has failed, in promtool."""

import json
import subprocess

import pytest

from broker.monitoring.alerts.render import Site, render_alerts, render_rules

pytestmark = pytest.mark.system

ERRORS = (
    "For the errors of the failed devices, run `broker receipts TICKET {} --key DATA/admin.key`, "
    "or open the console as an administrator."
)


def hub(labels, topic, failed, *, stalled=None, names=None, size=20, has_file=True):
    """Return the series of a hub at which ``failed`` of ``size`` devices have failed. ``names`` has them by number."""
    stalled = failed if stalled is None else stalled
    series = [
        ("broker_connects_total", {}, 0),
        ("process_start_time_seconds", {}, 0),
        ("broker_coverage_missing_seconds", {"topic": topic}, 90),
        ("broker_coverage_subscribers", {"topic": topic, "status": "received"}, size - stalled),
        ("broker_coverage_subscribers", {"topic": topic, "status": "behind"}, stalled),
        ("broker_coverage_states", {"topic": topic, "state": "stalled"}, stalled),
        ("broker_coverage_steps", {"topic": topic, "step": "failed"}, failed),
    ]
    if has_file:
        series.append(("broker_coverage_postponed_seconds", {"topic": topic}, 0))
    for number, name in (names or {}).items():
        device = {"topic": topic, "spoke": name, "node_id": str(number) * 64}
        series.append(("broker_coverage_failed_subscriber_seconds", device, 90 + number))
    return {
        name + "{" + ",".join(f"{key}={json.dumps(one)}" for key, one in (labels | own).items()) + "}": value
        for name, own, value in series
    }


def incomplete(labels, topic, subscribers, failure=""):
    summary = f"the newest event or file of topic {topic} is not confirmed by {subscribers}"
    return (
        "BroadcastIncomplete",
        labels | {"topic": topic, "severity": "warn"},
        summary + (failure and f"; the broadcast has failed on {failure}"),
        failure and ERRORS.format(topic),
    )


def outage(labels, devices, topic, failure):
    summary = f"{devices} of job {labels['job']} are gone or have not confirmed a broadcast"
    summary += f"; the broadcast of topic {topic} has failed on {failure}"
    return "FleetOutage", labels | {"severity": "page"}, summary, ERRORS.format(topic)


def rollout(labels, topic, devices, failure):
    summary = f"the rollout of topic {topic} has stopped at {devices}; the broadcast has failed on {failure}"
    return "RolloutFailed", labels | {"topic": topic, "severity": "page"}, summary, ERRORS.format(topic)


def assert_alerts(folder, series, *alerts, selector=""):
    """Assert that these are all the alerts for a fleet, after five minutes of the same values."""
    expected = {"BroadcastIncomplete": [], "FleetOutage": [], "RolloutFailed": []}
    for name, labels, summary, description in alerts:
        annotations = {"summary": summary, "description": description, "runbook": f"docs/runbook.md#{name.lower()}"}
        expected[name].append({"exp_labels": labels | {"product": "broker"}, "exp_annotations": annotations})
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"{value}+0x5"} for name, value in series.items()],
        "alert_rule_test": [
            {"eval_time": "5m", "alertname": name, "exp_alerts": one} for name, one in expected.items()
        ],
    }
    suite = {"rule_files": ["rules.yml", "alerts.yml"], "group_eval_order": ["broker-records", "broker"]}
    (folder / "rules.yml").write_text(render_rules(Site(selector=selector)))
    (folder / "alerts.yml").write_text(render_alerts(Site(selector=selector)))
    (folder / "test.json").write_text(json.dumps(suite | {"tests": [test]}))
    command = ["promtool", "test", "rules", "test.json"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_an_alert_names_the_failed_devices_of_its_own_group_and_topic(tmp_path):
    prod, test = ({"job": "hubs", "env": env} for env in ("prod", "test"))
    bare = {"job": "hubs"}
    a, b = {"instance": "a"}, {"instance": "b"}
    series = hub(prod | a, "fw.1", 3, names={1: "oslo", 5: "old", 3: "lima"})
    series |= hub(prod | b, "fw.1", 4, names={2: "baku", 3: "lima", 6: "older", 7: "oldest"})
    series |= hub(prod | a, "fw-1", 1, names={4: "pune"})
    series |= hub(prod | a, "config", 0, stalled=2)
    series |= hub(test | {"instance": "c"}, "fw.1", 1, names={8: "rome"})
    series |= hub(bare | {"instance": "d"}, "fw.1", 2, names={9: "bern", 0: "riga"})
    series |= hub(bare | {"instance": "impostor", "broker_scrape": "spoke"}, "fw.1", 9, names={1: "fake"})
    newest = '"baku" (2222222222), "lima" (3333333333), "oslo" (1111111111) and 4 more'
    assert_alerts(
        tmp_path,
        series,
        incomplete(prod, "fw.1", "7 subscribers", newest),
        incomplete(prod, "fw-1", "1 subscriber", '"pune" (4444444444)'),
        incomplete(prod, "config", "2 subscribers"),
        incomplete(test, "fw.1", "1 subscriber", '"rome" (8888888888)'),
        incomplete(bare, "fw.1", "2 subscribers", '"bern" (9999999999), "riga" (0000000000)'),
        outage(prod, "7 devices", "fw.1", newest),
    )


def test_a_failed_canary_pages_and_one_failure_in_a_fleet_or_a_service_does_not(tmp_path):
    job = {"job": "hubs"}
    labels = job | {"instance": "a"}
    series = hub(labels, "canary", 1, names={1: "oslo"}, size=1)
    series |= hub(labels, "config.canary", 1, names={2: "lima"}, size=2, has_file=False)
    series |= hub(labels, "stable", 1, names={3: "pune"})
    series |= hub(labels, "orders", 1, names={4: "billing"}, size=1, has_file=False)
    names = {"canary": '"oslo" (1111111111)', "config.canary": '"lima" (2222222222)'}
    others = {"stable": '"pune" (3333333333)', "orders": '"billing" (4444444444)'}
    assert_alerts(
        tmp_path,
        series,
        *(incomplete(job, topic, "1 subscriber", name) for topic, name in (names | others).items()),
        *(rollout(job, topic, "1 device", name) for topic, name in names.items()),
    )


def test_names_labels_and_the_selector_stay_text(tmp_path):
    odd = 'a"} %d {{ `ü` }} \\'
    ours = {"job": odd, "team": odd}
    series = hub(ours | {"instance": "a"}, "fw", 2, names={1: '<!here> {{ $x }} "a://b"', 2: "Zürich " + "x" * 100})
    series |= hub({"job": odd, "team": "other", "instance": "b"}, "fw", 1, names={3: "theirs"})
    names = f'"??here? ?? ?x ?? ?a???b?" (1111111111), "Zürich {"x" * 57}" (2222222222)'
    selector = f"team={json.dumps(odd, ensure_ascii=False)}"
    assert_alerts(tmp_path, series, incomplete(ours, "fw", "2 subscribers", names), selector=selector)
