"""Generates the committed rule files, the runbook and the testbed's job for devices: ``make dashboards``."""

from __future__ import annotations

from pathlib import Path

from broker.monitoring.alerts.render import Site, render_alerts, render_rules, render_runbook
from broker.monitoring.job import render_job

ROOT = Path(__file__).resolve().parents[1]
TESTBED_CONFIG = ROOT / "grafana/prometheus/prometheus.yml"
JOB_FOLLOWS = (
    "  # The job from `broker monitoring`, with shorter intervals. `make dashboards` writes the rest of this file.\n"
)


def files() -> dict[Path, str]:
    """Return the text that each committed file should have."""
    job = render_job("http://hub1:9464", Path("/token/token"), interval=5)
    return {
        TESTBED_CONFIG: TESTBED_CONFIG.read_text("utf-8").partition(JOB_FOLLOWS)[0] + JOB_FOLLOWS + job,
        ROOT / "grafana/prometheus/rules.yml": render_rules(Site()),
        ROOT / "grafana/prometheus/alerts.yml": render_alerts(Site()),
        ROOT / "docs/runbook.md": render_runbook(Site(), in_manual=True),
    }


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text, encoding="utf-8")
