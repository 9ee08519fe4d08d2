"""Generates the committed rule files and the runbook from the table of alerts: ``make dashboards``."""

from __future__ import annotations

from pathlib import Path

from broker.monitoring.alerts.render import Site, render_alerts, render_rules, render_runbook

ROOT = Path(__file__).resolve().parents[1]


def files() -> dict[Path, str]:
    """Return the text that each committed file should have."""
    return {
        ROOT / "grafana/prometheus/rules.yml": render_rules(Site()),
        ROOT / "grafana/prometheus/alerts.yml": render_alerts(Site()),
        ROOT / "docs/runbook.md": render_runbook(Site(), in_manual=True),
    }


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text, encoding="utf-8")
