"""``make test-arm`` installs the ARM wheel of dist/ into Debian 12's Python for ARM, and runs it under qemu-user."""

# ruff: noqa: T201

import json
import os
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.install.environments import EXTRAS, ROOT, run_smoke

PAIR = Path(__file__).with_name("pair.py")
PAGE_SIZES = 4096, 16384, 65536
"""The page sizes of Linux on ARM. The kernel of a Raspberry Pi 5 has the second."""


def check_extension(wheel, folder):
    """Check that the extension is aligned for every page size, and names no directory to load libraries from."""
    with zipfile.ZipFile(wheel) as archive:
        extension = archive.extract("broker/_gossip_ext.abi3.so", folder)
    headers = subprocess.check_output(["readelf", "--wide", "--segments", "--dynamic", extension], text=True)
    assert min(int(line.split()[-1], 16) for line in headers.splitlines() if " LOAD " in line) >= max(PAGE_SIZES)
    assert "PATH)" not in headers, "the extension has an RPATH or a RUNPATH"


def emulated_python(folder):
    """Create a virtual environment with pip from Debian's Python for ARM, and return its interpreter.

    The interpreter is a script that starts qemu, so that subprocesses work without a binfmt entry in the kernel.
    """
    root, venv = folder / "root", folder / "venv"
    extract = ["mmdebstrap", "--quiet", "--variant=extract", "--skip=check/qemu", "--architectures=arm64"]
    # On failure, mmdebstrap kills its whole process group.
    subprocess.run([*extract, "--include=python3-venv", "bookworm", root], check=True, start_new_session=True)
    qemu, real = ["qemu-aarch64", "-cpu", "cortex-a72", "-L", str(root)], str(root / "usr/bin/python3")
    subprocess.run([*qemu, real, "-m", "venv", "--without-pip", venv], check=True)
    python = venv / "bin/python"
    python.unlink()
    python.write_text(f'#!/bin/sh\nexec {shlex.join(qemu)} -0 "$0" {shlex.quote(real)} "$@"\n')
    python.chmod(0o755)
    subprocess.run([python, "-m", "ensurepip"], check=True)
    return python


def run_pair(hub_python, spoke_python, page):
    """Run pair.py's hub and spokes, and return the facts that the spokes print."""
    options = {"env": os.environ | {"QEMU_PAGESIZE": str(page)}, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([hub_python, "-I", PAIR], stdin=subprocess.PIPE, **options) as hub:
        ticket = hub.stdout.readline().strip()
        spokes = subprocess.run([spoke_python, "-I", PAIR, ticket], check=True, **options)
    assert hub.returncode == 0
    return json.loads(spokes.stdout)


def main():
    wheel = max(ROOT.glob("dist/*_aarch64.whl"), key=os.path.getmtime, default=None)
    if wheel is None:
        sys.exit("dist/ has no wheel for ARM; run make wheels first")
    with TemporaryDirectory() as name:
        folder = Path(name)
        check_extension(wheel, folder)
        arm = emulated_python(folder)
        packages = f"{wheel}[{','.join(EXTRAS)}]", "opentelemetry-sdk"
        subprocess.run([arm, "-m", "pip", "install", "--only-binary=:all:", *packages], check=True, cwd=folder)
        facts = run_smoke(arm, folder / "run")
        assert Path(facts["package"]).is_relative_to(folder)
        print("smoke.py passed:", facts)
        for page in PAGE_SIZES:
            facts = run_pair(arm, arm, page)
            assert facts["page"] == page, "this qemu cannot change the page size; that of Debian 12 can"
            print("pair.py passed:", facts)
        for hub, spokes in (sys.executable, arm), (arm, sys.executable):
            print("pair.py passed:", run_pair(hub, spokes, PAGE_SIZES[0]))


if __name__ == "__main__":
    main()
