"""Settings for all tests: Hypothesis profiles, collection, scheduling, ports, hangs, and that CI skips no test.

A skipped test has to run somewhere, and that place is CI. There, a test that is skipped or expected to fail counts as
failed. On a developer's machine, skips work as usual.
"""

from __future__ import annotations

import faulthandler
import gc
import logging
import os
import re
import signal
import socket
import sys
from collections.abc import Generator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from pytest_timeout import is_debugging
from xdist.scheduler import LoadScopeScheduling

from broker import _gossip_ext as ext
from broker.hub.data_dir import claim_node_id
from broker.runtime.binding import bind_exactly
from broker.runtime.signals import restore_handlers
from tests.ports import free_port

IN_CI = bool(os.environ.get("CI"))

# A failed assertion in a rig then shows its values, as in a test.
_TESTS = Path(__file__).parent
pytest.register_assert_rewrite(
    *(".".join(path.relative_to(_TESTS.parent).with_suffix("").parts) for path in _TESTS.rglob("*rig.py"))
)

# A background job starts with SIGINT ignored. Child processes would inherit that, and tests could not interrupt them.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# nohup does the same with SIGHUP. A handler protects this process as well, and is not inherited.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda number, frame: None)

# No profile has a deadline: one slow example only shows that the machine was busy. Speed is measured in benchmarks/.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("repeatable", UNTIMED, derandomize=True, database=None)
settings.register_profile("fuzz", UNTIMED, derandomize=False, max_examples=20_000)
settings.load_profile("repeatable")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module whose ``pytestmark`` is excluded by ``-m "... and not MARK"``, as every worker would."""
    terms = config.getoption("markexpr").split(" and ")
    if not collection_path.match("test_*.py") or not all(re.fullmatch(r"(not )?\w+", term) for term in terms):
        return None
    line = re.search(r"(?m)^pytestmark = [^#\n]*", collection_path.read_text("utf-8"))
    marks = re.findall(r"pytest\.mark\.(\w+)", line[0]) if line else []
    return any(f"not {mark}" in terms for mark in marks) or None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the collected tests, or each full collection would stall a running test."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


TIMEOUT_KEY = pytest.StashKey[float]()
STDERR = os.dup(2)
"""A copy for stack traces. pytest loads this file while it captures output, so `pytest_configure` renews it."""


def pytest_configure() -> None:
    os.dup2(2, STDERR, inheritable=False)


def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> None:
    item.stash[TIMEOUT_KEY] = settings.timeout
    _exit_if_hung(item)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    _exit_if_hung(item)  # a failure has cancelled all timers


def pytest_runtest_logfinish() -> None:
    faulthandler.cancel_dump_traceback_later()


def _exit_if_hung(item: pytest.Item) -> None:
    """End the process with a stack trace after twice the test's timeout; xdist then names the test.

    The timeout itself only raises an exception, which an event loop swallows if it hits a callback or another task.
    """
    if (timeout := item.stash.get(TIMEOUT_KEY, 0)) and not is_debugging():
        faulthandler.dump_traceback_later(2 * timeout, exit=True, file=STDERR)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Start the fork servers ahead of a test that may use them, or their start would stall its event loop."""
    may_start_commands = item.get_closest_marker("slow") or item.get_closest_marker("system")
    if may_start_commands and (forked := sys.modules.get("tests.cli.forked")):
        forked.start_servers()


@pytest.fixture
def dead_port():
    """Return a function that reserves a loopback port on which nothing answers."""
    with ExitStack() as stack:

        def reserve(host, kind):
            held = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind))
            held.bind((host, 0))
            return held.getsockname()[1]

        yield reserve


@pytest.fixture
def dead_address(dead_port) -> str:
    """A UDP address that belongs to this test, and at which nothing answers."""
    return f"127.0.0.1:{dead_port('127.0.0.1', socket.SOCK_DGRAM)}"


