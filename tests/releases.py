"""The released commits, and a runnable copy of the last one, for tests that mix it with the current code.

    subprocess.run([sys.executable, "-m", "broker", "--help"], env=os.environ | environment(LAST), check=True)

The first use on a machine compiles the release's extension, which can take minutes: mark such a test `system`, and give
it BUILD_TIMEOUT. Tests get a development build. `python -m tests.releases` makes a release build, for benchmarks.
The release runs with the Python packages of the current environment, not with those it was released with.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

RELEASES: Final = ("c1526ad", "b985b8f", "76e1512", "c40fe2a", "b7ca666", "8977bde", "35998544")
"""The released commits, oldest first. What each of them stored is in tests/hub/store."""
LAST: Final = RELEASES[-1]
ROOT: Final = Path(__file__).resolve().parent.parent
EXTENSION: Final = "broker/_gossip_ext.abi3.so"
BUILD_TIMEOUT: Final = 1_800
"""Seconds for a test that may be the first to use a release, and so builds it."""


def environment(commit: str, profile: str = "quick") -> dict[str, str]:
    """Return the variables with which ``sys.executable`` imports a release as ``broker``. Build it if it is not cached.

    Raises:
        ValueError: The commit is not the last release.
        LookupError: This clone does not have the commit.
        subprocess.CalledProcessError: The build failed.
    """
    if commit != LAST:
        raise ValueError(f"cannot run {commit!r}: only the last release, {LAST}, runs beside the current code")
    directory = _cache() / "releases" / f"{commit}-{profile}"
    directory.parent.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / EXTENSION).exists():  # written last, so an interrupted build starts again
            shutil.rmtree(directory, ignore_errors=True)
            extract(commit, directory)
            _build_extension(commit, directory, profile)
    # Without PYTHONSAFEPATH the working directory comes first, and in a checkout that would run the current code.
    return {"PYTHONPATH": str(directory), "PYTHONSAFEPATH": "1"}


def extract(commit: str, directory: Path, *paths: str) -> None:
    """Write a commit's files, or only these paths, into a directory. Raises LookupError if this clone lacks it."""
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise LookupError(
            f"cannot read the release {commit}: {archive.stderr.decode().strip()}\n"
            "If this clone is shallow, run: git fetch --unshallow"
        )
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iroh-broker"


def _build_extension(commit: str, directory: Path, profile: str) -> None:
    """Build in the Makefile's target directory, with maturin's settings, so that the dependencies are reused."""
    # Cargo identifies a workspace's crate by name, not by location, and judges freshness by modification time. Under
    # its own name a release would overwrite the checkout's build or be mistaken for it. With another name the two share
    # no output file. The name of the Python module is set in the source.
    crate = directory / "gossip_ext"
    for path in (crate / "Cargo.toml", crate / "Cargo.lock"):
        text = path.read_text()
        for name in ("gossip_ext", "_gossip_ext"):
            text = text.replace(f'name = "{name}"', f'name = "{name}_{commit}"')
        path.write_text(text)
    manifest = (ROOT / "gossip_ext/Cargo.toml").read_text()
    (crate / "profiles.toml").write_text(manifest[manifest.index("[profile.") :])

    target = Path(os.environ.get("CARGO_TARGET_DIR") or _cache() / "target").resolve()
    env = os.environ | {"CARGO_TARGET_DIR": str(target), "PYO3_BUILD_EXTENSION_MODULE": "1", "MAKEFLAGS": ""}
    if configs := sorted(target.glob("maturin/pyo3-config-*abi3*.txt")):
        env["PYO3_CONFIG_FILE"] = str(configs[0])
    else:
        env["PYO3_PYTHON"] = sys.executable
    # With an rlib beside the cdylib, cargo would leave out link-time optimisation.
    command = ["cargo", "rustc", "--locked", "--lib", "--crate-type=cdylib", "--config=profiles.toml"]
    subprocess.run([*command, f"--profile={profile}"], cwd=crate, env=env, check=True)
    copy = shutil.copy(target / profile / f"lib_gossip_ext_{commit}.so", directory / "extension.tmp")
    Path(copy).rename(directory / EXTENSION)


if __name__ == "__main__":
    sys.stdout.write(" ".join(f"{key}={value}" for key, value in environment(LAST, "release").items()) + "\n")
