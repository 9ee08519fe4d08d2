"""release_check.py, run in a small project."""

import sys

import pytest

from tests import release_check
from tests.releases import ROOT

TESTS = """
import pytest

def test_in_ci(): assert False

@pytest.mark.extended
def test_costly(): assert {}
"""
FAILS_ONCE = """
from pathlib import Path
import pytest

@pytest.mark.extended
def test_once():
    has_run = Path("ran").exists()
    Path("ran").touch()
    assert has_run
"""


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makeini("[pytest]")
    return lambda *areas: pytester.run(sys.executable, "-m", "tests.release_check", "--workers=0", *areas)


def test_the_paths_of_the_areas_exist():
    paths = [path.removeprefix("--ignore=") for paths in release_check.PATHS.values() for path in paths]
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.slow
def test_every_area_runs_after_a_failure_and_a_new_folder_belongs_to_core(pytester, run):
    pytester.makepyfile(**{"tests/wan/test_a": TESTS.format(False), "tests/new/test_b": TESTS.format(True)})
    pytester.makepyfile(**{"tests/monitoring/test_c": TESTS.format(False)})  # which belongs to prometheus3
    (pytester.path / "Makefile").write_text("test-wasm:\n\tfalse\n")
    result = run("broadcast", "wasm", "core")
    assert result.ret == 1
    result.stdout.fnmatch_lines(["=== Summary", "broadcast: failed in *", "wasm: failed in *", "core: passed in *"])


@pytest.mark.slow
def test_an_unstable_test_is_listed(pytester, run):
    pytester.makepyfile(**{"tests/wan/test_a": FAILS_ONCE})
    result = run("broadcast")
    assert result.ret == 0
    result.stdout.fnmatch_lines(["=== Summary", "broadcast: passed in *", "unstable: tests/wan/test_a.py::test_once*"])


@pytest.mark.slow
def test_an_unknown_area_is_refused_before_anything_runs(run):
    result = run("core", "nats")
    assert (result.ret, result.outlines) == (2, [])
    result.stderr.fnmatch_lines(["*'nats' is neither a path under tests/ nor one of broadcast, nat, *"])
