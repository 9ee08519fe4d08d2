"""The dashboard and alert files are up to date, complete and documented.

tests/testbed checks on a real Prometheus that their queries return data.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from benchmarks import fleet_plot
from broker.config import HubConfig
from broker.hub.metrics.metrics import HubMetrics
from broker.hub.store.metrics import StoreMetrics
from broker.hub.store.opening import open_memory_store
from broker.hub.store.topic_store import TopicStore
from broker.runtime.clock import SystemClock
from grafana.boards import BOARDS
from grafana.draw import FOLDER, dashboard
from grafana.panel import Board
from grafana.pictures import FOLDER as PICTURES
from grafana.pictures import format_value, legend, query, rows, step
from scripts.console_pictures import SHOWN as CONSOLE

ROOT = Path(__file__).parents[2]
ALERTS = (ROOT / "grafana/prometheus/alerts.yml").read_text()
by_uid = pytest.mark.parametrize("board", BOARDS, ids=lambda board: board.uid)


@by_uid
def test_the_json_is_current(board: Board) -> None:
    assert (FOLDER / f"{board.uid}.json").read_text() == dashboard(board), "`make dashboards` writes it"


def test_no_dashboard_is_left_over() -> None:
    assert {path.stem for path in FOLDER.iterdir()} == {board.uid for board in BOARDS}


@by_uid
def test_panels_have_what_grafana_needs(board: Board) -> None:
    drawn: dict[str, Any] = json.loads(dashboard(board))
    panels = [panel for panel in drawn["panels"] if panel["type"] != "row"]
    assert len(panels) == sum(len(row) for row in board.rows.values())
    for panel in panels:
        assert panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert panel["datasource"]["uid"] == "prometheus"
        assert panel["targets"], panel["title"]
        assert panel["gridPos"]["x"] + panel["gridPos"]["w"] <= 24
    assert drawn["links"][0]["tags"] == drawn["tags"]
    assert drawn["annotations"]["list"][0]["expr"]
    used = set(re.findall(r"\$(\w+)", json.dumps([panel["targets"] for panel in panels])))
    assert used <= {variable["name"] for variable in drawn["templating"].get("list", ())} | {"__rate_interval"}, (
        "a variable that nobody defines"
    )


@by_uid
def test_readers_without_grafana_see_a_picture(board: Board) -> None:
    picture = PICTURES / f"{board.uid}.png"
    assert picture.read_bytes().startswith(b"\x89PNG"), "`make pictures` draws it"
    assert picture.stat().st_size < 400_000
    assert f"(images/{board.uid}.png)" in (ROOT / "docs/testbed.md").read_text()


def test_no_picture_is_left_over() -> None:
    drawn = {board.uid for board in BOARDS} | set(CONSOLE) | {fleet_plot.PICTURE.stem}
    assert {path.stem for path in PICTURES.iterdir()} == drawn


@by_uid
def test_a_picture_has_every_panel_once_and_in_its_place(board: Board) -> None:
    drawn = rows(board)
    assert [panel for _, panels in drawn for panel in panels] == [
        panel for panels in board.rows.values() for panel in panels
    ]
    assert all(sum(panel.width for panel in panels) <= 24 for _, panels in drawn)
    assert [title for title, _ in drawn if title] == list(board.rows)
    assert "$" not in "".join(query(one) for _, row in drawn for panel in row for one in panel.queries.values())


@pytest.mark.parametrize(
    ("value", "unit", "text"),
    [
        (0, "none", "0"),
        (12_345, "none", "12.3 k"),
        (1_500, "cps", "1.5 k/s"),
        (2 * 1024**2, "bytes", "2 MiB"),
        (2_048, "Bps", "2 KiB/s"),
        (0.0123, "s", "12.3 ms"),
        (0.000_04, "s", "40 µs"),
        (75, "s", "75 s"),
        (0, "s", "0 s"),
        (0.995, "percentunit", "99.5%"),
        (0.0123, "percentunit", "1.23%"),
        (1, "percentunit", "100%"),
    ],
)
def test_pictures_format_values_as_grafana_does(value: float, unit: str, text: str) -> None:
    assert format_value(value, unit) == text


@pytest.mark.parametrize(
    ("top", "unit", "between"),
    [
        *[(0.0007, "s", 0.0002), (1, "none", 0.2), (13, "none", 5), (999, "none", 200), (4_000, "cps", 1_000)],
        *[(90 * 1024, "bytes", 20 * 1024), (0.5, "bytes", 0.2)],
    ],
)
def test_ticks_are_round(top: float, unit: str, between: float) -> None:
    assert step(top, unit) == pytest.approx(between)


def test_a_picture_names_lines_as_grafana_does() -> None:
    assert legend("{{instance}} {{ way }}", {"instance": "hub1", "way": "in"}) == "hub1 in"
    assert legend("p99 {{path}}", {}) == "p99"
    assert legend("{{path}}", {}) == "value"


@by_uid
def test_observer_panels_explain_why_they_may_be_empty(board: Board) -> None:
    """Only the testbed has an observer, so users with just a hub need to be told why such a panel is empty."""
    for panel in (panel for row in board.rows.values() for panel in row):
        if any("broker_observer_" in query for query in panel.queries.values()):
            assert "testbed" in panel.empty_reason, panel.title


def test_annotations_cover_the_whole_evaluation_step() -> None:
    """Grafana evaluates annotation queries once a minute, and a marked event can be much shorter."""
    expressions = [row["expr"] for row in json.loads(dashboard(BOARDS[0]))["annotations"]["list"]]
    assert len(expressions) == 2
    assert all(re.search(r"\[60s\]|time\(\) - 60$", expression) for expression in expressions), expressions


def test_ranges_hold_at_any_scrape_interval() -> None:
    """Prometheus's default scrape interval is a minute, and a rate needs two samples."""
    shown = "".join(json.dumps(json.loads(dashboard(board))["panels"]) for board in BOARDS)
    assert "[$__rate_interval]" in shown
    assert not re.findall(r"\[\d+s\]|\[[12]m\]", shown + ALERTS + (ROOT / "grafana/prometheus/rules.yml").read_text())


