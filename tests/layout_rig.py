"""The list of the project's files."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def project_files() -> list[str]:
    """Return tracked files and new ones that are not ignored. Without git, as in an sdist, walk the tree."""
    if (ROOT / ".git").exists():
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        out = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
        names = [name for name in out.split("\0") if name]
    else:
        names = list(_walk())
    return [name for name in names if (ROOT / name).is_file()]


def _walk() -> Iterator[str]:
    for folder, folders, files in os.walk(ROOT):
        folders[:] = [name for name in folders if not re.fullmatch(r"\.(?!ci$).*|__pycache__|target|dist|build", name)]
        yield from (
            str((Path(folder) / name).relative_to(ROOT)) for name in files if not name.endswith((".so", ".pyc"))
        )


FILES = project_files()
