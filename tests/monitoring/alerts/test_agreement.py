"""Every condition gives the same series and values in Python as its PromQL does in promtool."""

import random

import pytest

from broker.monitoring.alerts.expression import Expression, Reading
from broker.monitoring.alerts.table import RULES
from tests.monitoring.alerts.replay import Target, query

pytestmark = pytest.mark.system

CONDITIONS = {rule.name: rule.condition for rule in RULES if isinstance(rule.condition, Expression)}
METRICS = {metric for condition in CONDITIONS.values() for metric in condition.metrics()}
MINUTES, PROCESSES = 12, 60


def random_process(rng, label_names):
    """Return scrapes in which each series is missing, constant or linear, and some counters appear late.

    `increase` extrapolates, which is exact for a linear series whichever samples its window holds.
    """
    scrapes = [{("broker_build_info", ()): 1} for _ in range(MINUTES)]
    for name in sorted({metric.name for metric in METRICS}):
        label_sets = [{}]
        for label in sorted(label_names[name]):
            named = {
                value
                for one in METRICS
                if one.name == name
                for value in (one.only.get(label), *one.skip.get(label, ()))
            }
            label_sets = [{**labels, label: value} for labels in label_sets for value in sorted(named - {None} | {"x"})]
        for labels in label_sets:
            size = rng.choice([0, 0, 0.4, 3, 40, 1e3, 5e9]) * rng.uniform(0.5, 1.5)
            is_counter = name.endswith(("_total", "_count", "_sum", "_bucket"))
            late = is_counter and {"topic", "operation"} & labels.keys() and rng.random() < 0.3
            slope = size if is_counter else size * rng.choice([-0.05, 0, 0.05])
            if rng.random() < 0.9:
                for minute in range(MINUTES - 2 if late else 0, MINUTES):
                    scrapes[minute][name, tuple(labels.items())] = round(size + slope * minute, 6)
    return scrapes


def evaluate(condition, scrapes):
    def read(metric, scrape):
        return metric.read((labels, value) for (name, labels), value in scrape.items() if name == metric.name)

    return condition.evaluate(
        [
            Reading(60 * minute, 60 * minute, {metric: read(metric, scrape) for metric in condition.metrics()})
            for minute, scrape in enumerate(scrapes)
        ]
    )


def test_both_evaluations_agree(label_names):
    rng = random.Random(1)
    targets = [Target({"job": "j", "instance": str(n)}, random_process(rng, label_names)) for n in range(PROCESSES)]
    results = query(targets, [condition.promql("") for condition in CONDITIONS.values()], sites=())
    for (name, condition), result in zip(CONDITIONS.items(), results, strict=True):
        in_promql = {tuple(sorted(labels.items())): value for labels, value in result}
        in_python = {
            tuple(sorted([*labels, *target.labels.items()])): value
            for target in targets
            for labels, value in evaluate(condition, target.scrapes).items()
        }
        assert in_python == pytest.approx(in_promql, rel=1e-4), name
        assert 0 < len({labels["instance"] for labels, _ in result}) < PROCESSES, f"{name} always or never holds"
