"""``make release-check`` runs what CI leaves out. ``ARGS`` names areas or paths under tests/; the default is all.

For a path, that means the tests marked `extended`, and then all that are marked `alone`, because those of the testbed
build on each other. Every area runs, even if an earlier one failed. As in CI, a failed test runs once more, alone, and
is listed as unstable if it then passes.
"""

# ruff: noqa: T201

import argparse
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from tests import releases

PATHS = {
    "broadcast": ["tests/wan"],
    "nat": ["tests/nat", "tests/relay_server"],
    "redis": ["tests/redis"],
    "faults": ["tests/faults", "tests/fuzz", "tests/lab"],
    "monitoring": ["tests/monitoring", "tests/grafana"],
    "testbed": ["tests/testbed"],
    "packages": ["tests/test_packaging.py", "tests/docs", "tests/examples", "tests/benchmarks"],
    "sim": ["tests/sim"],
    "install": ["tests/install"],
}
PATHS["core"] = ["tests", *(f"--ignore={path}" for paths in PATHS.values() for path in paths)]
"""The tests of each area, as arguments of pytest. The last area takes what no other has, so no test is left out."""

TARGETS = {
    "sim": [["sim"]],
    "wasm": [["test-wasm"]],
    "arm": [["wheels", "ARGS=--only=arm"], ["test-arm"]],
    "windows": [["wheels", "ARGS=--only=windows"], ["test-windows"]],
}
"""The further steps of an area, as arguments of make."""

AREAS = list(PATHS | TARGETS)
PLUGINS = ["-p", "tests.timing", "-p", "tests.unstable", "-p", "tests.release_check"]
PYTEST = [sys.executable, "-m", "pytest", "--tb=short", *PLUGINS]


def pytest_collection_finish(session):
    """Build the releases that the selected tests run, so that no test competes with a compiler."""
    parameters = [one for item in session.items if hasattr(item, "callspec") for one in item.callspec.params.values()]
    for commit in releases.RELEASES:
        if commit in parameters:
            releases.environment(commit)


def check(area, workers, failures):
    """Run an area or a path, and return its outcome. Add its failed and unstable tests to the file ``failures``."""
    statuses = []
    if paths := PATHS.get(area) if area in AREAS else [area]:
        parallel = "-n", workers, "--dist=loadscope", "--max-worker-restart=0"
        for options in ("-m", "extended and not alone", *parallel), ("-m", "alone"):
            command = [*PYTEST, f"--again-to={failures}", *options, *paths]
            if (status := subprocess.call(command)) != pytest.ExitCode.NO_TESTS_COLLECTED:
                statuses.append(status)
    statuses += [subprocess.call(["make", "ARGS=", *target]) for target in TARGETS.get(area, ())]
    return "failed" if any(statuses) else "passed" if statuses else "found nothing that CI leaves out"


def area_or_path(text):
    if text not in AREAS and not (Path(text).parts[:1] == ("tests",) and Path(text).exists()):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a path under tests/ nor one of {', '.join(AREAS)}")
    return text


def main():
    parser = argparse.ArgumentParser(prog="make release-check", description=__doc__)
    parser.add_argument("areas", nargs="*", type=area_or_path, metavar="AREA", help=", ".join(AREAS))
    parser.add_argument("--workers", default="4", help="tests that run at once")
    args = parser.parse_args()
    os.environ["CI"] = "true"  # a skipped test fails (conftest.py)
    results = []
    with tempfile.NamedTemporaryFile("r") as failures:
        for area in args.areas or AREAS:
            print(f"=== {area}", flush=True)
            started = time.monotonic()
            results.append((area, check(area, args.workers, failures.name), time.monotonic() - started))
        print("=== Summary")
        for area, outcome, seconds in results:
            print(f"{area}: {outcome} in {seconds:.0f} s")
        print(failures.read(), end="")
    return any(outcome == "failed" for _, outcome, _ in results)


if __name__ == "__main__":
    sys.exit(main())
