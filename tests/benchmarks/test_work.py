"""The budget notices more work, less work and new imports, and its counts are repeatable."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.work.budget import PYTHON, Budget

ROOT = Path(__file__).resolve().parents[2]
EXTRA_WORK = """
_publish = Spoke.publish
def _publish_with_a_timer(self, *args, **kwargs):
    import asyncio
    asyncio.get_running_loop().call_later(1, print, [n for n in range(100)]).cancel()
    return _publish(self, *args, **kwargs)
Spoke.publish = _publish_with_a_timer
import psutil
"""


def differences(counts, python=PYTHON):
    budget = Budget(python, {"one": {"hub": {"bytecodes": 100, "SQL": 5}}})
    return list(budget.differences({"one": {"hub": counts}}))


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ({"bytecodes": 103, "SQL": 4.5}, []),
        ({"bytecodes": 104, "SQL": 5}, ["over budget: one, hub: bytecodes 104, recorded 100"]),
        ({"bytecodes": 89, "SQL": 5}, ["far under budget: one, hub: bytecodes 89, recorded 100"]),
        ({"bytecodes": 100, "SQL": 5, "timers": 1}, ["over budget: one, hub: timers 1, recorded 0"]),
        ({"bytecodes": 100}, ["far under budget: one, hub: SQL 0, recorded 5"]),
    ],
)
def test_a_count_must_be_near_its_budget(counts, expected):
    assert differences(counts) == expected


def test_another_python_checks_only_the_counts_that_do_not_depend_on_it():
    assert differences({"bytecodes": 200, "SQL": 6}, "3.0") == ["over budget: one, hub: SQL 6, recorded 5"]


@pytest.fixture
def checkout(tmp_path):
    """Return a copy of the code without cached bytecode, and with an empty budget."""
    for folder in ("broker", "benchmarks/work"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "benchmarks/__init__.py"):
        shutil.copy(ROOT / file, tmp_path / file)
    Budget(PYTHON, {}).save(tmp_path / "benchmarks/budget.json")
    return tmp_path


def work(root, *arguments, **variables):
    command = [sys.executable, "-m", "benchmarks.work", *arguments]
    return subprocess.run(command, cwd=root, env=os.environ | variables, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.extended
def test_counts_are_the_same_elsewhere_and_added_work_fails_the_check(checkout):
    saved = [work(checkout, row, "--save", PYTHONOPTIMIZE="1").stdout for row in ("handler", "import")]
    assert "".join(saved) == work(ROOT, "handler", "import").stdout
    assert work(checkout, "handler", "import", "--check").returncode == 0

    with (checkout / "broker/__init__.py").open("a") as file:
        file.write(EXTRA_WORK)
    failed = work(checkout, "handler", "import", "--check", "--by", "function")
    assert failed.returncode == 1
    for what in ("handler, publisher: bytecodes", "handler, publisher: timers", "import, program: psutil"):
        assert f"over budget: {what}" in failed.stderr
    assert "budget: handler, hub" not in failed.stderr
    assert "__init__.py _publish_with_a_timer" in failed.stderr
    assert "ARGS=--save" in failed.stderr


@pytest.mark.slow
def test_another_python_is_named_and_cannot_save(checkout):
    path = checkout / "benchmarks/budget.json"
    Budget("3.0", {}).save(path)
    assert "bytecodes and functions are not checked" in work(checkout, "import", "--check").stdout
    assert "The budget is for Python 3.0" in work(checkout, "import", "--save").stderr
    assert Budget.load(path) == Budget("3.0", {})
