"""Repeats the tests that depend on the client with the lowest redis-py that pyproject.toml allows."""

import os
import subprocess
import sys

import pytest

from tests.install.environments import ROOT, lowest_versions

pytestmark = [pytest.mark.system, pytest.mark.extended]

CLIENT_TESTS = (
    "tests/redis/test_bridge.py",
    "tests/redis/test_contract.py",
    "tests/redis/test_host_names.py",
    "tests/redis/test_server.py",
    "tests/redis/test_start.py",
    "tests/redis/test_store.py",
    "tests/redis/test_target.py",
    "tests/redis/test_tls.py",
    "tests/redis/test_unsupported.py",
    "tests/redis/test_urls.py",
)


@pytest.mark.timeout(900)
def test_the_lowest_redis_py_passes_the_tests_of_the_client(tmp_path):
    version = lowest_versions()["redis"]
    packages = tmp_path / "packages"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", packages]
    subprocess.run([*install, f"redis=={version}"], check=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}

    def python(*args):
        variables = inherited | {"PYTHONPATH": str(packages)}
        done = subprocess.run([sys.executable, *args], cwd=ROOT, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    assert python("-c", "import redis; print(redis.__version__)").strip() == version
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}"]
    python("-m", "pytest", *options, "-m", "not extended and not alone", *CLIENT_TESTS)
