"""The builds that users get, with link-time optimisation. Each compiles for minutes."""

import subprocess
import sys

import pytest

from tests.install.environments import ROOT, check_installation, install, new_venv

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(1800)]


def test_the_wheel_of_a_release_works(tmp_path):
    subprocess.run([sys.executable, "-m", "scripts.wheels", "--only=native", "--out", tmp_path], cwd=ROOT, check=True)
    [wheel] = tmp_path.glob("*.whl")
    python = new_venv(tmp_path / "environment")
    install(python, wheel.as_uri())
    check_installation(python, tmp_path)


def test_pip_installs_the_last_commit_from_a_git_url(tmp_path):
    python = new_venv(tmp_path / "environment")
    install(python, f"git+{ROOT.as_uri()}")
    check_installation(python, tmp_path)
