"""The dashboards' JSON is up to date and is what Grafana expects. test_site.py and test_ledger.py run the queries."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from broker.monitoring import boards
from broker.monitoring.boards import render_dashboards
from broker.monitoring.boards.panel import Board
from grafana.boards import BOARDS
from grafana.draw import FOLDER, dashboard, generate
from scripts import reference
from tests.grafana.schema import violations

SELECTOR = 'namespace="prod"'
each_board = pytest.mark.parametrize("board", BOARDS, ids=lambda board: board.name)


def expressions(model: dict[str, Any]) -> list[str]:
    """Return the PromQL of all panels and annotations."""
    targets = [target for panel in model["panels"] for target in panel.get("targets", ())]
    return [one["expr"] for one in (*targets, *model["annotations"]["list"])]


def metrics(expression: str) -> list[tuple[str, str]]:
    """Return each name in a query that is no function, keyword or label, with its matchers."""
    bare = re.sub(r"\$\{.*?\}|\[.*?\]|\b(?:by|on) \(.*?\)", "", expression)
    names = re.findall(r"\b([A-Za-z_][\w:]*)\b(?!\()(?:\{(.*?)\})?", bare)
    return [one for one in names if one[0] not in ("and", "or", "unless", "offset", "sum", "max", "min", "count")]


def test_the_generated_files_are_current() -> None:
    for path, text in generate().items():
        assert path.read_text() == text, "`make dashboards` writes it"


def test_no_dashboard_is_left_over() -> None:
    assert set(FOLDER.iterdir()) <= generate().keys()


@pytest.mark.slow
def test_the_package_renders_without_grafanas_sdk() -> None:
    program = "import sys; sys.modules['grafana_foundation_sdk'] = sys.modules['grafana'] = None\n"
    program += "from broker.monitoring.boards import render_dashboards; print(*render_dashboards())"
    names = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert names.split() == ["overview.json", "topics.json", "groups.json", "calls.json", "nodes.json", "devices.json"]


@each_board
def test_the_json_follows_grafanas_schema(board: Board) -> None:
    assert violations(json.loads(dashboard(board, SELECTOR))) == []


@pytest.mark.parametrize(
    ("right", "wrong"),
    [
        ('"noValue"', '"novalue"'),
        ('"null+nan"', '"nil"'),
        ('"custom.cellOptions"', '"custom.cell"'),
        ('"adhoc"', '"ad-hoc"'),
        ('"h": 4', '"h": "4"'),
        ('"graphMode": "none"', '"graphMode": "off"'),
        ('"fillOpacity"', '"opacity"'),
        ('"legendFormat"', '"legend"'),
    ],
)
def test_the_schema_check_finds_a_mistake(right: str, wrong: str) -> None:
    assert violations(json.loads(dashboard(BOARDS[0]).replace(right, wrong, 1)))


@each_board
def test_panels_fill_their_lines_without_overlap_and_have_ids_of_their_own(board: Board) -> None:
    panels = json.loads(dashboard(board))["panels"]
    assert [one["title"] for one in panels if one["type"] != "row"] == [one.title for one in board.panels]
    assert [one["title"] for one in panels if one["type"] == "row"] == list(board.rows)
    assert len({one["id"] for one in panels}) == len(panels)
    places = [one["gridPos"] for one in panels]
    cells = [
        xy for at in places for xy in product(range(at["x"], at["x"] + at["w"]), range(at["y"], at["y"] + at["h"]))
    ]
    assert sorted(cells) == list(product(range(24), range(places[-1]["y"] + places[-1]["h"])))


@each_board
def test_variables_are_defined_and_the_data_source_is_one(board: Board) -> None:
    text = dashboard(board)
    variables = {one["name"]: one["type"] for one in json.loads(text)["templating"]["list"]}
    used = set(re.findall(r"\$\{?(\w+)", text)) - {"__rate_interval", "__range", "__from", "__all"}
    assert used == {name for name, kind in variables.items() if kind != "adhoc"}
    assert (variables["datasource"], variables["filters"]) == ("datasource", "adhoc")
    assert set(re.findall(r'"type": "prometheus",\s+"uid": "(.*?)"', text)) == {"${datasource}"}


@each_board
def test_every_metric_is_limited_to_the_installation(board: Board) -> None:
    model = json.loads(dashboard(board, SELECTOR))
    for expression in expressions(model):
        assert metrics(expression)
        for name, matchers in metrics(expression):
            assert f'{SELECTOR},job=~"$job"' in matchers, (name, expression)
            if board.name != "devices":
                assert matchers.startswith('broker_scrape="",'), "a device could pass for a hub"
            assert matchers.count("job=") == 1, "no query may assume a job name"
        # Grafana 12 adds ad hoc filters to a built-in variable outside brackets, as if it were a metric.
        assert not re.search(r"(?<!\[)\$__", expression), expression
    assert all(SELECTOR in one["query"] for one in model["templating"]["list"] if one["type"] == "query")


def test_every_metric_exists_and_has_the_labels_of_its_legend() -> None:
    rows = re.findall(r"^\| `(\w+)` \| \w+ \|(.*?)\|", reference.metrics_page(), re.MULTILINE)
    for panel in (panel for board in boards.BOARDS for panel in board.panels):
        for legend, query in panel.queries.items():
            labels = " ".join(labels for name, labels in rows if name in query)
            for label in set(re.findall(r"{{(\w+)}}", legend)) - {"job", "instance"}:
                assert f"`{label}`" in labels, (panel.title, legend)
    exported = {name for name, _ in rows}
    exported |= {name + part for name in exported for part in ("_bucket", "_sum", "_count")}
    exported |= {"up", "ALERTS", "broker:target:down", "broker_chaos_active", "broker_chaos_scenarios_total"}
    exported |= {"broker_memory_limit_bytes", "broker_certificate_expiry_timestamp_seconds"}  # need a cgroup, or TLS
    used = {name for board in BOARDS for one in expressions(json.loads(dashboard(board))) for name, _ in metrics(one)}
    assert {name for name in used - exported if not name.startswith(("process_", "node_filesystem_"))} == set()


def test_dashboards_of_several_installations_fit_into_one_grafana() -> None:
    long = 'namespace=~"' + "|".join(f"team-{number}" for number in range(50))
    selectors = ["", SELECTOR, 'namespace="test"', f'{long}|a"', f'{long}|b"']
    sets = [[json.loads(text) for text in render_dashboards(selector).values()] for selector in selectors]
    every = [model for models in sets for model in models]
    assert len({one["uid"] for one in every}) == len({one["title"] for one in every}) == len(every)
    for models in sets:
        for model in models:
            assert re.fullmatch(r"broker-[a-z0-9-]{1,33}", model["uid"])
            assert re.fullmatch(r"Broker: .{1,180}", model["title"])
            assert "broker" in model["tags"]
            [link] = model["links"]
            assert [one for one in every if set(link["tags"]) <= set(one["tags"])] == models


def test_grafana_reads_no_variable_in_a_selector() -> None:
    model = json.loads(dashboard(BOARDS[0], 'team="$topic [[topic]]"'))
    assert all(r'team="\x24topic [\x5btopic]]"' in one for one in expressions(model))


def test_no_single_value_is_green_without_data() -> None:
    stats = [one for board in BOARDS for one in json.loads(dashboard(board))["panels"] if one["type"] == "stat"]
    assert stats
    for panel in stats:
        [mapping] = panel["fieldConfig"]["defaults"]["mappings"]
        assert (mapping["type"], mapping["options"]["match"]) == ("special", "null+nan")
        assert mapping["options"]["result"]["color"] in ("orange", "text")


def test_every_column_of_a_table_has_its_heading_and_none_is_green_without_data() -> None:
    tables = [one for one in json.loads(dashboard(BOARDS[0]))["panels"] if one["type"] == "table"]
    assert len(tables) == 6
    for panel in tables:
        names, targets = panel["transformations"][-1]["options"]["renameByName"], panel["targets"]
        settings = {
            one["matcher"]["options"]: {setting["id"]: setting["value"] for setting in one["properties"]}
            for one in panel["fieldConfig"]["overrides"]
        }
        assert set(settings) == set(names.values()) >= {panel["options"]["sortBy"][0]["displayName"]}
        for target in targets:
            # Grafana names the value of a table's only query differently.
            heading = names[f"Value #{target['refId']}" if len(targets) > 1 else "Value"]
            assert (heading, target["format"], target["instant"]) == (target["legendFormat"], "table", True)
            assert settings[heading]["mappings"][0]["options"]["result"] == {"text": "Unknown", "color": "text"}


def test_only_the_testbeds_dashboard_needs_its_services() -> None:
    queries = [query for board in boards.BOARDS for panel in board.panels for query in panel.queries.values()]
    assert [query for query in queries if re.search("broker_(observer|chaos)_", query)] == []


def test_the_docs_name_every_single_value_and_table_of_the_overview() -> None:
    page = (Path(__file__).parents[2] / "docs/uses/alerts.md").read_text()
    assert [one.title for one in BOARDS[0].panels if one.kind != "series" and one.title not in page] == []


def test_a_graph_draws_its_thresholds_if_it_has_any() -> None:
    panels = [one for text in render_dashboards().values() for one in json.loads(text)["panels"]]
    graphs = [one["fieldConfig"]["defaults"] for one in panels if one["type"] == "timeseries"]
    styles = {(len(one["thresholds"]["steps"]) > 1, one["custom"]["thresholdsStyle"]["mode"]) for one in graphs}
    assert styles == {(True, "dashed"), (False, "off")}
