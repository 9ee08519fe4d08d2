"""``make release-check`` runs what CI leaves out. ``ARGS`` names areas or paths under tests/; the default is all.

For a path, that means the tests marked `extended`, and then all that are marked `alone`, because those of the testbed
build on each other. Every area runs, even if an earlier one failed. As in CI, a failed test runs once more, alone, and
is listed as unstable if it then passes.

The area prometheus3 runs every test that starts `prometheus` or `promtool`, including those of CI. prometheus2 runs
only what depends on the version: the rules and a scrape.
"""

# ruff: noqa: T201

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from itertools import chain
from pathlib import Path

import pytest

PATHS = {
    "broadcast": ["tests/wan"],
    "nat": ["tests/nat", "tests/relay_server"],
    "redis": ["tests/redis"],
    "faults": ["tests/faults", "tests/fuzz", "tests/lab"],
    "testbed": ["tests/testbed"],
    "packages": ["tests/test_packaging.py", "tests/docs", "tests/examples", "tests/benchmarks"],
    "sim": ["tests/sim"],
    "install": ["tests/install"],
}
MONITORING_PATHS = ["tests/monitoring", "tests/grafana"]
"""The area prometheus3 runs every test of these folders."""
PATHS["core"] = ["tests", *(f"--ignore={path}" for path in chain(MONITORING_PATHS, *PATHS.values()))]
"""The tests of each area, as arguments of pytest. The last area takes what no other has, so no test is left out."""

TARGETS = {
    "sim": [["sim"]],
    "wasm": [["test-wasm"]],
    "arm": [["wheels", "ARGS=--only=arm"], ["test-arm"]],
    "windows": [["wheels", "ARGS=--only=windows"], ["test-windows"]],
}
"""The further steps of an area, as arguments of make."""

PROMETHEUS_AREAS = {"prometheus2": 2, "prometheus3": 3}
"""The major version of Prometheus that each of these areas runs."""
PROMETHEUS_PROGRAMS = ("prometheus", "promtool")
PROMETHEUS_3_PATHS = [
    *MONITORING_PATHS,
    "tests/hub/metrics/test_metrics.py",
    "tests/hub/metrics/test_scrape.py",
    "tests/lab/test_chaos.py",
    "tests/lab/test_chaos_checks.py",
    "tests/lab/test_checks.py",
    "tests/nat/test_operator_view.py",
    "tests/testbed/test_rules.py",
    "tests/docs/test_rollout.py",
    "tests/docs/test_docs_run.py::test_document[docs/start/tutorial.md]",
    "tests/docs/test_docs_run.py::test_document[docs/uses/testbed.md]",
]
"""The tests that start those programs from PATH. test_release_check_prometheus.py looks for missing ones."""
PROMETHEUS_2_PATHS = [
    "tests/monitoring/alerts/test_agreement.py",
    "tests/monitoring/alerts/test_failures.py",
    "tests/monitoring/alerts/test_fleet.py",
    "tests/monitoring/alerts/test_targets.py",
    "tests/monitoring/alerts/test_thresholds.py",
    "tests/lab/test_checks.py",
    "tests/testbed/test_rules.py",
    "tests/monitoring/test_exporters.py",
]
"""The tests that evaluate rules with promtool, and one in which a server scrapes directly and through a hub."""
PROMETHEUS_SCENARIO = "prometheus-away"

AREAS = list(PATHS | PROMETHEUS_AREAS | TARGETS)
PLUGINS = ["-p", "tests.timing", "-p", "tests.unstable"]
PYTEST = [sys.executable, "-m", "pytest", "--tb=short", *PLUGINS]


def run_tests(paths, marks, workers, failures, env=None):
    """Run the tests with these marks in parallel, and then those marked `alone`. Return pytest's exit statuses."""
    parallel = "-n", workers, "--dist=loadscope", "--max-worker-restart=0"
    statuses = [
        subprocess.call([*PYTEST, f"--again-to={failures}", *options, *paths], env=env)
        for options in (("-m", f"{marks} and not alone", *parallel), ("-m", "alone"))
    ]
    return [status for status in statuses if status != pytest.ExitCode.NO_TESTS_COLLECTED]


def find_prometheus(major):
    """Return the paths of this major version's programs, by name. Raise LookupError if one is missing or differs."""
    search = None  # PATH, which has the Prometheus 2 of Debian's stable suites
    if major == 3:
        download = subprocess.run([Path(__file__).with_name("prometheus3.sh")], stdout=subprocess.PIPE, text=True)
        search = download.stdout.strip()
    programs = {name: shutil.which(name, path=search) for name in PROMETHEUS_PROGRAMS}
    for name, path in programs.items():
        if path is None:
            raise LookupError(f"{name} {major} was not found")
        version = re.search(r"version (\S+)", subprocess.getoutput(shlex.join([path, "--version"])))
        if version is None or not version[1].startswith(f"{major}."):
            raise LookupError(f"{path} is not version {major}")
        print(f"{path} is version {version[1]}", flush=True)
    return programs


def check_prometheus(major, workers, failures):
    """Run the tests for this major version of Prometheus, and return the outcome."""
    try:
        programs = find_prometheus(major)
    except LookupError as error:
        return f"failed ({error})"
    with tempfile.TemporaryDirectory() as directory:
        # These scripts come first in PATH, and leave a file as proof that the tests have started this version.
        for name, path in programs.items():
            script = Path(directory, name)
            script.write_text(f'#!/bin/sh\n: > "$0.started"\nexec {shlex.quote(path)} "$@"\n')
            script.chmod(0o755)
        env = os.environ | {"PATH": directory + os.pathsep + os.environ["PATH"]}
        paths = PROMETHEUS_3_PATHS if major == 3 else PROMETHEUS_2_PATHS
        statuses = run_tests(paths, "not soak and not large", workers, failures, env)
        if unused := [name for name in programs if not Path(directory, f"{name}.started").exists()]:
            return f"failed (no test has started {' or '.join(unused)} {major})"
        if major == 3:
            options = "--strict", "--scenario", PROMETHEUS_SCENARIO, "--dir", f"{directory}/lab"
            statuses.append(subprocess.call([sys.executable, "-m", "broker", "lab", "chaos", *options], env=env))
    return "failed" if any(statuses) else "passed"


def check(area, workers, failures):
    """Run an area or a path, and return its outcome. Add its failed and unstable tests to the file ``failures``."""
    if area in PROMETHEUS_AREAS:
        return check_prometheus(PROMETHEUS_AREAS[area], workers, failures)
    statuses = []
    if paths := PATHS.get(area) if area in AREAS else [area]:
        statuses += run_tests(paths, "extended", workers, failures)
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
    return any(outcome.startswith("failed") for _, outcome, _ in results)


if __name__ == "__main__":
    sys.exit(main())
