"""Rules for every test: Hypothesis profiles, what may run beside it, and no test may skip itself in CI.

A skip is a promise that somewhere else the test does run. CI is that somewhere, so there a skipped or expected-to-fail
test is a failed one. On a person's machine it stays what it is.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Generator
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

IN_CI = bool(os.environ.get("CI"))

# A background job is started with control-C ignored, and would hand that down to the programs that tests end with it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# No deadline anywhere: one slow example says that the machine was busy. What must be fast is measured in benchmarks/.
settings.register_profile("dev", deadline=None)
settings.register_profile("ci", deadline=None, derandomize=True, database=None, print_blob=True)
settings.register_profile(
    "fuzz", deadline=None, max_examples=20_000, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("ci" if IN_CI else "dev")


class ByFolder(LoadScopeScheduling):
    """Tests of a folder run one after the other: some look at all that the machine has of their kind (containers,
    namespaces), or remove what another has left."""

    def _split_scope(self, nodeid: str) -> str:
        return nodeid.partition("::")[0].rpartition("/")[0]


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> ByFolder | None:
    """For ``--dist loadscope``, which is how `make test-system` runs."""
    return ByFolder(config, log) if config.getoption("dist") == "loadscope" else None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if IN_CI and report.skipped:
        _fail(report, getattr(report, "wasxfail", ""))
        vars(report).pop("wasxfail", None)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if IN_CI and report.skipped:
        _fail(report, "")
    return report


def _fail(report: pytest.TestReport | pytest.CollectReport, reason: str) -> None:
    if isinstance(report.longrepr, tuple):
        reason = report.longrepr[2]
    report.outcome = "failed"
    report.longrepr = f"CI is set, so this may not be skipped or expected to fail: {reason}"
