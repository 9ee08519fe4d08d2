"""Turns a dashboard's definition into Grafana's JSON model. The tests check the result against Grafana's schema."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator
from string import ascii_uppercase
from typing import Any, Final

from broker.monitoring.boards.panel import COLUMNS, Board, Panel
from broker.monitoring.boards.queries import limit
from broker.monitoring.site import PRODUCT, only_ours

__all__ = ["render", "scope"]

Json = dict[str, Any]

SCHEMA_VERSION: Final = 39
SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
"""The data source of every query and variable. Grafana applies ad hoc filters only where the two are spelled alike."""
HEIGHTS: Final = {"stat": 4, "series": 8, "table": 8}
ANNOTATION_STEP: Final = 60
"""Seconds between the points at which Grafana evaluates annotation queries."""
MAX_TITLE_SELECTOR: Final = 100
"""The most characters of a selector that a title shows. Older versions of Grafana limit a title to 189."""


def render(board: Board, selector: str = "") -> str:
    """Return a dashboard's JSON text, with every query limited by a validated selector.

    The selector also determines the UID, the title and the tag by which the dashboards link to each other, so one
    Grafana can hold the dashboards of several installations.
    """
    digest = hashlib.sha256(selector.encode()).hexdigest()[:8]
    shown = selector if len(selector) <= MAX_TITLE_SELECTOR else f"{selector[:MAX_TITLE_SELECTOR]}... {digest}"
    tags = [PRODUCT, f"{PRODUCT}-{digest if selector else 'all'}"]
    model = {
        "uid": f"{PRODUCT}-{board.name}" + (selector and f"-{digest}"),
        "title": f"{PRODUCT.capitalize()}: {board.title}" + (selector and f" ({shown})"),
        "description": board.text,
        "tags": tags,
        "schemaVersion": SCHEMA_VERSION,
        "editable": False,
        "graphTooltip": 1,
        "refresh": "10s",
        "time": {"from": "now-15m", "to": "now"},
        "timezone": "browser",
        "links": [_link(tags)],
        "templating": {"list": list(_variables(board, selector))},
        "annotations": {"list": list(_annotations(scope(board, selector)))},
        "panels": [{"id": number, **one} for number, one in enumerate(_panels(board, scope(board, selector)), 1)],
    }
    return json.dumps(model, sort_keys=True, indent=2) + "\n"


def scope(board: Board, selector: str = "") -> str:
    """Return the label matchers that every metric on a dashboard gets: the selector and the target variables."""
    return _matchers(board.target_labels, selector)


def _matchers(labels: tuple[str, ...], selector: str) -> str:
    # Grafana reads $name and [[name]] as variables, even inside a string. PromQL reads the escapes as $ and [.
    literal = re.sub(r"\$|(?<=\[)\[", lambda found: f"\\x{ord(found[0]):x}", selector)
    return ",".join(filter(None, [literal, *(f'{label}=~"${label}"' for label in labels)]))


def _link(tags: list[str]) -> Json:
    return {
        "type": "dashboards",
        "title": "Other dashboards",
        "tags": tags,
        "asDropdown": False,
        "includeVars": True,
        "keepTime": True,
        "targetBlank": False,
        "icon": "",
        "tooltip": "",
    }


def _variables(board: Board, selector: str) -> Iterator[Json]:
    yield {"type": "datasource", "name": "datasource", "label": "data source", "query": "prometheus", "refresh": 1}
    for position, label in enumerate(board.target_labels):
        yield _label_variable(label, limit(board.targets, _matchers(board.target_labels[:position], selector)))
    for label, metric in board.variables.items():
        yield _label_variable(label, limit(metric, scope(board, selector)))
    yield {
        "type": "adhoc",
        "name": "filters",
        "label": "filters",
        "description": "Limit every panel to one installation by a label of its targets, such as namespace.",
        "datasource": SOURCE,
    }


def _label_variable(label: str, series: str) -> Json:
    return {
        "type": "query",
        "name": label,
        "label": label,
        "datasource": SOURCE,
        "query": f"label_values({series}, {label})",
        "refresh": 2,  # when the time range changes
        "sort": 1,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }


def _annotations(matchers: str) -> Iterator[Json]:
    """Yield the marks for process starts and for the testbed's injected faults, which can be shorter than a step."""
    # A start can be scraped up to a minute late. So look back two steps, and leave out what the last step marked.
    start = "process_start_time_seconds"
    started = only_ours(f"{start} > time() - {2 * ANNOTATION_STEP}")
    marked = f"({start} == {start} offset {ANNOTATION_STEP}s)"

    def mark(name: str, colour: str, query: str) -> Json:
        return {"datasource": SOURCE, "enable": True, "name": name, "iconColor": colour, "expr": limit(query, matchers)}

    yield mark("restarts", "purple", f"{started} unless {marked}")
    chaos = mark("chaos", "red", f"max_over_time(broker_chaos_active[{ANNOTATION_STEP}s]) == 1")
    yield chaos | {"hide": True}  # hides the switch, not the marks


