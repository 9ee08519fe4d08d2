"""A pytest plugin that lists the costliest test files. ``pytest -p tests.timing`` enables it.

A test's CPU time includes the child processes that it has waited for, but not its containers.
"""

import os
from collections import Counter
from itertools import chain

import pytest

MAX_FILES = 15
CPU_USED = pytest.StashKey[float]()


def cpu_seconds():
    used = os.times()
    return used.user + used.system + used.children_user + used.children_system


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[CPU_USED] = cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    now = cpu_seconds()
    report.cpu_seconds = now - item.stash.get(CPU_USED, now)
    item.stash[CPU_USED] = now
    return report


def pytest_terminal_summary(terminalreporter):
    cpu, elapsed = Counter(), Counter()
    for report in chain(*terminalreporter.stats.values()):
        if hasattr(report, "cpu_seconds"):
            cpu[report.fspath] += report.cpu_seconds
            elapsed[report.fspath] += report.duration
    terminalreporter.write_sep("=", f"costliest files, of {elapsed.total():.0f} s and {cpu.total():.0f} CPU s in all")
    for file, _ in (elapsed + cpu).most_common(MAX_FILES):
        terminalreporter.write_line(f"{elapsed[file]:5.0f} s {cpu[file]:5.0f} CPU s  {file}")
