"""A pytest plugin for CI that lists the folders whose tests took longest. ``pytest -p tests.timing`` enables it."""

from collections import Counter
from itertools import chain

import pytest

MAX_FOLDERS = 12


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [one for one in chain(*terminalreporter.stats.values()) if isinstance(one, pytest.TestReport)]
    seconds = Counter()
    for report in reports:
        seconds[report.nodeid.partition("::")[0].rpartition("/")[0]] += report.duration
    terminalreporter.write_sep("=", f"slowest folders, of {seconds.total():.0f} s in all")
    for folder, total in seconds.most_common(MAX_FOLDERS):
        terminalreporter.write_line(f"{total:.0f} s {folder}")
