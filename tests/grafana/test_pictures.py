"""The pictures of the dashboards exist, and show values as Grafana would."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import brokers
from broker.monitoring.boards.panel import Board, Panel
from grafana.boards import BOARDS
from grafana.pictures import FOLDER, colour_of, format_value, legend, step

PAGE = Path(__file__).parents[2] / "docs/uses/alerts.md"


@pytest.mark.parametrize("board", BOARDS, ids=lambda board: board.name)
def test_readers_without_grafana_see_a_picture(board: Board) -> None:
    picture = FOLDER / f"{board.name}.png"
    assert picture.read_bytes().startswith(b"\x89PNG"), "`make pictures` draws it"
    assert picture.stat().st_size < 400_000
    assert f"(../images/{board.name}.png)" in PAGE.read_text()


def test_no_picture_is_left_over() -> None:
    drawn = {board.name for board in BOARDS} | {"console-now", "console-spokes", brokers.PICTURE.stem}
    assert {path.stem for path in FOLDER.iterdir()} == drawn


@pytest.mark.parametrize(
    ("thresholds", "colours"),
    [
        ({}, ["text", "text", "text"]),
        ({"warn": 1, "bad": 2}, ["green", "orange", "red"]),
        ({"minimum": 1}, ["red", "green", "green"]),
    ],
)
def test_values_have_the_colour_of_their_threshold(thresholds: dict[str, float], colours: list[str]) -> None:
    panel = Panel(title="", unit="none", queries={}, **thresholds)
    assert [colour_of(panel, value) for value in (0, 1, 2)] == colours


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
