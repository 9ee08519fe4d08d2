"""The areas of the release check that run each major version of Prometheus."""

import re

import pytest

from tests import release_check
from tests.releases import ROOT

STARTS_PROMETHEUS = re.compile(
    r'"promtool"|command=\["prometheus"|"prometheus", f?"--|\b(run|start|add)_prometheus\(|alerts(\.| import )replay'
)


@pytest.mark.lint
def test_prometheus3_has_every_file_that_starts_prometheus():
    listed = [ROOT / path.partition("::")[0] for path in release_check.PROMETHEUS_3_PATHS]
    assert [path for path in listed if not path.exists()] == []
    starting = [path for path in ROOT.glob("tests/*/**/test_*.py") if STARTS_PROMETHEUS.search(path.read_text())]
    in_containers = {ROOT / "tests/testbed/test_podman.py"}
    assert starting
    assert [path for path in set(starting) - in_containers if not any(map(path.is_relative_to, listed))] == []


def test_prometheus2_repeats_only_tests_of_prometheus3():
    repeated = [ROOT / path for path in release_check.PROMETHEUS_2_PATHS]
    assert [path for path in repeated if not path.exists()] == []
    listed = [ROOT / path for path in release_check.PROMETHEUS_3_PATHS]
    assert [path for path in repeated if not any(map(path.is_relative_to, listed))] == []


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that makes PATH have only programs that print this version."""

    def install(version):
        for name in release_check.PROMETHEUS_PROGRAMS:
            (tmp_path / name).write_text(f"#!/bin/sh\necho '{name}, version {version} (branch: main)'\n")
            (tmp_path / name).chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path))

    return install


def test_another_major_version_fails_the_area(install, tmp_path):
    install("3.2.0")
    assert release_check.check("prometheus2", "0", "") == f"failed ({tmp_path}/prometheus is not version 2)"


def test_the_area_fails_if_no_test_starts_the_programs(install, monkeypatch):
    install("2.42.0")
    monkeypatch.setattr(release_check, "run_tests", lambda *_: [0])
    assert release_check.check("prometheus2", "0", "") == "failed (no test has started prometheus or promtool 2)"
