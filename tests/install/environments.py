"""Installs the wheel with the lowest or the newest dependencies, and runs smoke.py and some of the tests."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.redis.servers import DURABLE, RedisServer

ROOT = Path(__file__).resolve().parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = ("otel", "redis")
"""The extras that smoke.py uses. The rest of the suite runs with the lowest version of the extra ``iroh``."""
INTERPRETER_TESTS = (
    "tests/runtime/test_cpython.py",
    "tests/runtime/test_signals.py",
    "tests/cli/test_worker.py::test_sys_exit_in_a_job_fails_that_job_alone",
    "tests/groups/test_failed_jobs.py",
    "tests/groups/test_will_on_cancellation.py",
    "tests/spoke/calls/test_call_server.py",
    "tests/spoke/calls/test_handlers.py",
    "tests/spoke/handlers",
    "tests/spoke/test_call_failures.py",
    "tests/spoke/test_service_signals.py",
    "tests/spoke/topics/test_threads.py",
)
"""The tests of broker/runtime/cpython.py, and of the features that rest on it."""
TEST_TOOLS = ("hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")
"""The packages that those tests and conftest.py need."""


def lowest_versions():
    """Return the lower bound in pyproject.toml of each dependency that smoke.py uses, by name."""
    project = PYPROJECT["project"]
    lines = project["dependencies"] + [line for extra in EXTRAS for line in project["optional-dependencies"][extra]]
    versions = {}
    for requirement in map(Requirement, lines):
        [versions[requirement.name]] = [one.version for one in requirement.specifier if one.operator == ">="]
    return {**versions, "opentelemetry-sdk": versions["opentelemetry-api"]}


def is_oldest_python():
    """Return whether this is the oldest Python that pyproject.toml allows."""
    return PYPROJECT["project"]["requires-python"] == f">={sys.version_info.major}.{sys.version_info.minor}"


def pinned_test_tools():
    """Return the requirements in pyproject.toml for `TEST_TOOLS`."""
    return [line for line in PYPROJECT["dependency-groups"]["dev"] if Requirement(line).name in TEST_TOOLS]


def new_venv(folder):
    """Create an empty environment of this Python, and return its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    return folder / "bin/python"


def conda_python(folder, version="*"):
    """Install a Python of conda-forge, by default the newest, and return its interpreter."""
    if shutil.which("micromamba") is None:
        pytest.fail("micromamba must be on PATH to install another Python; it is the conda-forge package micromamba")
    channel = ["--override-channels", "--channel", "conda-forge"]
    subprocess.run(
        ["micromamba", "create", "--quiet", "--yes", "--prefix", folder, *channel, f"python={version}"], check=True
    )
    return folder / "bin/python"


def install(python, url, *requirements):
    """Install the package from the URL of a wheel or a repository, with its extras, and the OpenTelemetry SDK."""
    packages = [f"iroh-broker[{','.join(EXTRAS)}] @ {url}", "opentelemetry-sdk", *requirements]
    pip = [sys.executable, "-m", "pip", "--python", python]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", *packages], check=True)


def run_interpreter_tests(python, folder):
    """Run `INTERPRETER_TESTS` on the checkout, whose extension loads in every supported Python."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "PYTHON"))}
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", f"--basetemp={folder}"]
    options += ["-k", "not lint and not while_its_hub_is_silent"]  # the same on every Python; the second takes 8 s
    command = [python, "-m", "pytest", *options, *INTERPRETER_TESTS]
    done = subprocess.run(command, cwd=ROOT, env=inherited, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def run_smoke(python, folder, *args, **variables):
    """Run smoke.py in a new directory, and return the facts that it prints."""
    folder.mkdir()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("BROKER_", "PYTHON"))}
    command = [python, Path(__file__).with_name("smoke.py"), *args]
    done = subprocess.run(command, cwd=folder, env=inherited | variables, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return json.loads(done.stdout)


def check_installation(python, folder):
    """Run smoke.py with Redis, on the package that is installed in ``folder``."""
    with RedisServer(folder / "redis", *DURABLE) as redis:
        facts = run_smoke(python, folder / "run", redis.url)
    assert Path(facts["package"]).is_relative_to(folder)
    assert facts["inline"], "quick operations have fallen back to a task for each call"
    assert not facts["plain_loop"]
