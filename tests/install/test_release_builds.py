"""The builds that users get, with link-time optimisation. Each compiles for minutes."""

import shlex
import subprocess
import sys
import zipfile

import pytest

from scripts.toolchains import X86
from tests.install.environments import ROOT, check_installation, conda_python, install, new_venv

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.timeout(1800)]


def with_old_glibc(python):
    """Return a script that runs an interpreter with the loader and the libraries of the build's sysroot."""
    libraries = X86.tools / X86.gcc_prefix / "sysroot/lib64"
    command = libraries / "ld-linux-x86-64.so.2", "--library-path", libraries, python
    script = python.with_name("old-python")
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    script.chmod(0o755)
    return script


def test_the_wheel_of_a_release_works_on_the_oldest_glibc(tmp_path):
    subprocess.run([sys.executable, "-m", "scripts.wheels", "--only=x86", "--out", tmp_path], cwd=ROOT, check=True)
    [wheel] = tmp_path.glob("*.whl")
    assert wheel.name.endswith("-manylinux_2_28_x86_64.whl")
    with zipfile.ZipFile(wheel) as archive:
        extension = archive.extract("broker/_gossip_ext.abi3.so", tmp_path / "unpacked")
    assert b"PATH)" not in subprocess.check_output(["readelf", "--dynamic", extension]), "it has an RPATH or a RUNPATH"
    real = conda_python(tmp_path / "environment", "3.11")
    install(real, wheel.as_uri())
    python = with_old_glibc(real)
    version = subprocess.check_output([python, "-c", "import os; print(os.confstr('CS_GNU_LIBC_VERSION'))"], text=True)
    assert version == "glibc 2.28\n"
    check_installation(python, tmp_path)


def test_pip_installs_the_last_commit_from_a_git_url(tmp_path):
    python = new_venv(tmp_path / "environment")
    install(python, f"git+{ROOT.as_uri()}")
    check_installation(python, tmp_path)
