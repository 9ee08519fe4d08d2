"""The fenced blocks of a Markdown document, and what each one's tag asks for.

The convention, for README.md and docs/*.md:

    ```bash         run as if pasted, all blocks of a document into one shell, in a directory that is empty at first
    ```python       saved as a file there, and run with `python FILE`. It is called as its first line says, if that is
                    `# NAME.py`
    ```bash make    lines of `make TARGET`: not run, but the targets must exist in the Makefile
    ```js           run in Chromium by tests/browser, if it is in docs/browser.md
    ```text         not run: a sketch, a format. Likewise the data tags in NOT_RUN

Any other tag, or none, is an error: nothing that looks like code goes unchecked by accident.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

RUN = frozenset({"bash", "python", "bash make"})
NOT_RUN = frozenset({"text", "json", "toml", "yaml", "ini", "html", "js", "mermaid", "promql", "diff", "rust"})
FENCE = re.compile(r"^(?P<indent> *)(?P<ticks>`{3,})(?P<info>[^`]*)$")


class DocumentError(AssertionError):
    """A document that breaks the convention, or whose code does not do what it says. Names the place."""


@dataclass(frozen=True)
class Block:
    line: int
    """Of its first line of code."""
    tag: str
    text: str


def parse(document: str, markdown: str) -> list[Block]:
    """Blocks in their order."""
    blocks: list[Block] = []
    fence: re.Match[str] | None = None
    start, inside = 0, list[str]()
    for number, line in enumerate(markdown.splitlines(), 1):
        match = FENCE.match(line)
        if fence is None:
            if match:
                fence, start, inside = match, number + 1, []
                if (tag := match["info"].strip()) not in RUN | NOT_RUN:
                    raise DocumentError(f"{document}:{number}: unknown tag {tag!r}: see tests/docs/blocks.py")
        elif match and not match["info"].strip() and len(match["ticks"]) >= len(fence["ticks"]):
            blocks.append(Block(start, fence["info"].strip(), "\n".join(inside)))
            fence = None
        else:
            inside.append(line.removeprefix(fence["indent"]))
    if fence is not None:
        raise DocumentError(f"{document}:{start - 1}: the block is never closed")
    return blocks
