"""A pytest plugin for CI that reruns each failed test once, alone. A test that then passes is reported as unstable.

``pytest -p tests.unstable --again-to=FILE`` enables it, and appends the unstable and the failed tests to FILE.
`.ci/run` uses it; a plain `make test` or `make test-system` does not. A crash, a collection error or a second failure
still fails the run.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

MAX_RERUNS = 5
"""The most failed tests that are rerun. Unstable tests cause one or two failures per run. More failures point to a
broken feature, server or machine, and rerunning them all would only delay the report."""

TEST_PHASES = {"setup", "call", "teardown"}
"""The phases of a test. A report from any other phase means a collection error or a crashed process."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--again-to", type=Path, metavar="FILE", help="rerun each failed test alone, and append the outcomes to FILE"
    )


def pytest_configure(config: pytest.Config) -> None:
    # pytest treats an argument without a dash as a test path, and looks for its settings there.
    if config.getoption("--again-to") and config.inipath is None:
        raise pytest.UsageError("no pytest settings were found: write --again-to=FILE as one argument")


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, exitstatus: pytest.ExitCode, config: pytest.Config
) -> None:
    """Rerun the failed tests. This hook runs after failures are printed and xdist's workers exit, before the totals."""
    file: Path | None = config.getoption("--again-to")
    is_worker = hasattr(config, "workerinput")
    if file is None or is_worker or exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return
    stats = terminalreporter.stats
    reports = {report.nodeid: report for report in [*stats.get("failed", []), *stats.get("error", [])]}
    unstable = _unstable(terminalreporter, exitstatus, config)
    with file.open("a") as lines:
        for name, report in reports.items():
            outcome = "unstable" if name in unstable else "failed"
            reason = getattr(getattr(report.longrepr, "reprcrash", None), "message", str(report.longrepr))
            lines.write(f"{outcome}: {name}: {reason.strip().partition(chr(10))[0]:.200}\n")
    if not unstable:
        return
    # pytest's final line counts the entries of `stats`, and is red as long as it has a key for failures.
    for outcome in ("passed", "failed", "error"):
        if remaining := [report for report in stats.pop(outcome, []) if report.nodeid not in unstable]:
            stats[outcome] = remaining
    stats["unstable"] = unstable
    if len(unstable) == len(reports):
        session = config.pluginmanager.getplugin("session")
        assert isinstance(session, pytest.Session)
        session.exitstatus = pytest.ExitCode.OK


def _unstable(reporter: pytest.TerminalReporter, exitstatus: pytest.ExitCode, config: pytest.Config) -> list[str]:
    """Return the ids of the failed tests that pass when rerun alone."""
    reports = [*reporter.stats.get("failed", []), *reporter.stats.get("error", [])]
    failed = list(dict.fromkeys(report.nodeid for report in reports))
    if exitstatus != pytest.ExitCode.TESTS_FAILED or not {report.when for report in reports} <= TEST_PHASES:
        reporter.write_line("No test is rerun: a process crashed, or a module could not be collected.")
        return []
    if len(failed) > MAX_RERUNS:
        reporter.write_line(f"No test is rerun: {len(failed)} tests failed, and the limit is {MAX_RERUNS}.")
        return []
    return [name for name in failed if _passes_alone(name, reporter, config)]


def _passes_alone(name: str, reporter: pytest.TerminalReporter, config: pytest.Config) -> bool:
    reporter.write_sep("_", f"rerun alone: {name}")
    command = [sys.executable, "-m", "pytest", "-q", "-n0", "-m", "", name]
    # Use a file, because a process that the test left behind would keep a pipe open.
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        run = subprocess.run(command, cwd=config.rootpath, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        output.seek(0)
        reporter.write_line(output.read())
    return run.returncode == pytest.ExitCode.OK
