"""Sphinx configuration: `make docs` builds a site from the README, the examples, these pages and the docstrings.

The source directory is the whole checkout, so that relative links between files also work in the site.
"""

from __future__ import annotations

import posixpath
import re
import shutil
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from sphinx.application import Sphinx

project = html_title = "broker"
html_theme = "furo"
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "README"
include_patterns = ["*.md", "**/README.md", "benchmarks/*.md", "docs/**"]
exclude_patterns = [".*", "build", "dist"]
suppress_warnings = ["myst.header", "ref.python", "toc.not_included"]
myst_heading_anchors = 4

napoleon_use_ivar = True  # otherwise an "Attributes" section and autodoc both index each attribute
default_role = "code"
python_maximum_signature_line_length = 100
autodoc_member_order = "bysource"
autodoc_default_options = {
    "members": True,
    "undoc-members": True,
    "inherited-members": "BaseException, BaseModel, tuple",
    "exclude-members": "model_config",
}

INDEX = "docs/README"


def sidebar(index: str) -> str:
    """Return the site's tables of contents: one for each section of the index, with the pages that it lists."""
    trees = [f"```{{toctree}}\n:hidden:\n\n{INDEX}\n```"]
    for section in index.split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        links = re.findall(r"^- \[[^]]+\]\(([^)]+)\)", section, re.MULTILINE)
        pages = "\n".join(posixpath.splitext(posixpath.normpath(f"docs/{link}"))[0] for link in links)
        trees.append(f"```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{pages}\n```")
    return "\n" + "\n\n".join(trees) + "\n"


def adapt_page(app: Sphinx, name: str, source: list[str]) -> None:
    """Adapt a page for the site: resolve links to folders, and append the sidebar or the examples' code."""

    def page(folder: re.Match[str]) -> str:
        readme = Path(app.srcdir, name).parent / folder[1] / "README.md"
        return f"]({folder[1]}/README.md)" if readme.exists() else f"]({folder[1]}.rst)"

    text = re.sub(r"\]\((?!\w+:)(\S+)/\)", page, source[0])
    text = re.sub(r"\]\((\S*/)?(\d\d_\w+)\.py\)", r"](\1README.md#\2py)", text)
    if name == root_doc:
        app.env.note_dependency(index := Path(app.srcdir, f"{INDEX}.md"))
        text += sidebar(index.read_text())
    if name == "examples/README":
        for path in sorted(Path(app.srcdir, "examples").glob("*.py")):
            text += f"\n## {path.name}\n\n```{{literalinclude}} {path.name}\n```\n"
    source[0] = text


def hide_model_signature(_app: Sphinx, _what: str, _name: str, what: Any, *_: Any) -> tuple[str, str] | None:
    """Hide the signature of a pydantic model, because its keys are listed below it."""
    return ("", "") if isinstance(what, type) and issubclass(what, BaseModel) else None


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Make the README the site's index page."""
    if error is None:
        shutil.copy(Path(app.outdir, "README.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", adapt_page)
    app.connect("autodoc-process-signature", hide_model_signature)
    app.connect("build-finished", write_index)
