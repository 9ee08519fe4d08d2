"""Writes the generated files of this folder: the dashboards and the rules, and with them docs/runbook.md.

python -m grafana.draw           writes the files
python -m grafana.draw --check   exits with 1 if they are out of date
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from broker.monitoring.boards.render import render as dashboard
from grafana.boards import BOARDS
from scripts import alerts

__all__ = ["FOLDER", "dashboard", "generate", "main"]

FOLDER: Final = Path(__file__).with_name("dashboards")


def generate() -> dict[Path, str]:
    """Return the text that each generated file should have."""
    return {FOLDER / f"{board.name}.json": dashboard(board) for board in BOARDS} | alerts.files()


def main() -> int:
    stale = {path: text for path, text in generate().items() if not path.exists() or path.read_text() != text}
    if stale and "--check" in sys.argv:
        sys.stderr.write(f"out of date: {', '.join(path.name for path in stale)}; run `make dashboards`\n")
        return 1
    for path, text in stale.items():
        path.write_text(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
