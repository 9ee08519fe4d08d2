"""The plugin that reruns failed tests in CI, with tests that always fail, fail once, or crash their process."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unstable import MAX_RERUNS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

ROOT = Path(__file__).resolve().parent.parent

PASSES = "def test_passes(): ..."

FAILS_ONCE = """
from pathlib import Path

def test_fails_once():
    seen = Path(__file__).with_name("seen")
    if not seen.exists():
        seen.touch()
        assert False, "the first time"
"""

FAILS_ONCE_IN_A_FIXTURE = """
import pytest
from pathlib import Path

@pytest.fixture
def server():
    yield
    stopped = Path(__file__).with_name("stopped")
    if not stopped.exists():
        stopped.touch()
        assert False, "did not stop"

@pytest.mark.parametrize("name", ["a b"])
def test_with_a_server(server, name): ...
"""

FAILS_ALWAYS = """
from pathlib import Path

def test_fails_always():
    runs = Path(__file__).with_name("runs")
    with runs.open("a") as file:
        file.write("x")
    assert False, f"run {len(runs.read_text())}"
"""

CRASHES_ONCE = """
import os
from pathlib import Path

def test_crashes_once():
    seen = Path(__file__).with_name("crashed")
    if not seen.exists():
        seen.touch()
        os._exit(3)
"""


@pytest.fixture(params=["-n0", "-n2 --dist worksteal", "-n2 --dist loadscope --max-worker-restart 0"])
def workers(request: pytest.FixtureRequest) -> list[str]:
    """Provide the xdist options for a single process, for `make test` and for `make test-system`."""
    return str(request.param).split()


@pytest.fixture
def outcomes(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # Each test starts up to seven more pytest processes, so load only the plugin that they need.
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")
    pytester.makeini("[pytest]")
    return pytester.path / "outcomes"


def run(pytester: pytest.Pytester, outcomes: Path, *args: str, **files: str) -> pytest.RunResult:
    pytester.makepyfile(**{f"test_{name}": text for name, text in files.items()})
    return pytester.runpytest_subprocess("-p", "tests.unstable", f"--again-to={outcomes}", *args)


def kinds(outcomes: Path) -> set[str]:
    return {line.partition(":")[0] for line in outcomes.read_text().splitlines()} if outcomes.exists() else set()


def test_a_test_that_passes_alone_is_unstable_and_not_a_failure(
    pytester: pytest.Pytester, outcomes: Path, workers: list[str]
) -> None:
    files = {"good": PASSES, "once": FAILS_ONCE, "fixture": FAILS_ONCE_IN_A_FIXTURE}
    result = run(pytester, outcomes, *workers, **files)
    assert result.ret == pytest.ExitCode.OK
    assert result.parseoutcomes() == {"passed": 1, "unstable": 2}
    assert sorted(outcomes.read_text().splitlines()) == [
        "unstable: test_fixture.py::test_with_a_server[a b]: AssertionError: did not stop",
        "unstable: test_once.py::test_fails_once: AssertionError: the first time",
    ]
    result.stdout.fnmatch_lines(["*the first time*", "*rerun alone: test_once.py::test_fails_once*", "1 passed in *"])


def test_a_test_that_fails_twice_is_a_failure_with_both_outputs(pytester: pytest.Pytester, outcomes: Path) -> None:
    result = run(pytester, outcomes, good=PASSES, once=FAILS_ONCE, always=FAILS_ALWAYS)
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    assert result.parseoutcomes() == {"passed": 1, "unstable": 1, "failed": 1}
    assert [line.split(": ")[:2] for line in sorted(outcomes.read_text().splitlines())] == [
        ["failed", "test_always.py::test_fails_always"],
        ["unstable", "test_once.py::test_fails_once"],
    ]
    result.stdout.fnmatch_lines(["E *run 1", "*rerun alone: test_always.py::test_fails_always*", "E *run 2"])
    result.stdout.fnmatch_lines(["FAILED test_always.py::test_fails_always*"])
    result.stdout.no_fnmatch_line("FAILED test_once.py*")


def test_a_crash_is_never_unstable(pytester: pytest.Pytester, outcomes: Path, workers: list[str]) -> None:
    result = run(pytester, outcomes, *workers, good=PASSES, crash=CRASHES_ONCE, once=FAILS_ONCE)
    assert result.ret != pytest.ExitCode.OK
    assert kinds(outcomes) <= {"failed"}


def test_a_module_that_cannot_be_collected_is_never_unstable(pytester: pytest.Pytester, outcomes: Path) -> None:
    broken = "import no_such_module\ndef test_never(): ..."
    result = run(pytester, outcomes, "--continue-on-collection-errors", broken=broken, once=FAILS_ONCE)
    assert result.ret != pytest.ExitCode.OK
    assert kinds(outcomes) <= {"failed"}


def test_an_empty_selection_is_not_called_a_crash(pytester: pytest.Pytester, outcomes: Path) -> None:
    result = run(pytester, outcomes, "-k", "absent", good=PASSES)
    assert result.ret == pytest.ExitCode.NO_TESTS_COLLECTED
    result.stdout.no_fnmatch_line("*crashed*")


def test_many_failures_are_not_run_again(pytester: pytest.Pytester, outcomes: Path) -> None:
    result = run(pytester, outcomes, **{f"always{n}": FAILS_ALWAYS for n in range(MAX_RERUNS + 1)})
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    assert result.parseoutcomes() == {"failed": MAX_RERUNS + 1}
    assert (pytester.path / "runs").read_text() == "x" * (MAX_RERUNS + 1)


def test_without_its_option_nothing_runs_again(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(FAILS_ALWAYS)
    assert pytester.runpytest_subprocess().ret == pytest.ExitCode.TESTS_FAILED
    assert (pytester.path / "runs").read_text() == "x"


MAKEFILE = f"""
.PHONY: test test-slow test-system
test test-slow test-system:
	{sys.executable} -m pytest $@ $(ARGS)