def test_every_alert_has_a_runbook_entry() -> None:
    runbook = (ROOT / "docs/runbook.md").read_text()
    names = re.findall(r"- alert: (\w+)", ALERTS)
    links = re.findall(r"runbook: docs/runbook\.md#(\w+)", ALERTS)
    assert len(names) > 10
    assert [name.lower() for name in names] == links
    assert re.findall(r"^## (\w+)$", runbook, re.MULTILINE) == names, "the runbook has each alert, in their order"


def test_counters_in_alert_tests_start_as_a_real_hubs_do() -> None:
    """A test series may start at 0 only if a real hub exposes it from the start.

    Otherwise it must appear with its first count, or the alert could fire in its test but not in production.
    """
    hub, clock = HubMetrics(), SystemClock()
    store = TopicStore(
        open_memory_store(clock), HubConfig(), clock, get_watermark=int, after_callbacks=int, on_required=str
    )
    hub.registry.register(StoreMetrics(store, clock))
    hub.topic("t")  # it has had events
    exposed = [
        (sample.name, {*sample.labels.items(), ("job", "hub"), ("instance", "a")})
        for family in hub.registry.collect()
        for sample in family.samples
    ]
    tests = (ROOT / "grafana/prometheus/alerts.test.yml").read_text()
    series = re.findall(r"""'(broker_\w+_total){job="hub", (.+?)}', values: "(\S+)""", tests)
    assert len(series) > 10
    for name, text, first in series:
        labels = {*re.findall(r'(\w+)="(.*?)"', text)} - {("instance", "b")}
        from_the_start = any(known == name and labels <= having for known, having in exposed)
        assert from_the_start or first.startswith("_"), f"{name}{{{text}}} begins at {first}"
