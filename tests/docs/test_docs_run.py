"""Every block of code in the documentation runs. The convention: blocks.py."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.docs.runner import run

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = [
    path.relative_to(ROOT).as_posix()
    for path in [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
    if "```" in path.read_text() and path.parent.name != "decisions"
]
MARKS = {"docs/operate/redis.md": pytest.mark.system}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in DOCUMENTS])
def test_document(name: str, tmp_path: Path) -> None:
    run(name, (ROOT / name).read_text(), tmp_path, makefile=(ROOT / "Makefile").read_text())
