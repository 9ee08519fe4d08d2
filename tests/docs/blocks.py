"""Parses the fenced code blocks of a Markdown document. A block's tag decides how the tests run it.

The convention, for README.md and the pages in docs/:

    ```bash         run as if pasted; all blocks of a document share one shell and an initially empty directory
    ```python       saved in that directory and run with `python FILE`; a first line `# NAME.py` sets the file name
    ```bash make    lines of `make TARGET`: not run, but the targets must exist in the Makefile
    ```js           run in Chromium by tests/browser, if it is in docs/programs/browser.md or browser-iroh.md
    ```nginx        run by tests/browser, if it is in docs/operate/websocket.md
    ```text         not run, for sketches and formats; the same holds for the other tags in NOT_RUN

Any other tag, or none, is an error, so that no code goes unchecked by accident.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

RUN = frozenset({"bash", "python", "bash make"})
NOT_RUN = frozenset({"text", "json", "toml", "yaml", "ini", "html", "js", "mermaid", "nginx", "promql", "diff", "rust"})
FENCE = re.compile(r"^(?P<indent> *)(?P<ticks>`{3,})(?P<info>[^`]*)$")


class DocumentError(AssertionError):
    """A document breaks the tag convention, or its code fails. The message gives the location."""


@dataclass(frozen=True)
class Block:
    line: int
    """The number of the block's first line of code in the document."""
    tag: str
    text: str


def parse(document: str, markdown: str) -> list[Block]:
    """Return the fenced blocks of ``markdown`` in order. ``document`` is the name used in errors."""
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