def _panels(board: Board, matchers: str) -> Iterator[Json]:
    top = 0
    for heading, panels in board.lines():
        if heading:
            position = {"x": 0, "y": top, "w": COLUMNS, "h": 1}
            yield {"type": "row", "title": heading, "collapsed": False, "panels": [], "gridPos": position}
            top += 1
        left = 0
        height = max(HEIGHTS[panel.kind] for panel in panels)
        for panel in panels:
            yield {**_panel(panel, matchers), "gridPos": {"x": left, "y": top, "w": panel.width, "h": height}}
            left += panel.width
        top += height


def _field_config(panel: Panel) -> Json:
    text, colour = panel.no_value
    steps = [{"value": value, "color": name} for value, name in panel.colours]
    config: Json = {"unit": panel.unit, "noValue": text, "thresholds": {"mode": "absolute", "steps": steps}}
    if panel.kind == "stat":
        # Without this mapping, Grafana shows a missing value in the colour of the lowest threshold, usually green.
        missing = {"match": "null+nan", "result": {"text": text, "color": colour}}
        config |= {"color": {"mode": "thresholds"}, "mappings": [{"type": "special", "options": missing}]}
    return config


def _table(panel: Panel) -> Json:
    """Return the settings that join a table's queries by their labels, and that name and colour its columns."""
    values = [f"Value #{letter}" for letter in ascii_uppercase] if len(panel.columns) > 1 else ["Value"]
    names = panel.labels | dict(zip(values, panel.queries, strict=False))
    order = {name: position for position, name in enumerate(names)}
    organize = {"excludeByName": {"Time": True}, "indexByName": order, "renameByName": names}
    # An empty label would show the text for an empty table.
    configs: Json = {heading: {"noValue": "-"} for heading in panel.labels.values()}
    configs |= {one.title: _field_config(one) | {"custom.cellOptions": {"type": "color-text"}} for one in panel.columns}
    overrides = [
        {"matcher": {"id": "byName", "options": name}, "properties": [{"id": k, "value": v} for k, v in config.items()]}
        for name, config in configs.items()
    ]
    return {
        "transformations": [{"id": "merge", "options": {}}, {"id": "organize", "options": organize}],
        "fieldConfig": {"defaults": {"noValue": panel.no_value[0], "custom": {"minWidth": 70}}, "overrides": overrides},
    }


def _panel(panel: Panel, matchers: str) -> Json:
    defaults = _field_config(panel)
    is_graph = panel.kind == "series"
    if panel.kind == "table":
        options: Json = {"cellHeight": "sm", "sortBy": [{"displayName": panel.sort_by, "desc": not panel.ascending}]}
    elif panel.kind == "stat":
        options = {"reduceOptions": {"calcs": ["lastNotNull"]}, "colorMode": "value", "graphMode": "none"}
        options["textMode"] = "value_and_name" if len(panel.queries) > 1 else "value"
    else:
        stacking = {"mode": "normal" if panel.stacked else "none"}
        defaults |= {"color": {"mode": "palette-classic"}, "custom": {"fillOpacity": 10, "stacking": stacking}}
        defaults["custom"]["thresholdsStyle"] = {"mode": "dashed" if len(panel.colours) > 1 else "off"}
        legend = {"showLegend": True, "displayMode": "table", "placement": "bottom", "calcs": ["lastNotNull", "max"]}
        options = {"legend": legend, "tooltip": {"mode": "multi", "sort": "desc"}}
    return {
        "type": "timeseries" if is_graph else panel.kind,
        "title": panel.title,
        "description": "\n\n".join(filter(None, [panel.text, panel.empty and f"May be empty: {panel.empty}."])),
        "datasource": SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": options,
        "targets": [
            {
                "refId": ascii_uppercase[number],
                "datasource": SOURCE,
                "expr": limit(expression, matchers),
                "legendFormat": name,
                "instant": not is_graph,
                "range": is_graph,
                **({"format": "table"} if panel.columns else {}),
                "exemplar": panel.exemplars,
            }
            for number, (name, expression) in enumerate(panel.queries.items())
        ],
        **(_table(panel) if panel.columns else {}),
    }