prepare test-alone lint-text lint-rust lint-python budget:
	@echo $@ says {{0}}
	@{{0}}
"""


def ci(folder: Path, *, others: str, **files: str) -> subprocess.CompletedProcess[str]:
    """Run the real `.ci/run` in a project that has three test folders, and whose other targets run ``others``."""
    (folder / ".ci").mkdir()
    shutil.copy(ROOT / ".ci/run", folder / ".ci")
    (folder / "Makefile").write_text(MAKEFILE.format(others))
    for target, text in files.items():
        directory = folder / target.replace("_", "-")
        directory.mkdir()
        (directory / f"test_{target}.py").write_text(text)
    return subprocess.run([folder / ".ci/run"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def test_ci_ends_with_its_times_and_the_names_of_unstable_tests(outcomes: Path) -> None:
    run = ci(outcomes.parent, others="true", test=PASSES, test_slow=FAILS_ONCE, test_system=PASSES)
    assert run.returncode == 0, run.stdout
    log, summary = run.stdout.split("=== Summary")
    assert " CPU s  test-system/test_test_system.py\n" in log
    assert "make test-slow: passed in " in summary
    assert summary.endswith("unstable: test-slow/test_test_slow.py::test_fails_once: AssertionError: the first time\n")


def test_ci_runs_every_target_and_never_reruns_a_quick_test(outcomes: Path) -> None:
    run = ci(outcomes.parent, others="false", test=FAILS_ONCE, test_slow=FAILS_ALWAYS, test_system=FAILS_ONCE)
    assert run.returncode == 1
    for target in ("test-alone", "lint-text", "lint-rust", "lint-python", "budget"):
        assert f"{target} says false" in run.stdout
    *_, quick, slow, unstable, targets = run.stdout.splitlines()
    assert quick.startswith("FAILED test/test_test.py::test_fails_once")
    assert slow.startswith("failed: test-slow/test_test_slow.py::test_fails_always: AssertionError: run 1")
    assert unstable == "unstable: test-system/test_test_system.py::test_fails_once: AssertionError: the first time"
    assert targets == "failed: lint-text/lint-rust test test-slow test-alone lint-python/budget"


def test_the_option_as_two_arguments_is_a_usage_error(
    pytester: pytest.Pytester, outcomes: Path, tmp_path: Path
) -> None:
    """Passed as two arguments, a file in another folder would make pytest ignore the project's settings."""
    outcomes = tmp_path / "outcomes"
    outcomes.touch()
    result = pytester.runpytest_subprocess("-p", "tests.unstable", "--again-to", outcomes)
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*write --again-to=FILE as one argument"])
