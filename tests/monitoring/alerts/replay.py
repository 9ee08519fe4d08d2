"""Replays scrapes through the generated rules with promtool, and through the console's checks.

Alerts wait for minutes, so a test records scrapes of real processes and has them evaluated as if they were a minute
apart. A scrape maps (name, labels) to a value. `FAILED` is one that failed, and None a target that is not listed.
"""

import json
import re
import subprocess
import tempfile
from itertools import groupby
from pathlib import Path
from typing import NamedTuple
from urllib.request import ProxyHandler, build_opener

from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families

from broker.hub.console.health import Health
from broker.monitoring.alerts.render import Site, render_alerts, render_rules

FAILED = {}
UNFILTERED = (Site(),)
FILTERED = (Site(selector='namespace="prod"'), Site(selector='namespace=~"staging|test"'))
READ_BY_RULES = frozenset(re.findall(r"\w+", render_rules(Site()) + render_alerts(Site())))
QUOTED = r'"(?:[^"\\]|\\.)*"'


class Target(NamedTuple):
    labels: dict
    scrapes: list


def parse(text):
    """Return the series of a scrape that the rules read."""
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name in READ_BY_RULES
    }


def fetch(address):
    with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=20) as response:
        return response.read().decode()


def without_lag(scrape):
    """Remove the event loop's lag, which depends on how busy the test machine is."""
    return {key: value for key, value in scrape.items() if "loop_lag" not in key[0]}


def save(path, notes, scrapes):
    """Write some notes, and then a line for each series of each target, with runs of [value, number of scrapes]."""
    lines = [notes]
    for target, rows in scrapes.items():
        for key in sorted({key for row in rows for key, value in row.items() if value or "coverage" in key[0]}):
            runs = [[value, len(list(run))] for value, run in groupby(row.get(key) for row in rows)]
            lines.append([target, key[0], dict(key[1]), runs])
    path.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


def load(path):
    """Return the notes and the scrapes by target. Series that were always 0 are left out, except those of coverage."""
    (notes, *lines), scrapes = map(json.loads, path.read_text().splitlines()), {}
    for target, name, labels, runs in lines:
        values = [value for value, count in runs for _ in range(count)]
        for row, value in zip(scrapes.setdefault(target, [{} for _ in values]), values, strict=True):
            if value is not None:
                row[name, tuple(labels.items())] = value
    return notes, scrapes


def _input_series(targets):
    for labels, scrapes in targets:
        rows = [{} if one is None else {**one, ("up", ()): int(bool(one))} for one in scrapes]
        for key in {key for row in rows for key in row}:
            values = [
                f"{row[key]:.6f}" if key in row else "stale" if key in before else "_"
                for before, row in zip([{}, *rows], rows, strict=False)
            ]
            pairs = ",".join(f"{name}={json.dumps(value)}" for name, value in (dict(key[1]) | labels).items())
            yield {"series": f"{key[0]}{{{pairs}}}", "values": " ".join(values)}


def _promtool(targets, sites, interval, evaluation, checks):
    """Run checks that expect nothing, and return promtool's complaints, which list what there is."""
    with tempfile.TemporaryDirectory() as directory:
        files, groups = [], []
        for number, site in enumerate(sites):
            for render in (render_rules, render_alerts):
                # promtool orders groups by name. In a server, a group may see another's results one evaluation late.
                groups.append(f"{number}-{render.__name__}")
                files.append(Path(directory, f"{groups[-1]}.yml"))
                files[-1].write_text(re.sub(r"- name: \S+", f"- name: {groups[-1]}", render(site), count=1))
        test = {"interval": f"{interval}s", "input_series": list(_input_series(targets)), **checks}
        suite = {"rule_files": list(map(str, files)), "group_eval_order": groups, "tests": [test]}
        Path(directory, "test.json").write_text(json.dumps(suite | {"evaluation_interval": f"{evaluation}s"}))
        command = ["promtool", "test", "rules", "test.json"]
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=50, check=False)
    output = done.stdout + done.stderr
    assert "err:" not in output, output
    assert done.returncode == 0 or "got:" in output, output
    return output


def _labels(text):
    return {name: json.loads(value) for name, value in re.findall(rf"(\w+)=({QUOTED})", text) if name != "__name__"}


def query(targets, expressions, *, sites=UNFILTERED, interval=60, evaluation=60):
    """Return [(labels, value)] for each expression, at the time of the last scrape."""
    end = (max(len(one.scrapes) for one in targets) - 1) * interval
    tests = [
        {"expr": f'label_replace({text}, "query", "{number}", "", "")', "eval_time": f"{end}s", "exp_samples": []}
        for number, text in enumerate(expressions)
    ]
    output = _promtool(targets, sites, interval, evaluation, {"promql_expr_test": tests})
    results = [[] for _ in expressions]
    for line in re.findall(r"^\s*got: (.*)$", output, re.MULTILINE):
        for text, value in re.findall(rf"\{{((?:\w+={QUOTED}(?:, )?)*)\}} ([-+\w.]+)", line):
            labels = _labels(text)
            results[int(labels.pop("query"))].append((labels, float(value)))
    return results


def fired(targets, **options):
    """Return the labels of every alert that fired at any time."""
    (found,) = query(targets, ['max_over_time(ALERTS{alertstate="firing"}[30d])'], **options)
    return [labels for labels, _ in found]


def names(alerts):
    return {one["alertname"] for one in alerts}


def summaries(targets, name):
    """Return the summaries that an alert had at any minute."""
    minutes = range(max(len(one.scrapes) for one in targets))
    tests = [{"eval_time": f"{minute}m", "alertname": name, "exp_alerts": []} for minute in minutes]
    output = _promtool(targets, UNFILTERED, 60, 60, {"alert_rule_test": tests})
    return {json.loads(text) for text in re.findall(rf"summary=({QUOTED})", output)}


def console(scrapes):
    """Return the last summary of each alert that a hub's console would have shown, given one scrape a minute."""

    def collect():
        families = {name: Metric(name, "", "unknown") for name, _ in current}
        for (name, labels), value in current.items():
            families[name].add_sample(name, dict(labels), value)
        return families.values()

    health, alerts = Health(collect, lambda: None), []
    for minute, current in enumerate(scrapes):
        if current:
            alerts = health.evaluate(60 * minute, 60 * minute)["alerts"]
    return {one["name"]: one["summary"] for one in alerts}
