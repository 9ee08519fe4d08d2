"""Checks the testbed's Prometheus files with promtool. tests/monitoring/alerts checks what the alerts do."""

from __future__ import annotations

import subprocess

import pytest

from tests.testbed.testbed import ROOT

pytestmark = pytest.mark.system

FOLDER = ROOT / "grafana/prometheus"


def promtool(*arguments: str) -> None:
    done = subprocess.run(["promtool", *arguments], cwd=FOLDER, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_rules_are_well_formed() -> None:
    promtool("check", "rules", "rules.yml", "alerts.yml")
    promtool("check", "config", "--syntax-only", "prometheus.yml")  # the token exists only in a running testbed
