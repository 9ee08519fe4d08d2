"""The dashboards' JSON is up to date and is what Grafana expects. test_site.py and test_ledger.py run the queries."""

from __future__ import annotations

import json

from grafana.draw import FOLDER, generate


def test_the_generated_files_are_current() -> None:
    for path, text in generate().items():
        assert path.read_text() == text, "`make dashboards` writes it"
        assert path.suffix != ".json" or json.loads(text)["panels"]


def test_no_dashboard_is_left_over() -> None:
    assert set(FOLDER.iterdir()) <= generate().keys()
