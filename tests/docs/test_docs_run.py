"""Every block of code in the documentation runs. The convention: blocks.py."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.docs.runner import run

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
TESTED_ELSEWHERE = {"growing.md", "cluster-backup.md", "firmware.md"}
"""test_growing_guide.py, test_cluster_backup.py and test_updater.py run these pages, with clients beside them."""
DOCUMENTS = [
    path.relative_to(ROOT).as_posix()
    for path in [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
    if "```" in path.read_text() and path.parent.name != "decisions" and path.name not in TESTED_ELSEWHERE
]
TUTORIAL = "docs/start/tutorial.md"
"""Its `docker compose` commands are run by tests/testbed/test_testbed.py."""
MARKS = {"docs/operate/redis.md": pytest.mark.system, TUTORIAL: pytest.mark.system}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in DOCUMENTS])
def test_document(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if name == TUTORIAL:  # it starts in a checkout after `make setup`, and moves to a temporary directory
        (tmp_path / ".venv").symlink_to(sys.prefix)
        monkeypatch.setenv("TMPDIR", str(tmp_path))
    run(name, (ROOT / name).read_text(), tmp_path, makefile=(ROOT / "Makefile").read_text())
