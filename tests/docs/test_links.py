"""Every link in a document leads somewhere, and so does every page that the code names."""

import re

import pytest

from tests.layout_rig import FILES, ROOT

pytestmark = pytest.mark.lint

CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]*))?\)")
NAMED_PAGE = re.compile(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?")
DOCUMENTS = [name for name in FILES if name.endswith(".md")]
INDEX = ROOT / "docs/README.md"


def prose(path):
    return CODE_BLOCK.sub("", path.read_text())


def anchors(path):
    headings = re.findall(r"^#+ (.*)", prose(path), re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings]


def is_there(path, anchor):
    """Two headings with one anchor do not count, because a link could mean either."""
    return path.exists() and (not anchor or anchors(path).count(anchor) == 1)


@pytest.mark.parametrize("name", DOCUMENTS)
def test_links_lead_somewhere(name):
    path = ROOT / name
    links = LINK.findall(prose(path))
    assert [(file, anchor) for file, anchor in links if not is_there(path.parent / (file or path.name), anchor)] == []


def test_the_pages_that_the_code_names_are_there():
    sources = [name for name in FILES if not name.startswith("tests/") and not name.endswith(".png")]
    named = {found for name in sources for found in NAMED_PAGE.findall((ROOT / name).read_text(errors="replace"))}
    assert len(named) > 50
    assert sorted(found for found in named if not is_there(ROOT / found[0], found[1])) == []


def test_the_index_lists_every_page():
    listed = {f"docs/{file}" for file, _ in LINK.findall(prose(INDEX))}
    pages = {name for name in DOCUMENTS if re.match(r"docs/(?!decisions/|README)", name)}
    assert sorted(pages - listed) == []
