"""Installs the wheel with the lowest or the newest dependencies, and runs smoke.py."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = ("otel", "redis")
"""The extras that smoke.py uses. The rest of the suite runs with the lowest version of the extra ``iroh``."""


def lowest_versions():
    """Return the lower bound in pyproject.toml of each dependency that smoke.py uses, by name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = project["dependencies"] + [line for extra in EXTRAS for line in project["optional-dependencies"][extra]]
    versions = {}
    for requirement in map(Requirement, lines):
        [versions[requirement.name]] = [one.version for one in requirement.specifier if one.operator == ">="]
    return {**versions, "opentelemetry-sdk": versions["opentelemetry-api"]}


def new_venv(folder):
    """Create an empty environment of this Python, and return its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    return folder / "bin/python"


def newest_python(folder):
    """Install the newest Python of conda-forge, and return its interpreter."""
    if shutil.which("micromamba") is None:
        pytest.fail("micromamba must be on PATH to install the newest Python; it is the conda-forge package micromamba")
    channel = ["--override-channels", "--channel", "conda-forge"]
    subprocess.run(["micromamba", "create", "--quiet", "--yes", "--prefix", folder, *channel, "python"], check=True)
    return folder / "bin/python"


def install(python, wheel, *requirements):
    """Install the wheel with its extras, and the OpenTelemetry SDK."""
    packages = [f"{wheel}[{','.join(EXTRAS)}]", "opentelemetry-sdk", *requirements]
    pip = [sys.executable, "-m", "pip", "--python", python]
    subprocess.run([*pip, "install", "--quiet", "--no-compile", *packages], check=True)


def run_smoke(python, folder, *args, **variables):
    """Run smoke.py in a new directory, and return the facts that it prints."""
    folder.mkdir()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("BROKER_", "PYTHON"))}
    command = [python, Path(__file__).with_name("smoke.py"), *args]
    done = subprocess.run(command, cwd=folder, env=inherited | variables, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return json.loads(done.stdout)
