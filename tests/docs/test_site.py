"""The site of `make docs` builds without a dead link, and loads nothing from another host."""

from __future__ import annotations

import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
EXTERNAL_URL = re.compile(r"(https?:)?//")
LOADED_BY_CSS = re.compile(r"(?:url\(|@import)\s*[\"']?([^\"')\s]+)")


class ResourceParser(HTMLParser):
    """Collects the URLs of the resources that a browser loads to show a page. Hyperlinks are not included."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.urls: list[str] = []
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.urls += [value for name, value in attrs if value and (name == "src" or (tag, name) == ("link", "href"))]


@pytest.mark.system
@pytest.mark.timeout(300)
@pytest.mark.extended
def test_the_site_builds_and_loads_nothing_from_elsewhere(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--conf-dir", "docs", ".", str(tmp_path)]
    built = subprocess.run(build, cwd=ROOT, capture_output=True, text=True)
    assert built.returncode == 0, built.stderr
    pages = {path: ResourceParser(path.read_text()).urls for path in tmp_path.rglob("*.html")}
    assert {tmp_path / "index.html", tmp_path / "docs/api.html", tmp_path / "examples/README.html"} <= pages.keys()
    captions = re.findall(r'class="caption-text">([^<]+)', (tmp_path / "index.html").read_text())
    assert captions == re.findall(r"^## (.+)", (ROOT / "docs/README.md").read_text(), re.MULTILINE)
    styles = {path: LOADED_BY_CSS.findall(path.read_text()) for path in tmp_path.rglob("*.css")}
    loaded = [(path, url) for path, urls in {**pages, **styles}.items() for url in urls]
    assert [(path.name, url) for path, url in loaded if EXTERNAL_URL.match(url)] == []
    local = [(path, url.partition("?")[0]) for path, url in loaded if not re.match(r"data:|#", url)]
    assert len(local) > 100
    assert [(path.name, url) for path, url in local if not (path.parent / url).exists()] == []
