"""Writes generated files into a user's directory, without replacing any that the user wrote or edited.

A *record* is a file in that directory with the SHA-256 of each written file, by which a later run recognises them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from broker.cli.parsing import readable_path
from broker.errors import UsageError
from broker.runtime.files import write_atomically

__all__ = ["Directory", "Force", "write_generated"]

Directory = Annotated[
    Path,
    typer.Argument(metavar="DIR", parser=readable_path, help="Where to write the files. It is created if necessary."),
]
Force = Annotated[
    bool, typer.Option("--force", help="Replace files that were edited, or that this command did not write.")
]


def write_generated(record: Path, files: Mapping[str, bytes], *comments: str, force: bool) -> list[str]:
    """Write the files beside their record, which starts with ``comments``. Return the lines of the previous record.

    Raises:
        UsageError: Something is in the way, and nothing was written.
    """
    directory = record.parent
    for name in (*files, record.name):
        for folder in Path(name).parents:
            if (path := directory / folder).exists() and not path.is_dir():
                raise UsageError(f"{path} is not a directory: move it away, or choose another directory")
        if (path := directory / name).exists() and not path.is_file():
            raise UsageError(f"{path} is not a regular file: move it away, or choose another directory")
    previous = record.read_text("utf-8", errors="replace").splitlines() if record.exists() else []
    found = {name: (directory / name).read_bytes() for name in files if not force and (directory / name).exists()}
    if foreign := [name for name, old in found.items() if old != files[name] and _checksum(name, old) not in previous]:
        raise UsageError(
            f"nothing was written, because these files in {directory} were edited or are not from this command: "
            f"{', '.join(foreign)}\nchoose another directory, or replace them with --force"
        )
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        write_atomically(directory / name, content)
    write_atomically(record, "\n".join([*comments, *(_checksum(*one) for one in files.items()), ""]).encode())
    return previous


def _checksum(name: str, content: bytes) -> str:
    return f"{hashlib.sha256(content).hexdigest()}  {name}"
