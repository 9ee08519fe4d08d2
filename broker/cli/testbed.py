"""``broker testbed``: writes the Compose testbed, with a copy of this installation from which to build its images.

In a checkout, the files of ``broker/lab/project`` are links to those at the top level. A wheel has their content.
"""

from __future__ import annotations

import io
import re
import shlex
import zipfile
from importlib.metadata import distribution
from pathlib import Path
from typing import Final

import typer

from broker.cli.generated import Directory, Force, write_generated
from broker.errors import UsageError

__all__ = ["testbed"]

PACKAGE: Final = Path(__file__).parents[1]
PROJECT: Final = PACKAGE / "lab/project"
ARCHIVE: Final = "installed.zip"
LOCAL_METADATA: Final = ("RECORD", "direct_url.json")
"""The files of an installation's metadata that hold paths of its machine."""


def testbed(directory: Directory, force: Force = False) -> None:  # noqa: PT028 - it is no test
    """Write the testbed as a Docker Compose project, whose images are built from this installation."""
    if not (files := _read_tree(PROJECT)):
        raise UsageError("the Docker image lacks the testbed's files; install the package with pip, and run this there")
    for name in ("Dockerfile", "docker-compose.yml"):  # the extension is built already
        files[name] = re.sub(rb"rust:[\d.]+-slim-(\w+)", rb"debian:\1-slim", files[name])
    files |= {ARCHIVE: _pack_installation(), ".dockerignore": f"*\n!{ARCHIVE}\n".encode()}
    write_generated(directory / ".broker-testbed", files, force=force)
    typer.echo(f"Wrote the testbed. To start it:\n  cd {shlex.quote(str(directory))}\n  docker compose up --build -d")


def _read_tree(root: Path) -> dict[str, bytes]:
    names = sorted(path.relative_to(root) for path in root.rglob("*") if path.is_file())
    return {name.as_posix(): (root / name).read_bytes() for name in names if "__pycache__" not in name.parts}


def _pack_installation() -> bytes:
    """Return the Dockerfile's /inputs as a ZIP file: this package, its metadata, and its requirements with Redis."""
    installed = distribution("iroh-broker")
    files = {f"package/broker/{name}": content for name, content in _read_tree(PACKAGE).items()}
    for path in installed.files or ():
        if path.parts[0].endswith(".dist-info") and path.name not in LOCAL_METADATA:
            files[f"package/{path}"] = path.read_binary()
    # pip ignores the requirements of the other extras, which keep their markers.
    files["requirements.txt"] = re.sub(r"; extra == .redis.", "", "\n".join(installed.requires or ())).encode()
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        for name, content in files.items():  # without dates, so that Docker's cache survives another run
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED, 1)
    return packed.getvalue()
