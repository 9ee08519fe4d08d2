"""Makes ext4 images from versions of a PyPI package, and keeps them in the user's cache."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

__all__ = ["NEW", "OLD", "image_of"]

OLD = "scipy==1.15.2"
NEW = "scipy==1.15.3"
IMAGE_BYTES = 256 << 20
WHEEL = ("--only-binary=:all:", "--python-version=3.12", "--platform=manylinux2014_x86_64")
"""Selects the same wheel on every machine."""
COMMAND_SECONDS = 600


def image_of(requirement: str) -> Path:
    """Return the path of an image with the files of a package. The first call downloads its wheel."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "iroh-broker", "images")
    image = cache / f"{requirement.replace('==', '-')}.img"
    if not image.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as directory:
            _make_image(requirement, Path(directory)).replace(image)
    return image


def _make_image(requirement: str, directory: Path) -> Path:
    _run(sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", *WHEEL, "--dest", directory, requirement)
    (wheel,) = directory.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(directory / "root")
    image = directory / "image"
    with image.open("wb") as file:
        file.truncate(IMAGE_BYTES)
    _run("mkfs.ext4", "-q", "-d", directory / "root", image)
    return image


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=COMMAND_SECONDS)
