"""Settings for all tests: Hypothesis profiles, parallel scheduling, and the rule that no test is skipped in CI.

A skipped test has to run somewhere, and that place is CI. There, a test that is skipped or expected to fail counts as
failed. On a developer's machine, skips work as usual.
"""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Generator
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

IN_CI = bool(os.environ.get("CI"))

# A background job starts with SIGINT ignored. Child processes would inherit that, and tests could not interrupt them.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# No profile has a deadline: one slow example only shows that the machine was busy. Speed is measured in benchmarks/.
settings.register_profile("dev", deadline=None)
settings.register_profile("ci", deadline=None, derandomize=True, database=None, print_blob=True)
settings.register_profile(
    "fuzz", deadline=None, max_examples=20_000, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("ci" if IN_CI else "dev")


@pytest.fixture(autouse=True)
def _restore_log_level() -> Generator[None]:
    """Undo the log level that a command sets when it runs in this process, or later tests would capture its records."""
    logger = logging.getLogger("broker")
    level = logger.level
    yield
    logger.setLevel(level)


FIRST_FOLDERS = ("tests/testbed", "tests/nat", "tests/redis", "tests/targets", "tests/faults")
"""The folders whose system tests start first, in this order. The whole run waits for the first two.

The floods and storms of tests/faults must be over before test_testbed.py, which comes last in its folder, starts its
containers. Linux gives all Docker containers together as much processor time as one busy session, and those tests
start many sessions. Starved hubs then miss their scrapes, and starved nodes leave their hub.
"""


class ByFolder(LoadScopeScheduling):
    """An xdist scheduler that runs the tests of one folder sequentially.

    Some tests inspect all containers or network namespaces on the machine, or remove those that another test left
    behind.
    """

    def _split_scope(self, nodeid: str) -> str:
        return nodeid.partition("::")[0].rpartition("/")[0]

    def _assign_work_unit(self, node: Any) -> None:
        if first := [folder for folder in FIRST_FOLDERS if folder in self.workqueue]:
            self.workqueue.move_to_end(first[0], last=False)
        super()._assign_work_unit(node)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> ByFolder | None:
    """Use ByFolder for ``--dist loadscope``, which `make test-system` passes."""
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


@pytest.fixture
def only_by_gossip(monkeypatch):
    """Make hubs share topics only through gossip swarms, as earlier releases do."""
    from broker.hub.spokes import registrations

    earlier = tuple(one for one in registrations.CLUSTER_CAPABILITIES if one != "cluster.topics/1")
    monkeypatch.setattr(registrations, "CLUSTER_CAPABILITIES", earlier)
