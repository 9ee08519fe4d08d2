"""A promise that names its test: the test is there."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parents[2]
NAMED = re.compile(r"\btests/[\w/]+\.py\b")
FUNCTION = re.compile(r"\b(tests/[\w/]+\.py)::(\w+)")
CONSTANT = re.compile(r"\b[A-Z]+(?:_[A-Z]+)+\b")
DOCUMENTS = sorted((ROOT / "docs").rglob("*.md"))
LIMITS = (ROOT / "docs/reference/limits.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)
def test_every_test_that_a_document_names_is_there(path: Path) -> None:
    missing = [name for name in NAMED.findall(path.read_text(encoding="utf-8")) if not (ROOT / name).is_file()]
    assert missing == []


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)
def test_every_function_that_a_document_names_is_there(path: Path) -> None:
    named = FUNCTION.findall(path.read_text(encoding="utf-8"))
    sources = {file: (ROOT / file).read_text(encoding="utf-8") for file, _ in named}
    assert [(file, name) for file, name in named if f"def {name}(" not in sources[file]] == []


def test_each_bound_names_the_test_that_floods_it() -> None:
    tables = re.findall(r"^(\|.* \| Flooded by \|)\n.*\n((?:\|.*\n)+)", LIMITS, re.MULTILINE)
    rows = [(header, row) for header, body in tables for row in body.splitlines()]
    assert len(rows) > 90
    for header, row in rows:
        cells = [cell.strip() for cell in row.strip("|").split(" | ")]
        assert len(cells) == len(header.split(" | ")), row
        assert all(cells), row
        assert FUNCTION.search(cells[-1]), row


def test_every_constant_that_the_limits_name_is_in_the_code() -> None:
    files = [*(ROOT / "broker").rglob("*.py"), *(ROOT / "gossip_ext/src").rglob("*.rs")]
    in_code = {name for file in files for name in CONSTANT.findall(file.read_text(encoding="utf-8"))}
    assert set(CONSTANT.findall(LIMITS)) - in_code == set()


@pytest.mark.parametrize("name", ["guarantees.md", "limits.md", "threat-model.md"])
def test_the_documents_that_promise_do_name_tests(name: str) -> None:
    text = (ROOT / "docs/reference" / name).read_text(encoding="utf-8")
    assert len(set(NAMED.findall(text))) > 3
