"""Run one storm against a hub's log, and print its statistics and the guarantees that it violated.

Usage: ``python -m tests.faults.storm.log --seed 7 --seconds 60``.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

from tests.faults.storm.log.checker import check_records
from tests.faults.storm.log.plan import draw
from tests.faults.storm.log.runner import storm
from tests.faults.storm.runner import last_release


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=60.0, help="time over which the faults are spread")
    parser.add_argument("--dir", type=Path, help="empty or new folder in which to keep the records")
    parser.add_argument("--last-release", action="store_true", help="run the hubs and spokes of the last release")
    chosen = parser.parse_args()
    plan = draw(chosen.seed, chosen.seconds)
    with tempfile.TemporaryDirectory() as folder:
        path = chosen.dir or Path(folder)
        path.mkdir(parents=True, exist_ok=True)
        release = last_release(path.resolve()) if chosen.last_release else None
        findings = check_records(asyncio.run(storm(plan, path, release)))
    failed = bool(findings.faults or findings.unexercised)
    sys.stdout.write(f"{findings}\n{'replay with: ' + plan.command if failed else 'no fault'}\n")
    return failed


if __name__ == "__main__":
    sys.exit(main())
