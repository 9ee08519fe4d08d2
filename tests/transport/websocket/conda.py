"""A Python from conda-forge with this project's dependencies, installed once into the user's cache directory."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PYTHON = "python=3.14"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iroh-broker"


def conda_python():
    """Return the path of the interpreter. It is installed again when its version or the dependencies change."""
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    prefix = CACHE / f"conda-{hashlib.sha256(repr([PYTHON, dependencies]).encode()).hexdigest()[:12]}"
    python, stamp = prefix / "bin/python", prefix / ".installed"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "conda.lock").open("w") as lock:  # checkouts share the cache
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists():
            if shutil.which("micromamba") is None:
                raise RuntimeError("micromamba must be on PATH to install a Python from conda-forge")
            shutil.rmtree(prefix, ignore_errors=True)
            channel = ["--override-channels", "--channel", "conda-forge"]
            subprocess.run(["micromamba", "create", "-qy", "--prefix", prefix, *channel, PYTHON, "pip"], check=True)
            subprocess.run([python, "-I", "-m", "pip", "install", "-q", "--no-compile", *dependencies], check=True)
            stamp.touch()
    return python
