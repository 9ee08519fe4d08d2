"""Writes past scrapes into Prometheus's storage."""

from __future__ import annotations

import subprocess
from pathlib import Path

Scrape = dict[str, float]
"""The value of each series, whose name is followed by ``{`` and its labels, each with a comma."""


def backfill(folder: Path, start: int, **hubs: list[Scrape]) -> None:
    """Store each hub's scrapes in the data directory of a Prometheus, one a minute."""
    lines = [
        f'{series}job="bus",instance="{hub}:9464"}} {one[series]} {start + 60 * minute}'
        for hub, scrapes in hubs.items()
        for series in sorted({series for one in scrapes for series in one})
        for minute, one in enumerate(scrapes)
        if series in one
    ]
    folder.mkdir()
    (folder / "scrapes").write_text("\n".join([*lines, "# EOF\n"]))
    command = ["promtool", "tsdb", "create-blocks-from", "openmetrics", folder / "scrapes", folder / "data"]
    subprocess.run(command, check=True, capture_output=True)
