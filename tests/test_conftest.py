"""The rules in conftest.py: no skips in CI, no hangs, no dials to fixed ports, and no import of excluded modules."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.conftest import pytest_ignore_collect

RULES = Path(__file__).with_name("conftest.py").read_text()

SKIPS = """
import pytest

@pytest.mark.skip(reason="no time")
def test_marked(): ...

def test_skips_itself(): pytest.skip("no server")

@pytest.fixture
def server(): pytest.skip("no server")

def test_with_a_fixture_that_skips(server): ...

@pytest.mark.xfail(reason="known")
def test_expected_to_fail(): assert False

def test_passes(): ...
"""


def run(pytester: pytest.Pytester, tests: str, *, ci: bool, monkeypatch: pytest.MonkeyPatch) -> pytest.RunResult:
    pytester.makeconftest(RULES)
    pytester.makepyfile(tests)
    monkeypatch.setenv("CI", "true" if ci else "")
    # Use a subprocess, so that the profiles and plugins of this run are not affected.
    return pytester.runpytest_subprocess("-p", "no:cacheprovider", "-o", "addopts=")


@pytest.mark.slow
def test_skips_and_expected_failures_fail_in_ci(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(pytester, SKIPS, ci=True, monkeypatch=monkeypatch)
    assert result.parseoutcomes() == {"failed": 2, "errors": 2, "passed": 1}
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["*may not be skipped or expected to fail: *no server*"])


@pytest.mark.slow
def test_a_module_that_skips_itself_fails_in_ci(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    module = "import pytest\npytest.importorskip('no_such_module')\ndef test_never(): ..."
    result = run(pytester, module, ci=True, monkeypatch=monkeypatch)
    assert result.parseoutcomes() == {"errors": 1}
    assert result.ret == pytest.ExitCode.INTERRUPTED


@pytest.mark.slow
def test_skips_and_expected_failures_pass_outside_ci(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = run(pytester, SKIPS, ci=False, monkeypatch=monkeypatch)
    assert result.parseoutcomes() == {"skipped": 3, "xfailed": 1, "passed": 1}
    assert result.ret == pytest.ExitCode.OK


SWALLOWS_ITS_TIMEOUT = """
import time, pytest

@pytest.mark.timeout(1)
def test_hangs():
    try:
        time.sleep(20)
    except BaseException:
        time.sleep(20)
"""


@pytest.mark.slow
def test_a_test_that_outlasts_its_timeout_ends_the_process(pytester, monkeypatch):
    result = run(pytester, SWALLOWS_ITS_TIMEOUT, ci=False, monkeypatch=monkeypatch)
    assert result.ret == 1
    result.stderr.fnmatch_lines(["*line 8 in test_hangs"])


DIALS_A_FIXED_PORT = """
from broker import _gossip_ext as ext

dialled = []
ext.Endpoint.dial = lambda endpoint, token, node_id, addrs: dialled.extend(addrs)

def test_dials(dead_address):
    ext.Endpoint.dial(None, 1, "peer", ["127.0.0.1:9", dead_address])
    assert dialled == [dead_address]
"""


@pytest.mark.slow
def test_a_dial_to_a_fixed_port_is_held_back_and_fails_the_test(pytester, monkeypatch):
    result = run(pytester, DIALS_A_FIXED_PORT, ci=False, monkeypatch=monkeypatch)
    assert result.parseoutcomes() == {"passed": 1, "errors": 1}
    result.stdout.fnmatch_lines(["*dialled 127.0.0.1:9, which it does not own*"])


@pytest.mark.parametrize(
    ("expression", "ignored"),
    [
        ("not system and not slow", True),
        ("slow and not system", None),
        ("timeout or lint and not slow", None),
        ("not (lint and not slow and soak)", None),
        ("", None),
    ],
)
def test_a_module_is_ignored_only_if_none_of_its_tests_can_be_selected(tmp_path, expression, ignored):
    module = tmp_path / "test_marked.py"
    module.write_text("pytestmark = [pytest.mark.slow, pytest.mark.timeout(9)]  # not pytest.mark.system\n")
    assert pytest_ignore_collect(module, Mock(getoption={"markexpr": expression}.get)) is ignored