@pytest.fixture(autouse=True, scope="session")
def _keep_ports_of_hubs() -> Generator[None]:
    """Give each hub of this process a port that is still free when the hub restarts."""

    def bind(create, addresses, remembered_port):
        return bind_exactly(create, addresses, remembered_port or free_port())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("broker.hub.hub.bind_exactly", bind)
        yield


@pytest.fixture(autouse=True, scope="session")
def _claim_node_ids_in_this_process() -> Generator[None]:
    """Let other test processes run hubs with the same key meanwhile, as those of the releases' fixtures have."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("broker.hub.hub.claim_node_id", lambda node_id: claim_node_id(f"{node_id}-{os.getpid()}"))
        yield


@pytest.fixture
def hubs_on_separate_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a hub start while its predecessor with the same key still runs, as it can on another machine."""
    monkeypatch.setattr("broker.hub.hub.claim_node_id", lambda _node_id: claim_node_id(os.urandom(16).hex()))


@pytest.fixture
def no_wait_for_witnesses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let installers run with older files as soon as a hub has started."""
    monkeypatch.setattr("broker.hub.files.WITNESS_WAIT", 0)


FIXED_LOOPBACK_PORT = re.compile(r"(127\.[\d.]+|\[::1\]):(\d{1,3}|3340|4433)")
"""An address with a reserved port, or the usual port of a relay or a hub. Another program may be listening there."""


@pytest.fixture(autouse=True)
def _refuse_fixed_ports() -> Generator[None]:
    """Fail a test that dials a fixed loopback port through the extension in this process, and send nothing there."""
    dial, refused = ext.Endpoint.dial, []

    def checked_dial(endpoint, token, node_id, addrs, *args, **options):
        refused.extend(filter(FIXED_LOOPBACK_PORT.fullmatch, addrs))
        return dial(endpoint, token, node_id, [addr for addr in addrs if addr not in refused], *args, **options)

    ext.Endpoint.dial = checked_dial
    yield
    ext.Endpoint.dial = dial
    assert not refused, f"the test dialled {refused[0]}, which it does not own: use the fixture dead_address"


@pytest.fixture(autouse=True)
def _forget_redis_in_memory() -> Generator[None]:
    yield
    if rig := sys.modules.get("tests.redis.in_memory_rig"):
        rig.end_test()


@pytest.fixture(autouse=True)
def _restore_logging() -> Generator[None]:
    """Undo the logging that a command sets up when it runs in this process, or later tests would see its records."""
    levels = {logger: logger.level for logger in map(logging.getLogger, ("", "asyncio", "broker"))}
    yield
    for logger, level in levels.items():
        logger.setLevel(level)
    logging.root.handlers[:] = [one for one in logging.root.handlers if type(one) is not logging.StreamHandler]
    logging.captureWarnings(False)


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Generator[None]:
    """Undo the signal handlers of a command that ran in this process. A command keeps them until its process exits."""
    yield
    restore_handlers([signal.SIGINT, signal.SIGTERM, signal.SIGHUP])


SERIAL_FOLDERS = ("tests/wan", "tests/nat", "tests/testbed", "tests/lab")
"""The folders whose system tests run one at a time, and therefore start first.

They need much processor time in real time, or inspect all containers or network namespaces on the machine, or remove
those that another test left behind.
"""


class ByFile(LoadScopeScheduling):
    """An xdist scheduler that gives a worker one file, or one of `SERIAL_FOLDERS`, at a time."""

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        folder = file.rpartition("/")[0]
        return folder if folder in SERIAL_FOLDERS else file

    def _assign_work_unit(self, node: Any) -> None:
        if first := [folder for folder in SERIAL_FOLDERS if folder in self.workqueue]:
            self.workqueue.move_to_end(first[0], last=False)
        super()._assign_work_unit(node)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> ByFile | None:
    """Use ByFile for ``--dist loadscope``, which `make test-system` passes."""
    return ByFile(config, log) if config.getoption("dist") == "loadscope" else None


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
