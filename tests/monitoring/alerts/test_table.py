"""The table of alerts matches the metrics that exist and the committed files, and keeps its names."""

import re

import pytest

from broker.errors import UsageError
from broker.hub.console.health import Health
from broker.hub.metrics.metrics import HubMetrics
from broker.monitoring.alerts.expression import Expression
from broker.monitoring.alerts.render import Site, render_alerts, render_rules
from broker.monitoring.alerts.table import RULES
from broker.monitoring.exposition import read_series
from broker.monitoring.site import validate_selector
from scripts.alerts import files

SEVERITIES = {
    "page": "HubDown RelayDown HubNotReachableByRelay EventsLost CallsFailing StoreFails NameLoses NameNearLoss",
    "warn": "SpokeDown SpokesGone SpokeWithoutHub SpokesStayOnRelay RelayRefuses VerdictPending SlowConsumer "
    "DeliveriesDropped CallsSlow LoopLag ConnectionsRefused ProtocolErrors StoreSlow StoreFull ClockJumped HubMemory "
    "NameUnattended DeadLetters",
}
RECORDS = {"job:broker_call_seconds:p99", "instance:broker_loop_lag_seconds:p99"}


def test_the_committed_files_are_up_to_date():
    assert [path.name for path, text in files().items() if path.read_text("utf-8") != text] == [], "`make dashboards`"


def test_names_and_severities_stay():
    severities = {rule.name: rule.severity for rule in RULES}
    assert len(severities) == len(RULES)
    assert {name: word for word, names in SEVERITIES.items() for name in names.split()}.items() <= severities.items()
    assert set(re.findall(r"- record: (\S+)", render_rules(Site()))) >= RECORDS


def test_rules_read_only_metrics_that_exist_and_filter_each(label_names):
    site = Site(selector='team="a"')
    queries = "".join(
        re.findall(r"^ {10}(?!summary|description|runbook).*", render_rules(site) + render_alerts(site), re.MULTILINE)
    )
    series = re.findall(r"(?<![\w:])((?:broker|process)_(?!role|selector|scrape\b)\w+|up)\b(\{.*?\})?", queries)
    assert {name for name, _ in series} - label_names.keys() == {"up"}
    assert [name for name, matchers in series if site.selector not in matchers] == []


@pytest.mark.parametrize(
    "rule", [rule for rule in RULES if isinstance(rule.condition, Expression)], ids=lambda r: r.name
)
def test_a_summary_names_every_label_that_its_condition_keeps(rule, label_names):
    kept = set()
    for metric in rule.condition.metrics():
        assert {*metric.without, *metric.only, *metric.skip} <= label_names[metric.name]
        kept |= label_names[metric.name] - set(metric.without)
    assert set(re.findall(r"\$labels\.(\w+)", rule.template())) - {"instance"} == kept


def test_the_console_can_evaluate_its_rules():
    assert [rule.name for rule in RULES if rule.console and not isinstance(rule.condition, Expression)] == []


def test_the_console_reads_the_same_series_as_a_scrape():
    metrics = HubMetrics()
    metrics.topic("t").lost = 3
    for seconds in (0.5, 0.7, 2):
        metrics.call_ended("resize", "OK", seconds)
    for family in metrics.collect():
        for name, bound in {(one.name, bound) for one in family.samples for bound in (None, one.labels.get("le"))}:
            scraped = [one for one in family.samples if one.name == name and bound in (None, one.labels.get("le"))]
            expected = [(tuple(sorted(one.labels.items())), one.value) for one in scraped]
            assert list(read_series(family, name, bound)) == expected


def test_the_console_names_the_worst_subject_and_counts_the_others():
    metrics = HubMetrics()
    health = Health(metrics.collect, lambda: None)
    health.evaluate(0, 0)
    for topic, lost in (("a", 1), ("b", 1_200), ("c", 3)):
        metrics.topic(topic).lost = lost
    (alert,) = health.evaluate(10, 10)["alerts"]
    assert alert["summary"] == "1,200 events lost on topic b at this hub in the last 3 minutes (and 2 more)"


@pytest.mark.parametrize(
    ("text", "normal"),
    [
        (" ", ""),
        ("{}", ""),
        ('{ a = "b, c" , d!~"(?i)e\\\\.f|g", }', 'a="b, c",d!~"(?i)e\\\\.f|g"'),
        ('a!=""', 'a!=""'),
    ],
)
def test_a_selector_is_normalised(text, normal):
    assert validate_selector(text) == normal


@pytest.mark.parametrize(
    "text",
    ["prod", "a=b", "a='b'", 'a="b" c="d"', 'a="b"} or up{c="d"', 'a="b\nc"', 'a="\\d"', '__name__="up"', 'é="b"',
     'a=~"("', 'a=~"(?!b)"', 'a=~"(b)\\\\1"', 'a=~"b++"', 'a=~"b{2000}"'],
)  # fmt: skip
def test_a_bad_selector_is_refused(text):
    with pytest.raises(UsageError, match="the selector"):
        validate_selector(text)
